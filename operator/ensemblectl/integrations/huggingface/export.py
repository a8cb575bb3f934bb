"""Exports Hugging Face models: transformers, timm, sentence-transformers, and PEFT adapters."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import tokenizers
import torch
import transformers
from transformers.utils import cached_file

from ensemble_runtime.config.model_description import EXPORT_SOURCE_KEY
from ensemble_runtime.errors import ModelInvalidError, ModelUnavailableError
from ensemble_runtime.models.backends.tokenizer import TOKEN_TENSORS
from ensemblectl.importing.export.checkpoint import read_checkpoint
from ensemblectl.importing.export.job import ExportJob, Tensors, format_keys, make_examples
from ensemblectl.integrations.huggingface.image_preprocessing import parse_image_preprocessing

_HEADS = {
    "SequenceClassification": ("logits",),
    "TokenClassification": ("logits",),
    "QuestionAnswering": ("start_logits", "end_logits"),
    "ImageClassification": ("logits",),
    "SemanticSegmentation": ("logits",),
    "ObjectDetection": ("logits", "pred_boxes"),
    "AudioClassification": ("logits",),
    "AudioFrameClassification": ("logits",),
}
"""The outputs of each supported head, by the end of the architecture's name."""
_PRETRAINING = re.compile(r"(For(MaskedLM|CausalLM|PreTraining|ConditionalGeneration)|LMHeadModel)$")
"""Language models with these heads are exported as encoders."""
_PEFT_HEADS = {
    "SEQ_CLS": "AutoModelForSequenceClassification",
    "TOKEN_CLS": "AutoModelForTokenClassification",
    "QUESTION_ANS": "AutoModelForQuestionAnswering",
    "FEATURE_EXTRACTION": "AutoModel",
}
_CLASSIFIER_WEIGHT = re.compile(r"\.(classifier(\.out_proj|\.1)?|score|classification_head\.out_proj)\.weight$")
_UNUSED_BY_DESIGN = re.compile(r"pooler\.|position_ids$|num_batches_tracked$")
_TEXTS = (["a film", "one that was longer than others"], ["of", "yet another length", "And another one"])
"""The texts for tracing, and those for validation."""
_PROCESSOR = "preprocessor_config.json"


@dataclass(frozen=True)
class _Repository:
    """A repository on the Hub, or a local folder."""

    name: str
    options: Mapping[str, Any]

    @classmethod
    def parse(cls, text: str) -> _Repository:
        name, _, revision = (text, "", "") if Path(text).exists() else text.partition("@")
        if not Path(name).is_dir() and not re.fullmatch(r"\w[\w.-]*(/[\w.-]+)?", name):
            raise ModelUnavailableError("No such file or folder")
        return cls(name, {"revision": revision} if revision else {})

    def find(self, file: str) -> Path | None:
        path = cached_file(self.name, file, _raise_exceptions_for_missing_entries=False, **self.options)
        return None if path is None else Path(path)

    def read(self, file: str) -> Any:
        try:
            return None if (path := self.find(file)) is None else json.loads(path.read_bytes())
        except ValueError as error:
            raise ModelInvalidError(f"{file} is truncated or corrupt: {error}") from error

    def load(self, loader: Any, **options: Any) -> Any:
        return loader.from_pretrained(self.name, trust_remote_code=False, **self.options, **options)


def export_repository(job: ExportJob) -> None:
    """Export a model, with its tokenizer or ``preprocessor_config.json``."""
    transformers.utils.logging.disable_progress_bar()
    transformers.utils.logging.set_verbosity_error()
    request, repository = job.request, _Repository.parse(job.request.repository)
    job.reject_options("a Hugging Face model", arch=request.arch, prefix=request.prefix)
    modules = repository.read("modules.json") or ()
    if len(modules) > 1 or any(not module["type"].endswith(".Transformer") for module in modules):
        job.reject_options("a sentence-transformers model", base=request.base, shape=request.shapes)
        return _export_sentence_transformer(job, repository, modules)
    if repository.find("adapter_config.json"):
        model, base = _merge_adapter(job, repository)
        has_processor = any(map(repository.find, ("tokenizer_config.json", _PROCESSOR)))
        repository = repository if has_processor else base
    else:
        job.reject_options("a model without adapter_config.json", base=request.base)
        model = _load_model(job, repository)
    outputs = _find_outputs(type(model).__name__)
    exporters = {"input_ids": _export_text, "pixel_values": _export_images}
    exporters.get(model.main_input_name, _export_audio)(job, repository, model.eval(), outputs)
    model.config.architectures = [type(model).__name__]
    _save_config(job, model.config)


def _save_config(job: ExportJob, config: Any) -> None:
    """Write ``config.json`` with the model's source, so that `ensemblectl verify` can run the original."""
    repository = _Repository.parse(job.request.repository)
    if Path(repository.name).is_dir():
        # The file may be published, so it holds no absolute path.
        source = {"folder": os.path.relpath(Path(repository.name).resolve(), Path(job.request.folder).resolve())}
    else:
        snapshot = repository.find("adapter_config.json") or repository.find("config.json")
        source = {"repository": repository.name, "revision": snapshot.parent.name if snapshot else "main"}
    setattr(config, EXPORT_SOURCE_KEY, source)
    config.save_pretrained(job.folder)


def _find_outputs(architecture: str) -> tuple[str, ...]:
    """Return the outputs of an architecture's head; empty if it has no supported head."""
    return _HEADS.get(architecture.rpartition("For")[2].removesuffix("Simple"), ())


def _load_config(repository: _Repository) -> Any:
    document = repository.read("config.json")
    if not isinstance(document, dict) or document.keys().isdisjoint({"model_type", "architecture"}):
        raise ModelInvalidError(
            "has no config.json with a `model_type`; expected a Hugging Face model, or a checkpoint and --arch"
        )
    if ":" in str(document.get("architecture")) or '"checkpoint_path"' in json.dumps(document):  # timm would load it
        raise ModelInvalidError("its config.json points to another model or a checkpoint; save the complete model")
    return repository.load(transformers.AutoConfig)


def _load_weights(repository: _Repository, model_class: Any, **options: Any) -> tuple[Any, set[str], set[str]]:
    """Return a model, the weights that the repository lacks, and those that the model does not use."""
    try:
        model, info = repository.load(
            model_class, dtype=torch.float32, weights_only=True, output_loading_info=True, **options
        )
    except Exception as error:
        if type(error).__name__ != "SafetensorError":
            raise
        raise ModelInvalidError(f"its weights are truncated or corrupt ({error}); copy them again") from error
    missing = {*info["missing_keys"], *(key for key, *_ in info["mismatched_keys"])}
    if not _find_outputs(type(model).__name__):
        missing = {key for key in missing if "pooler" not in key}
    return model, missing, {key for key in info["unexpected_keys"] if not _UNUSED_BY_DESIGN.search(key)}


def _require_weights(missing: set[str]) -> None:
    if missing:
        raise ModelInvalidError(f"has no weights for {format_keys(missing)}; train it, and save the complete model")


def _load_model(job: ExportJob, repository: _Repository) -> Any:
    """Load a model with its head. Only a pretraining head may be left out, and that is reported."""
    config = _load_config(repository)
    architecture = (config.architectures or [""])[0]
    if config.model_type == "timm_wrapper":
        if not config.num_labels:
            raise ModelInvalidError("has no classes, only features; train a classifier on it, and export that")
        (config.model_args or {}).pop("num_classes", None)  # transformers would pass it twice
        architecture = "TimmWrapperForImageClassification"
    has_head = bool(_find_outputs(architecture)) and hasattr(transformers, architecture)
    is_pretrained = _PRETRAINING.search(architecture) is not None
    model, missing, unused = _load_weights(
        repository, getattr(transformers, architecture if has_head else "AutoModel"), config=config
    )
    if not has_head and (model.main_input_name != "input_ids" or (unused and not is_pretrained)):
        dropped = f", and exporting it would drop {format_keys(unused)}" if unused else ""
        raise ModelInvalidError(
            f"{architecture or config.model_type} is not supported{dropped}; expected a text encoder, or a "
            f"transformers class for {', '.join(_HEADS)}. For other models, export the weights file with --arch "
            "MODULE:FUNCTION"
        )
    _require_weights(missing)
    if is_pretrained:
        job.warn(f"left out the language-modeling head of {architecture}; the output is one embedding per token")
    if unused:
        job.warn(f"left out {format_keys(unused)}, which {type(model).__name__} does not use")
    return model


def _merge_adapter(job: ExportJob, adapter: _Repository) -> tuple[Any, _Repository]:
    """Return the base model with the adapter and its head merged into it, and the base's repository."""
    import peft

    settings = adapter.read("adapter_config.json")
    name, revision = settings.get("base_model_name_or_path"), settings.get("revision")
    try:
        base = _Repository.parse(job.request.base or f"{name or ''}{f'@{revision}' if revision else ''}")
        config = _load_config(adapter if adapter.find("config.json") else base)
        base.find("config.json")
    except (OSError, ModelUnavailableError) as error:
        raise ModelUnavailableError(
            f"its base model '{job.request.base or name}' is not available; name its folder or repository with --base"
        ) from error
    file = adapter.find("adapter_model.safetensors") or adapter.find("adapter_model.bin")
    if file is None:
        raise ModelInvalidError("has no adapter_model.safetensors; expected a folder from `save_pretrained`")
    weights = read_checkpoint(file).tensors
    task = settings.get("task_type")
    class_name = _PEFT_HEADS.get(task) or (settings.get("auto_mapping") or {}).get("base_model_class") or str(task)
    if not (_find_outputs(class_name) or class_name.endswith("Model")) or _PRETRAINING.search(class_name):
        raise ModelInvalidError(f"got an adapter for {class_name}, expected a text encoder or {', '.join(_HEADS)}")
    classes = next((len(x) for key, x in weights.items() if _CLASSIFIER_WEIGHT.search(key)), None)
    if classes and not adapter.find("config.json"):  # the base's labels belong to the head that is replaced
        config.id2label, config.label2id, config.problem_type = {i: f"LABEL_{i}" for i in range(classes)}, None, None
        job.warn(
            f"the adapter has {classes} outputs, but no config.json with their names and problem_type; add it with "
            "`model.config.save_pretrained(FOLDER)`, or pass --classes and --task to init"
        )
    model, missing, _ = _load_weights(
        base, getattr(transformers, class_name), config=config, ignore_mismatched_sizes=True
    )
    _require_weights({key for key in missing if f"base_model.model.{key}" not in weights})
    adapted = peft.PeftModel.from_pretrained(model, adapter.name, torch_device="cpu", **adapter.options)
    if adapted.active_peft_config.is_prompt_learning:
        raise ModelInvalidError(f"{settings['peft_type']} adapters cannot be merged; expected LoRA or a similar method")
    loaded = adapted.load_adapter(adapter.name, "default", torch_device="cpu", **adapter.options)
    if unmatched := [*loaded.unexpected_keys, *loaded.missing_keys]:
        raise ModelInvalidError(f"the adapter does not fit {base.name} at {format_keys(unmatched)}; check --base")
    job.notes.append(f"merged the {settings['peft_type']} adapter into {base.name}")
    return adapted.merge_and_unload(safe_merge=True), base


def _select(model: Any, outputs: Sequence[str]) -> Callable[[Tensors], Tensors]:
    def run(inputs: Tensors) -> Tensors:
        result = model(**inputs, return_dict=True)
        return {name: result[name] for name in outputs}

    return run


def _save_tokenizer(job: ExportJob, tokenizer: Any) -> list[Tensors]:
    """Write a tokenizer, and return its tokens for tracing and for validation."""
    if tokenizer.pad_token is None:
        raise ModelInvalidError(
            "its tokenizer has no padding token, which is typical of generative models; set `pad_token`, save the "
            "tokenizer beside the model, and export that folder"
        )
    if len(tokenizer) <= len(tokenizer.all_special_tokens):  # transformers builds an empty one if files are missing
        raise ModelInvalidError("has no tokenizer; add it with `tokenizer.save_pretrained(FOLDER)`")
    batches = [tokenizer(texts, return_tensors="pt", padding=True) for texts in _TEXTS]
    tokenizer.init_kwargs["truncation_side"] = tokenizer.truncation_side  # only these arguments are saved
    tokenizer.save_pretrained(job.folder)  # after a call, so that the file records the padding token and side
    return [{name: tokens[name] for name in TOKEN_TENSORS if name in tokens} for tokens in batches]


def _export_text(job: ExportJob, repository: _Repository, model: Any, outputs: Sequence[str]) -> None:
    job.reject_options("a text model", shape=job.request.shapes)
    tokenizer = repository.load(transformers.AutoTokenizer)
    if getattr(model.config, "pad_token_id", 0) is None:  # decoders classify the last token before the padding
        model.config.pad_token_id = tokenizer.pad_token_id
    if not outputs and model.config.is_encoder_decoder:
        model = model.get_encoder()
        job.warn("left out the decoder")
    job.write_model(model, _select(model, outputs or ["last_hidden_state"]), _save_tokenizer(job, tokenizer))


def _export_images(job: ExportJob, repository: _Repository, model: Any, outputs: Sequence[str]) -> None:
    is_timm = model.config.model_type == "timm_wrapper"
    processor = None if is_timm else repository.read(_PROCESSOR)
    shape = next(iter(job.request.shapes.values()), None)
    if shape is None:
        try:
            images = parse_image_preprocessing(model.config.to_dict(), processor or {})
        except ModelInvalidError as error:
            raise ModelInvalidError(f"{error}; pass --shape pixel_values=3,H,W") from None
        if images is None:
            source = "`pretrained_cfg` in config.json" if is_timm else _PROCESSOR
            raise ModelInvalidError(f"no {source} describes its image preprocessing; pass --shape pixel_values=3,H,W")
        shape = (getattr(model.config, "num_channels", 3), images.height, images.width)
        if "pred_boxes" in outputs:
            job.notes.append(f"the input is {list(shape)}; for another size, pass --shape pixel_values=3,H,W")
    job.write_model(model, _select(model, outputs), make_examples({"pixel_values": shape}))
    if processor:
        (job.folder / _PROCESSOR).write_text(json.dumps(processor, indent=2))


def _export_audio(job: ExportJob, repository: _Repository, model: Any, outputs: Sequence[str]) -> None:
    job.reject_options("an audio model", shape=job.request.shapes)
    if not outputs or not repository.find(_PROCESSOR):
        raise ModelInvalidError(f"expected a classifier with a {_PROCESSOR}, which its feature extractor saves")
    extractor, name, run = (
        repository.load(transformers.AutoFeatureExtractor),
        model.main_input_name,
        _select(model, outputs),
    )
    rate = extractor.sampling_rate
    clips = [torch.rand(rows, rows * rate // 2, generator=torch.Generator().manual_seed(0)) - 0.5 for rows in (2, 3)]
    features = [{name: extractor(list(x.numpy()), sampling_rate=rate, return_tensors="pt")[name]} for x in clips]
    extractor.save_pretrained(job.folder)
    if features[0][name].shape != clips[0].shape:
        job.notes.append(f"'{name}' is a spectrogram, which clients compute with {type(extractor).__name__}")
        return job.write_model(model, run, features)

    def run_on_samples(inputs: Tensors) -> Tensors:
        x = inputs[name]
        if extractor.do_normalize:
            x = x - x.mean(1, keepdim=True)
            x = x / (x.square().mean(1, keepdim=True) + 1e-7).sqrt()
        return run({name: x})

    job.write_model(model, run_on_samples, [{name: x} for x in clips])
    job.validate({name: clips[1]}, [x.detach().numpy() for x in run(features[1]).values()])
    job.notes.append(f"'{name}' is raw mono audio at {rate} Hz")


def _export_sentence_transformer(job: ExportJob, repository: _Repository, modules: Sequence[Any]) -> None:
    """Export all modules of an embedding model, and validate the result against `encode`."""
    kinds = [str(module["type"]).rpartition(".")[2] for module in modules]
    kind = (repository.read("config_sentence_transformers.json") or {}).get("model_type", "SentenceTransformer")
    is_built_in = all(module["type"].startswith("sentence_transformers.") for module in modules)
    if kind != "SentenceTransformer" or kinds[0] != "Transformer" or "Pooling" not in kinds or not is_built_in:
        raise ModelInvalidError(
            f"got a {kind} with the modules {', '.join(module['type'] for module in modules)}; expected a "
            "SentenceTransformer of that library's own modules, with Transformer and Pooling"
        )
    from sentence_transformers import SentenceTransformer

    model = SentenceTransformer(
        repository.name,
        device="cpu",
        trust_remote_code=False,
        model_kwargs={"dtype": torch.float32},
        **repository.options,
    ).eval()
    encoder, limit = model[0].auto_model, model.max_seq_length
    if not repository.find("adapter_config.json"):
        _require_weights(_load_weights(repository, type(encoder), subfolder=modules[0]["path"])[1])
    if repository.find("model_head.pkl"):
        job.warn("left out the SetFit classifier in model_head.pkl; the output is its input, the embedding")
    expected = model.encode(_TEXTS[1])
    if prompt := model.prompts.get(model.default_prompt_name):
        if not all(getattr(module, "include_prompt", True) for module in model):
            raise ModelInvalidError("a default prompt that the pooling excludes (`include_prompt`) is not supported")
        backend = model.tokenizer.backend_tokenizer
        steps = [tokenizers.normalizers.Prepend(prompt), *filter(None, [backend.normalizer])]
        backend.normalizer = tokenizers.normalizers.Sequence(steps)
        job.notes.append(f"tokenizer.json prepends the default prompt {prompt!r}")
    # The graph rejects longer inputs, so the server truncates to this length as it does to a limit of positions.
    model.register_buffer("allowed", torch.ones(min(limit, 2**20), dtype=torch.int64))

    def run(inputs: Tensors) -> Tensors:
        mask = inputs["attention_mask"]
        features = {**inputs, "attention_mask": mask * model.allowed[: mask.shape[1]]}
        return {"sentence_embedding": model(features)["sentence_embedding"][:, : model.truncate_dim]}

    model.tokenizer.model_max_length = limit
    examples = [{name: x[:, :limit] for name, x in tokens.items()} for tokens in _save_tokenizer(job, model.tokenizer)]
    job.write_model(model, run, examples)
    job.validate(examples[1], [expected])
    _save_config(job, encoder.config)
    job.notes.append(f"modules: {', '.join(kinds)}; max_seq_length: {limit}")
