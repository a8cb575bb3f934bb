"""Exports Hugging Face language models and image classifiers to ONNX.

No repository code is run and nothing is unpickled: transformers provides the architecture, and weights are safetensors.
"""

from __future__ import annotations

import json
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import redirect_stdout
from dataclasses import dataclass
from pathlib import Path
from shutil import copyfile
from typing import Any, TypeAlias

import torch
import transformers
from transformers.utils import cached_file

from ensemble_runtime.backends.checks import relative_difference, summarize_error
from ensemble_runtime.backends.tokenizer import TOKEN_TENSORS
from ensemble_runtime.config import Schema
from ensemble_runtime.config.model_description import ImagePreprocessing
from ensemble_runtime.errors import ModelInvalidError, ModelUnavailableError
from ensemble_runtime.tools.hub_metadata import parse_image_preprocessing

_HEADS = ("ForSequenceClassification", "ForTokenClassification")
"""Architectures with these suffixes export their logits; all others export their embeddings."""
_EXAMPLES = (["a film", "one that was longer than others"], ["of", "yet another length", "and another one"])
"""The texts for tracing, and those for validating the export."""
_PROCESSOR = "preprocessor_config.json"
"""The file that describes an image classifier's preprocessing."""
_Tensors: TypeAlias = Mapping[str, torch.Tensor]


class ExportRequest(Schema):
    """The model to export and the destination folder."""

    repository: str
    """``OWNER/NAME``, optionally with ``@REVISION``, or a local folder."""
    folder: str


@dataclass(frozen=True)
class _Pooling:
    """The sentence-transformers pooling of token embeddings into one text embedding."""

    mode: str
    normalized: bool


class _TextHead(torch.nn.Module):  # type: ignore[misc]
    """Wraps a language model so that it returns a single tensor."""

    def __init__(self, model: Any, pooling: _Pooling | None) -> None:
        super().__init__()
        self.model, self.pooling = model, pooling

    def forward(
        self, input_ids: torch.Tensor, attention_mask: torch.Tensor, token_type_ids: torch.Tensor | None = None
    ) -> torch.Tensor:
        types = {} if token_type_ids is None else {"token_type_ids": token_type_ids}
        output = self.model(input_ids=input_ids, attention_mask=attention_mask, **types)
        if "logits" in output:
            return output.logits
        hidden = output.last_hidden_state
        if self.pooling is None:
            return hidden
        mask = attention_mask.unsqueeze(-1).to(hidden.dtype)
        text = hidden[:, 0] if self.pooling.mode == "cls" else (hidden * mask).sum(1) / mask.sum(1).clamp(min=1e-9)
        return torch.nn.functional.normalize(text, dim=-1) if self.pooling.normalized else text


class _ImageHead(torch.nn.Module):  # type: ignore[misc]
    """Wraps an image classifier so that it returns only its logits."""

    def __init__(self, model: Any) -> None:
        super().__init__()
        self.model = model

    def forward(self, pixel_values: torch.Tensor) -> torch.Tensor:
        return self.model(pixel_values=pixel_values).logits


def export(request: ExportRequest) -> dict[str, str]:
    """Write ``model.onnx`` and ``config.json`` into a folder, with ``tokenizer.json`` or ``preprocessor_config.json``.

    Returns:
        The model file and the name of its output.

    Raises:
        ModelUnavailableError: The repository does not exist, or the folder is not empty or not writable.
        ModelInvalidError: The model lacks weights, needs remote code, or cannot be exported.
    """
    folder = Path(request.folder)
    if folder.is_dir() and any(folder.iterdir()):
        raise ModelUnavailableError(f"{folder}: the folder is not empty; empty it, or choose another with --to")
    transformers.utils.logging.disable_progress_bar()
    transformers.utils.logging.set_verbosity_error()
    name, _, revision = request.repository.partition("@")
    hub_options = {"revision": revision} if revision else {}
    with redirect_stdout(sys.stderr), warnings.catch_warnings():  # exporters print progress
        warnings.simplefilter("ignore")
        try:
            config = transformers.AutoConfig.from_pretrained(name, trust_remote_code=False, **hub_options)
            output_name = _select_exporter(config)(name, hub_options, config, folder)
        except (ModelInvalidError, ModelUnavailableError):
            raise
        except OSError as error:
            raise ModelUnavailableError(f"{request.repository}: {summarize_error(error)}") from error
        except ImportError as error:  # the install instructions span several lines
            raise ModelInvalidError(f"{request.repository}: {' '.join(str(error).split())[:300]}") from error
        except Exception as error:  # transformers and torch raise arbitrary exceptions
            raise ModelInvalidError(f"{request.repository}: cannot be exported: {summarize_error(error)}") from error
    return {"file": str(folder / "model.onnx"), "output": output_name}


def _select_exporter(config: Any) -> Callable[[str, Mapping[str, str], Any, Path], str]:
    if config.model_type == "timm_wrapper":
        return _export_timm
    return _export_images if (config.architectures or [""])[0].endswith("ForImageClassification") else _export_texts


def _export_texts(name: str, hub_options: Mapping[str, str], config: Any, folder: Path) -> str:
    tokenizer = transformers.AutoTokenizer.from_pretrained(name, trust_remote_code=False, **hub_options)
    if tokenizer.pad_token is None:
        raise ModelInvalidError(
            f"{name}: its tokenizer has no padding token, which is typical of generative models; set `pad_token`, "
            "save the "
            "tokenizer beside the model, and export that folder"
        )
    model, output_name = _load_text_model(name, hub_options, config)
    folder.mkdir(parents=True, exist_ok=True)
    tokenizer.save_pretrained(folder)
    model.model.config.save_pretrained(folder)

    def tokenize(texts: Sequence[str]) -> _Tensors:
        tokens = tokenizer(texts, return_tensors="pt", padding=True)
        return {name: tokens[name] for name in TOKEN_TENSORS if name in tokens}

    traced, validation = map(tokenize, _EXAMPLES)
    _export_and_verify(model, traced, validation, {0: "rows", 1: "tokens"}, output_name, folder / "model.onnx")
    return output_name


def _export_images(name: str, hub_options: Mapping[str, str], config: Any, folder: Path) -> str:
    processor = cached_file(name, _PROCESSOR, _raise_exceptions_for_missing_entries=False, **hub_options)
    images = None if processor is None else parse_image_preprocessing(json.loads(Path(processor).read_bytes()))
    if processor is None or images is None:
        raise ModelInvalidError(f"{name}: no {_PROCESSOR} describes its image preprocessing")
    output_name = _write_classifier(
        _load_pretrained(getattr(transformers, config.architectures[0]), name, hub_options), images, folder
    )
    copyfile(processor, folder / _PROCESSOR)
    return output_name


def _export_timm(name: str, hub_options: Mapping[str, str], config: Any, folder: Path) -> str:
    """Export a timm model, whose ``config.json`` also describes the preprocessing."""
    if ":" in config.architecture or "checkpoint_path" in (config.model_args or ()):  # timm would unpickle that file
        raise ModelInvalidError(
            f"{name}: its config.json points to another model or a checkpoint; save the complete model"
        )
    if not config.num_labels:
        raise ModelInvalidError(f"{name}: has no classes, only features; train a classifier on it, and export that")
    images = parse_image_preprocessing(config.to_dict())
    if images is None:
        raise ModelInvalidError(f"{name}: no `pretrained_cfg` in config.json describes its image preprocessing")
    if config.model_args:  # timm sets it for a retrained head, and transformers would pass it twice
        config.model_args.pop("num_classes", None)
    model = _load_pretrained(transformers.TimmWrapperForImageClassification, name, {**hub_options, "config": config})
    return _write_classifier(model, images, folder)


def _write_classifier(model: Any, images: ImagePreprocessing, folder: Path) -> str:
    folder.mkdir(parents=True, exist_ok=True)
    model.config.save_pretrained(folder)
    pixels = torch.rand(5, 3, images.height, images.width, generator=torch.Generator().manual_seed(0))
    traced, validation = ({"pixel_values": part} for part in (pixels[:2], pixels[2:]))
    _export_and_verify(_ImageHead(model.eval()), traced, validation, {0: "rows"}, "logits", folder / "model.onnx")
    return "logits"


def _load_text_model(name: str, hub_options: Mapping[str, str], config: Any) -> tuple[_TextHead, str]:
    """Load a language model, and return it with the name of its output."""
    architecture = (config.architectures or [""])[0]
    if architecture.endswith(_HEADS):
        return _TextHead(
            _load_pretrained(getattr(transformers, architecture), name, hub_options).eval(), None
        ), "logits"
    model = _load_pretrained(transformers.AutoModel, name, hub_options, optional="pooler")
    pooling = _read_pooling(name, hub_options)
    encoder = model.get_encoder() if config.is_encoder_decoder else model
    return _TextHead(encoder.eval(), pooling), "sentence_embedding" if pooling else "last_hidden_state"


def _load_pretrained(model_class: Any, name: str, hub_options: Mapping[str, Any], optional: str | None = None) -> Any:
    """Load a model and check that no weights are missing, except those whose name contains `optional`."""
    model, loaded = model_class.from_pretrained(
        name, dtype=torch.float32, use_safetensors=True, output_loading_info=True, **hub_options
    )
    if missing := sorted(key for key in loaded["missing_keys"] if optional is None or optional not in key):
        raise ModelInvalidError(
            f"{name}: has no weights for {', '.join(missing[:3])}; train it, and save the complete model"
        )
    return model


def _read_pooling(name: str, hub_options: Mapping[str, str]) -> _Pooling | None:
    """Read the pooling config; None if this is not a sentence-transformers repository."""

    def read(file: str) -> Any:
        path = cached_file(name, file, _raise_exceptions_for_missing_entries=False, **hub_options)
        return None if path is None else json.loads(Path(path).read_bytes())

    modules = {str(module["type"]).rpartition(".")[2]: module["path"] for module in read("modules.json") or ()}
    if "Pooling" not in modules:
        return None
    pooling_config = read(f"{modules['Pooling']}/config.json")
    modes = [
        key.removeprefix("pooling_mode_").removesuffix("_token").removesuffix("_tokens")
        for key in pooling_config
        if pooling_config[key] is True
    ]
    mode = pooling_config.get("pooling_mode") or next(iter(modes), "")
    if mode not in ("mean", "cls") or modules.keys() - {"Transformer", "Pooling", "Normalize"}:
        raise ModelInvalidError(
            f"{name}: got pooling {mode or 'none'} with the modules {', '.join(modules)}; expected "
            "mean or cls pooling, optionally followed by Normalize"
        )
    return _Pooling(mode, "Normalize" in modules)


def _export_and_verify(
    model: torch.nn.Module,
    traced: _Tensors,
    validation: _Tensors,
    axes: Mapping[int, str],
    output_name: str,
    path: Path,
) -> None:
    """Export a model, and verify the file against it on inputs other than the traced ones.

    Args:
        model: A module that returns one tensor.
        traced: Example inputs for the export.
        validation: Inputs of another size.
        axes: The dynamic axes of the inputs.
        output_name: The name of the output.
        path: The destination file.
    """
    import onnxruntime

    with torch.no_grad():
        torch.onnx.export(
            model,
            (),
            path,
            kwargs=dict(traced),
            input_names=list(traced),
            output_names=[output_name],
            dynamic_shapes={name: dict(axes) for name in traced},
            dynamo=True,
            verbose=False,
        )
        expected = model(**validation).numpy()
    session = onnxruntime.InferenceSession(path, providers=["CPUExecutionProvider"])
    found = session.run(None, {name: values.numpy() for name, values in validation.items()})
    if (gap := relative_difference([expected], found)) > 1e-3:
        raise ModelInvalidError(f"export validation failed: outputs differ by {gap:.1%}")
