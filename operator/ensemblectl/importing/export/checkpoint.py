"""Reads a checkpoint without running its code, and exports it with an architecture of timm, torchvision or the user."""

from __future__ import annotations

import importlib
import inspect
import pickle
import re
import sys
import zipfile
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import safetensors
import torch

from ensemble_runtime.data.model_files import identify_unsupported
from ensemble_runtime.errors import ManifestError, ModelInvalidError
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.models.backends.tokenizer import TOKEN_TENSORS
from ensemblectl.importing.export.job import ExportJob, Tensors, format_keys, make_examples, name_outputs
from ensemblectl.util.hooks import require_hook

ARCH_FORMS = "timm:NAME, torchvision:NAME or MODULE:FUNCTION"

BuildArchitecture = Callable[[ExportJob, "Checkpoint"], tuple[Any, dict[str, Any]]]
"""Returns the module that a checkpoint's weights fit, and the entries of its config.json."""


def export_checkpoint(job: ExportJob, path: Path) -> None:
    """Export the state_dict in a file."""
    request = job.request
    job.reject_options("a checkpoint", base=request.base)
    checkpoint = read_checkpoint(path)
    tensors = checkpoint.tensors
    if request.prefix:
        tensors = {key: x for key, x in tensors.items() if key.startswith(request.prefix.rstrip(".") + ".")}
        if not tensors:
            raise ManifestError(f"--prefix: got {request.prefix}, but the keys are {format_keys(checkpoint.tensors)}")
        if others := checkpoint.tensors.keys() - tensors.keys():
            job.notes.append(f"left out {format_keys(others)}, which are not below --prefix")
    model, config = _build_architecture(job, Checkpoint(tensors, checkpoint.names))
    model.load_state_dict(match_weights(model, tensors), strict=False)
    model.float().eval()
    if ignored := [key for key in tensors if LOSS_STATE.search(key)]:
        job.notes.append(f"{format_keys(ignored)}: taken as the state of a loss or a metric")
    if "pretrained_cfg" in config:
        _export_image_model(job, model, config["architecture"], config)
    else:
        job.write_model(model, lambda x: name_outputs(_call(model, x)), _make_custom_examples(job, model))
    job.write_config(config)


def _build_architecture(job: ExportJob, checkpoint: Checkpoint) -> tuple[Any, dict[str, Any]]:
    arch = job.request.arch or ""
    library, _, name = arch.rpartition(":")
    if arch and not (library and name):
        raise ManifestError(f"--arch: got '{arch}', expected {ARCH_FORMS}")
    if not arch or library == "timm":
        build: BuildArchitecture = require_hook("huggingface", "architecture")
        return build(job, checkpoint)
    if library == "torchvision":
        model, config = _build_torchvision(name, checkpoint.tensors)
        return model, {"architecture": arch, **config}
    return _build_custom(library, name), {"architecture": arch}


def _export_image_model(job: ExportJob, model: Any, arch: str, config: dict[str, Any]) -> None:
    images = config["pretrained_cfg"]
    default = {"pixel_values": images["input_size"]}
    (input_name, shape), *others = (job.request.shapes or default).items()
    if others or len(shape) != 3:
        raise ManifestError(f"--shape: expected one input with channels, height and width, e.g. {input_name}=3,224,224")
    images["input_size"] = shape if -1 not in shape else default["pixel_values"]

    def run(inputs: Tensors) -> Tensors:
        result = model(inputs[input_name])
        return {"logits": result["out"] if isinstance(result, dict) else result}

    job.write_model(model, run, make_examples({input_name: shape}))
    job.warn(
        f"the file does not record its preprocessing or loss. Assuming the input {list(shape)} (--shape); the "
        f"cropping, mean {list(images['mean'])} and std {list(images['std'])} of {arch} (init --normalize); and class "
        "logits (init --task)"
    )


def _build_torchvision(name: str, tensors: Tensors) -> tuple[Any, dict[str, Any]]:
    """Build a classifier or a segmentation model with the classes of the checkpoint, and return its config."""
    from torchvision import models

    is_segmenter = name in models.list_models(models.segmentation)
    if name in ("googlenet", "inception_v3"):
        raise ManifestError(f"--arch: the weights of {name} do not record `transform_input`; use MODULE:FUNCTION")
    if not is_segmenter and name not in models.list_models(models):
        raise ManifestError(
            f"--arch: torchvision has no classifier or segmentation model '{name}'; save a detector with "
            "`torch.jit.script(model.eval()).save(FILE)`, which needs no export"
        )
    options: dict[str, Any] = {"weights_backbone": None} if is_segmenter else {}
    head = [key for key, x in models.get_model(name, **options).state_dict().items() if x.ndim > 1][-1]
    if (weight := find_tensor(tensors, head)) is not None:
        options["num_classes"] = len(weight)
    if is_segmenter:  # the auxiliary head serves only the training loss, and is not run
        options["aux_loss"] = any("aux_classifier." in key for key in tensors)
    model = models.get_model(name, **options)
    if getattr(model, "aux_classifier", None) and (aux := find_tensor(tensors, "aux_classifier.4.weight")) is not None:
        model.aux_classifier[4] = torch.nn.Conv2d(aux.shape[1], len(aux), 1)  # fine-tuning often leaves it as it is
    preset = models.get_model_weights(name).DEFAULT.transforms()
    size = (preset.resize_size if is_segmenter else preset.crop_size)[0]
    images = {"input_size": (3, size, size), "crop_pct": size / preset.resize_size[0], "mean": preset.mean}
    images |= {"std": preset.std, "interpolation": preset.interpolation.value}
    if is_segmenter:
        return model, {"pretrained_cfg": images | {"crop_mode": "squash"}, "task": "segmentation"}
    return model, {"pretrained_cfg": images}


def _build_custom(module: str, function: str) -> Any:
    """Call a function or class of a module in the working directory, on the Python path, or in a ``.py`` file."""
    folder, module = (Path(module).parent, Path(module).stem) if module.endswith(".py") else (Path(), module)
    sys.path.insert(0, str(folder.absolute()))  # the model may import more when it runs
    try:
        model = getattr(importlib.import_module(module), function)()
    except Exception as error:  # the user's code
        raise ManifestError(f"--arch: {module}.{function}() failed: {summarize_error(error)}") from error
    if not isinstance(model, torch.nn.Module):
        raise ManifestError(f"--arch: {module}.{function}() returned {type(model).__name__}, expected an nn.Module")
    return model


def _make_custom_examples(job: ExportJob, model: Any) -> list[Tensors]:
    """Return inputs that follow Lightning's `example_input_array`, and `--shape`."""
    example = getattr(model, "example_input_array", None)
    if not isinstance(example, dict):
        values = [] if example is None else [example] if isinstance(example, torch.Tensor) else example
        example = dict(zip(inspect.signature(model.forward).parameters, values, strict=False))
    shapes = {name: x.shape[1:] for name, x in example.items()} | job.request.shapes
    if not shapes:
        name = next(iter(inspect.signature(model.forward).parameters), "x")
        raise ManifestError(
            f"the shape of input '{name}' is unknown; give it without the batch axis, as in --shape {name}=N,N, or if "
            "the input is not a tensor, serve the model as a Python member"
        )
    integers = {name: x.dtype for name, x in example.items() if not x.is_floating_point()}
    return make_examples(shapes, dict.fromkeys(TOKEN_TENSORS, torch.int64) | integers)


def _call(model: Any, inputs: Tensors) -> Any:
    """Pass a single input by position, so that it can have any name, and several inputs by name."""
    return model(*inputs.values()) if len(inputs) == 1 else model(**inputs)


_MAX_DEPTH = 3
_TRAINING_STATE = re.compile(r"^opt$|optim|sched|scaler|callbacks|loops|rng|metrics$|hyper_param|hparams")
"""Entries of a checkpoint that hold no weights of the model."""
LOSS_STATE = re.compile(r"(^|\.)(criterion|loss(_f\w+|_module)?|\w*metrics?)\.|(^|\.)n_averaged$")
"""Buffers that a training module has beside its network."""
_ARCHITECTURE_ENTRY = re.compile(r"(model_)?(arch(itecture)?|name)|model|(backbone|encoder)(_name)?", re.IGNORECASE)
_USE_BUILDER = "pass --arch MODULE:FUNCTION with a function that builds the whole model"


class _Ignored:
    """Replaces every class and function that `weights_only` does not allow, such as an `argparse.Namespace`."""

    state: object = None

    def __init__(self, *_: object) -> None:
        pass

    def __setstate__(self, state: object) -> None:
        self.state = state


class _PlainDict:
    """Replaces subclasses of dict, which `weights_only` cannot fill."""

    def __new__(cls, *_: object) -> Any:
        return OrderedDict()


@dataclass(frozen=True)
class Checkpoint:
    """The contents of a checkpoint file."""

    tensors: Tensors
    """The keys of nested dictionaries are joined with dots, as in ``state_dict.model.fc.weight``."""
    names: tuple[str, ...]
    """The values of entries such as ``arch`` and ``model_name``."""


def read_checkpoint(path: Path) -> Checkpoint:
    """Read a file of safetensors or `torch.save`.

    Raises:
        ModelInvalidError: The file is damaged, is in another format, or holds no state_dict.
    """
    with path.open("rb") as file:
        header = file.read(9)
    is_safetensors = header[4:] == b"\0\0\0\0{"
    if not is_safetensors and not header.startswith((b"PK", b"\x80")):
        raise ModelInvalidError(
            identify_unsupported(path) or "not a checkpoint; expected safetensors, a file of torch.save, or .keras"
        )
    try:
        if is_safetensors:
            with safetensors.safe_open(path, "pt") as file:
                content = {key: file.get_tensor(key) for key in file.keys()} | (file.metadata() or {})  # noqa: SIM118
        else:
            content = _load_weights_only(path)
    except ModelInvalidError:
        raise
    except pickle.UnpicklingError as error:
        raise ModelInvalidError(
            "is corrupt, or holds objects that `weights_only` rejects; save only `model.state_dict()`"
        ) from error
    except Exception as error:  # the readers raise arbitrary exceptions
        raise ModelInvalidError(f"is truncated or corrupt ({summarize_error(error)[:120]}); copy it again") from error
    tensors = {key.replace("_orig_mod.", ""): x for key, x in _find_tensors(content)}  # torch.compile's wrapper
    if not tensors:
        raise ModelInvalidError(
            "holds no state_dict; if it is a whole pickled model, load it where you trust it, and save "
            "`model.state_dict()`"
        )
    return Checkpoint(tensors, tuple(_find_names(content)))


def _load_weights_only(path: Path) -> Any:
    names = []
    if zipfile.is_zipfile(path):
        with zipfile.ZipFile(path) as archive:  # torch does not verify checksums, and can be set to write none
            if (damaged := archive.testzip()) and archive.getinfo(damaged).CRC:
                raise zipfile.BadZipFile(f"wrong checksum of {damaged}")
            if any(name.endswith(("/constants.pkl", "/archive_format")) for name in archive.namelist()):
                raise ModelInvalidError("already has a graph, and needs no export; pass it to `ensemblectl init`")
        names = torch.serialization.get_unsafe_globals_in_checkpoint(path)
    with torch.serialization.safe_globals([(_PlainDict if x.lower().endswith("dict") else _Ignored, x) for x in names]):
        return torch.load(path, map_location="cpu", weights_only=True)


def _find_tensors(content: Any, depth: int = 0) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield the tensors of all state_dicts. A scalar beside a state_dict, such as the last loss, is not a weight."""
    if not isinstance(content, Mapping) or depth > _MAX_DEPTH:
        return
    nested = [
        (f"{name}.{key}", tensor)
        for name, value in content.items()
        if not _TRAINING_STATE.search(str(name))
        for key, tensor in _find_tensors(value, depth + 1)
    ]
    own = [(str(key), value) for key, value in content.items() if isinstance(value, torch.Tensor)]
    yield from nested
    for key, tensor in own:
        is_training_state = nested and (tensor.ndim == 0 or _TRAINING_STATE.search(key))
        if not is_training_state:
            yield key, tensor


def _find_names(content: Any, depth: int = 0) -> Iterator[str]:
    content = content.state if isinstance(content, _Ignored) else content
    if isinstance(content, Mapping) and depth <= _MAX_DEPTH:
        for key, value in content.items():
            if isinstance(value, str) and _ARCHITECTURE_ENTRY.fullmatch(str(key)):
                yield value
            yield from _find_names(value, depth + 1)


def find_tensor(tensors: Tensors, name: str) -> torch.Tensor | None:
    """Return the tensor with this name below the shortest prefix."""
    return tensors.get(min((key for key in tensors if f".{key}".endswith(f".{name}")), key=len, default=""))


def _find_prefixes(tensors: Tensors, names: list[str]) -> set[str]:
    """Return the prefixes under which a checkpoint has any of these weights, or else the empty prefix."""
    prefixes = set()
    for key in tensors:
        for name in names:
            if key == name or key.endswith(f".{name}"):
                prefixes.add(key.removesuffix(name))
    return prefixes or {""}


def match_weights(model: Any, tensors: Tensors) -> Tensors:
    """Return a model's weights from a checkpoint, without the prefix that wrappers such as DataParallel add.

    Raises:
        ModelInvalidError: A weight is missing or has another shape, or the checkpoint has weights that the model lacks.
    """
    own = model.state_dict(keep_vars=True)
    required = [key for key in own if not key.endswith("num_batches_tracked")]
    prefixes = _find_prefixes(tensors, required[:4])

    def find_missing(prefix: str) -> list[str]:
        present = {id(own[key]) for key in required if prefix + key in tensors}  # tied weights may be saved once
        return [key for key in required if id(own[key]) not in present]

    missing = {prefix: find_missing(prefix) for prefix in sorted(prefixes)}
    if len(complete := [prefix for prefix in missing if not missing[prefix]]) > 1:
        raise ModelInvalidError(f"holds several copies of the model; choose with --prefix {' or '.join(complete)}")
    prefix = min(missing, key=lambda x: len(missing[x]))
    weights = {key: tensors[prefix + key] for key in own if prefix + key in tensors}
    unused = [key for key in tensors.keys() - {prefix + key for key in own} if not LOSS_STATE.search(key)]
    if missing[prefix]:
        instead = f", but has {format_keys(unused)}" if unused else ""
        raise ModelInvalidError(f"has no weights for {format_keys(missing[prefix])}{instead}; {_USE_BUILDER}")
    if unused:
        remedy = "" if any(key.startswith(prefix) for key in unused) else f", or --prefix {prefix} to leave them out"
        raise ModelInvalidError(
            f"has weights that the architecture would drop: {format_keys(unused)}; {_USE_BUILDER}{remedy}"
        )
    for key, value in weights.items():
        if not torch.nn.parameter.is_lazy(own[key]) and value.shape != own[key].shape:
            raise ModelInvalidError(
                f"{key}: got shape {list(value.shape)}, expected {list(own[key].shape)}; check --arch and --shape"
            )
    return weights
