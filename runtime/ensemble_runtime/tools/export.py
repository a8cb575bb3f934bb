"""Exports language models and classifiers of images, as repositories of Hugging Face hold them, to ONNX.

Nothing of a repository is run or unpickled: transformers knows the architecture itself, and weights are safetensors.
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
"""Of a model whose class ends so, the scores count; of any other, what it makes of a text before its head."""
_EXAMPLES = (["a film", "one that was longer than others"], ["of", "yet another length", "and another one"])
"""What is traced, and what the export is tried with."""
_PROCESSOR = "preprocessor_config.json"
"""What a classifier of images gets of each."""
_Tensors: TypeAlias = Mapping[str, torch.Tensor]


class ExportRequest(Schema):
    """What to export, and where to."""

    repository: str
    """``OWNER/NAME``, with ``@REVISION`` if need be, or a folder."""
    folder: str


@dataclass(frozen=True)
class _Pooling:
    """How the answers for tokens become one for their text, as sentence-transformers says it."""

    mode: str
    normalized: bool


class _TextHead(torch.nn.Module):  # type: ignore[misc]
    """A model that answers one tensor."""

    def __init__(self, model: Any, pooling: _Pooling | None) -> None:
        super().__init__()
        self.model, self.pooling = model, pooling

    def forward(
        self, input_ids: torch.Tensor, attention_mask: torch.Tensor, token_type_ids: torch.Tensor | None = None
    ) -> torch.Tensor:
        types = {} if token_type_ids is None else {"token_type_ids": token_type_ids}
        answer = self.model(input_ids=input_ids, attention_mask=attention_mask, **types)
        if "logits" in answer:
            return answer.logits
        each = answer.last_hidden_state
        if self.pooling is None:
            return each
        seen = attention_mask.unsqueeze(-1).to(each.dtype)
        text = each[:, 0] if self.pooling.mode == "cls" else (each * seen).sum(1) / seen.sum(1).clamp(min=1e-9)
        return torch.nn.functional.normalize(text, dim=-1) if self.pooling.normalized else text


class _ImageHead(torch.nn.Module):  # type: ignore[misc]
    """A classifier of images that answers one tensor."""

    def __init__(self, model: Any) -> None:
        super().__init__()
        self.model = model

    def forward(self, pixel_values: torch.Tensor) -> torch.Tensor:
        return self.model(pixel_values=pixel_values).logits


def export(request: ExportRequest) -> dict[str, str]:
    """Write ``model.onnx`` and ``config.json`` into a folder, with ``tokenizer.json`` or ``preprocessor_config.json``.

    Returns:
        The file of the model, and what it puts out.

    Raises:
        ModelUnavailableError: There is no such repository, or the folder cannot be written to.
        ModelInvalidError: It has no weights for its architecture, needs code of its own, or cannot be exported.
    """
    folder = Path(request.folder)
    if folder.is_dir() and any(folder.iterdir()):
        raise ModelUnavailableError(f"{folder}: has files already, which are kept; move them away, or choose another")
    transformers.utils.logging.disable_progress_bar()
    transformers.utils.logging.set_verbosity_error()
    name, _, revision = request.repository.partition("@")
    said = {"revision": revision} if revision else {}
    with redirect_stdout(sys.stderr), warnings.catch_warnings():  # exporters tell how far they are
        warnings.simplefilter("ignore")
        try:
            config = transformers.AutoConfig.from_pretrained(name, trust_remote_code=False, **said)
            puts_out = _select_exporter(config)(name, said, config, folder)
        except (ModelInvalidError, ModelUnavailableError):
            raise
        except OSError as error:
            raise ModelUnavailableError(f"{request.repository}: {summarize_error(error)}") from error
        except ImportError as error:  # which package, and how to install it, in lines of their own
            raise ModelInvalidError(f"{request.repository}: {' '.join(str(error).split())[:300]}") from error
        except Exception as error:  # transformers and torch raise whatever they like
            raise ModelInvalidError(f"{request.repository}: cannot be exported: {summarize_error(error)}") from error
    return {"file": str(folder / "model.onnx"), "output": puts_out}


def _select_exporter(config: Any) -> Callable[[str, Mapping[str, str], Any, Path], str]:
    if config.model_type == "timm_wrapper":
        return _export_timm
    return _export_images if (config.architectures or [""])[0].endswith("ForImageClassification") else _export_texts


def _export_texts(name: str, said: Mapping[str, str], config: Any, folder: Path) -> str:
    tokenizer = transformers.AutoTokenizer.from_pretrained(name, trust_remote_code=False, **said)
    if tokenizer.pad_token is None:
        raise ModelInvalidError(
            f"{name}: its tokenizer has no token to pad with, as of models that write text; set `pad_token`, save the "
            "tokenizer beside the model, and export that folder"
        )
    model, puts_out = _load_text_model(name, said, config)
    folder.mkdir(parents=True, exist_ok=True)
    tokenizer.save_pretrained(folder)
    model.model.config.save_pretrained(folder)

    def given(texts: Sequence[str]) -> _Tensors:
        tokens = tokenizer(texts, return_tensors="pt", padding=True)
        return {name: tokens[name] for name in TOKEN_TENSORS if name in tokens}

    traced, tried = map(given, _EXAMPLES)
    _export_and_verify(model, traced, tried, {0: "rows", 1: "tokens"}, puts_out, folder / "model.onnx")
    return puts_out


def _export_images(name: str, said: Mapping[str, str], config: Any, folder: Path) -> str:
    processor = cached_file(name, _PROCESSOR, _raise_exceptions_for_missing_entries=False, **said)
    images = None if processor is None else parse_image_preprocessing(json.loads(Path(processor).read_bytes()))
    if processor is None or images is None:
        raise ModelInvalidError(f"{name}: no {_PROCESSOR} says which pixels it takes of an image")
    puts_out = _write_classifier(
        _load_pretrained(getattr(transformers, config.architectures[0]), name, said), images, folder
    )
    copyfile(processor, folder / _PROCESSOR)
    return puts_out


def _export_timm(name: str, said: Mapping[str, str], config: Any, folder: Path) -> str:
    """Its ``config.json`` also says what it gets of an image."""
    if ":" in config.architecture or "checkpoint_path" in (config.model_args or ()):  # timm would unpickle that file
        raise ModelInvalidError(f"{name}: its config.json points to another model or a checkpoint; save it whole")
    if not config.num_labels:
        raise ModelInvalidError(f"{name}: has no classes, only features; train a classifier on it, and export that")
    images = parse_image_preprocessing(config.to_dict())
    if images is None:
        raise ModelInvalidError(f"{name}: no `pretrained_cfg` in config.json says which pixels it takes of an image")
    if config.model_args:  # timm notes it of a head that was trained anew, and transformers would pass it twice
        config.model_args.pop("num_classes", None)
    model = _load_pretrained(transformers.TimmWrapperForImageClassification, name, {**said, "config": config})
    return _write_classifier(model, images, folder)


def _write_classifier(model: Any, images: ImagePreprocessing, folder: Path) -> str:
    folder.mkdir(parents=True, exist_ok=True)
    model.config.save_pretrained(folder)
    pixels = torch.rand(5, 3, images.height, images.width, generator=torch.Generator().manual_seed(0))
    traced, tried = ({"pixel_values": part} for part in (pixels[:2], pixels[2:]))
    _export_and_verify(_ImageHead(model.eval()), traced, tried, {0: "rows"}, "logits", folder / "model.onnx")
    return "logits"


def _load_text_model(name: str, said: Mapping[str, str], config: Any) -> tuple[_TextHead, str]:
    """The model of texts of a repository, and what its answer is called."""
    architecture = (config.architectures or [""])[0]
    if architecture.endswith(_HEADS):
        return _TextHead(_load_pretrained(getattr(transformers, architecture), name, said).eval(), None), "logits"
    model = _load_pretrained(transformers.AutoModel, name, said, but="pooler")
    pooling = _read_pooling(name, said)
    encoder = model.get_encoder() if config.is_encoder_decoder else model
    return _TextHead(encoder.eval(), pooling), "sentence_embedding" if pooling else "last_hidden_state"


def _load_pretrained(kind: Any, name: str, said: Mapping[str, Any], but: str | None = None) -> Any:
    """A model with all its weights, but for those of a part that is not needed."""
    model, loaded = kind.from_pretrained(
        name, dtype=torch.float32, use_safetensors=True, output_loading_info=True, **said
    )
    if missing := sorted(key for key in loaded["missing_keys"] if but is None or but not in key):
        raise ModelInvalidError(f"{name}: has no weights for {', '.join(missing[:3])}; train it, and save it whole")
    return model


def _read_pooling(name: str, said: Mapping[str, str]) -> _Pooling | None:
    """None of a repository that is not one of sentence-transformers."""

    def read(file: str) -> Any:
        path = cached_file(name, file, _raise_exceptions_for_missing_entries=False, **said)
        return None if path is None else json.loads(Path(path).read_bytes())

    modules = {str(module["type"]).rpartition(".")[2]: module["path"] for module in read("modules.json") or ()}
    if "Pooling" not in modules:
        return None
    stated = read(f"{modules['Pooling']}/config.json")
    modes = [
        key.removeprefix("pooling_mode_").removesuffix("_token").removesuffix("_tokens")
        for key in stated
        if stated[key] is True
    ]
    mode = stated.get("pooling_mode") or next(iter(modes), "")
    if mode not in ("mean", "cls") or modules.keys() - {"Transformer", "Pooling", "Normalize"}:
        raise ModelInvalidError(
            f"{name}: makes one answer of a text by {mode or 'nothing'} and {', '.join(modules)}; only the "
            "mean and the first token are known here"
        )
    return _Pooling(mode, "Normalize" in modules)


def _export_and_verify(
    model: torch.nn.Module, traced: _Tensors, tried: _Tensors, axes: Mapping[int, str], puts_out: str, path: Path
) -> None:
    """Export a model, and see whether the file answers alike for other rows than those that were traced.

    Args:
        model: Answers one tensor.
        traced: An example of its inputs.
        tried: Another, of another size.
        axes: Those of the inputs that are variable.
        puts_out: What the output is called.
        path: Where to write it.
    """
    import onnxruntime

    with torch.no_grad():
        torch.onnx.export(
            model,
            (),
            path,
            kwargs=dict(traced),
            input_names=list(traced),
            output_names=[puts_out],
            dynamic_shapes={name: dict(axes) for name in traced},
            dynamo=True,
            verbose=False,
        )
        expected = model(**tried).numpy()
    session = onnxruntime.InferenceSession(path, providers=["CPUExecutionProvider"])
    found = session.run(None, {name: values.numpy() for name, values in tried.items()})
    if (gap := relative_difference([expected], found)) > 1e-3:
        raise ModelInvalidError(f"the exported model answers otherwise, by {100 * gap:.1f} %")
