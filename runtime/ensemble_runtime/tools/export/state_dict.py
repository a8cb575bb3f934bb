"""Reads the tensors of a checkpoint without running its code, and matches them to a model."""

from __future__ import annotations

import pickle
import re
import zipfile
from collections import OrderedDict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import safetensors
import torch

from ensemble_runtime.backends.checks import summarize_error
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.tools.export.job import Tensors, format_keys
from ensemble_runtime.util.model_files import identify_unsupported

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
    yield from ((key, x) for key, x in own if not nested or (x.ndim and not _TRAINING_STATE.search(key)))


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


def match_weights(model: Any, tensors: Tensors) -> Tensors:
    """Return a model's weights from a checkpoint, without the prefix that wrappers such as DataParallel add.

    Raises:
        ModelInvalidError: A weight is missing or has another shape, or the checkpoint has weights that the model lacks.
    """
    own = model.state_dict(keep_vars=True)
    required = [key for key in own if not key.endswith("num_batches_tracked")]
    prefixes = {key.removesuffix(x) for key in tensors for x in required[:4] if f".{key}".endswith(f".{x}")} or {""}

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
