"""Finds and builds the timm architecture of a checkpoint."""

from __future__ import annotations

import itertools
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import timm
import torch

from ensemble_runtime.errors import ManifestError, ModelInvalidError
from ensemblectl.importing.export.checkpoint import ARCH_FORMS, Checkpoint, find_tensor, match_weights
from ensemblectl.importing.export.job import ExportJob, Tensors, format_keys

_MAX_CHANNELS = 16
"""A first convolution with more input channels follows a space-to-depth layer."""
_MAX_SPARE_PARAMETERS = 8
"""Some constructors create a layer and discard it."""
_PREPROCESSING = ("input_size", "crop_pct", "crop_mode", "interpolation", "mean", "std")
"""The entries of timm's `pretrained_cfg` that `init --image` reads."""


def build_architecture(job: ExportJob, checkpoint: Checkpoint) -> tuple[Any, dict[str, Any]]:
    """Build the architecture of `--arch`, or else the only one that fits, and return it with its config."""
    request = job.request
    shape = next(iter(request.shapes.values()), None)
    arch = request.arch or _infer_timm(job, Path(request.repository), checkpoint.tensors, checkpoint.names, shape)
    model = _build_timm(arch.removeprefix("timm:"), checkpoint.tensors, shape)
    preprocessing = {key: model.pretrained_cfg.get(key) for key in _PREPROCESSING}
    return model, {"architecture": arch, "pretrained_cfg": preprocessing}


def _build_timm(name: str, tensors: Tensors, shape: Sequence[int] | None) -> Any:
    """Build a timm model with the classes and input channels of the checkpoint."""
    if not timm.is_model(name):
        similar = format_keys(timm.list_models(f"*{name[:6]}*"), 5)
        raise ManifestError(f"--arch: timm has no model '{name}'" + (f"; similar names: {similar}" if similar else ""))
    config = timm.models.get_pretrained_cfg(name)
    options: dict[str, Any] = {}
    if config is not None:
        head, stem = (x if isinstance(x, str | None) else x[0] for x in (config.classifier, config.first_conv))
        if (weight := find_tensor(tensors, f"{head}.weight")) is not None:
            options["num_classes"] = len(weight)
        if (weight := find_tensor(tensors, f"{stem}.weight")) is not None and weight.ndim == 4:
            options["in_chans"] = shape[0] if shape else weight.shape[1] if weight.shape[1] <= _MAX_CHANNELS else 3
        if config.fixed_input_size and shape and tuple(shape[1:]) != config.input_size[1:]:
            options["img_size"] = tuple(shape[1:])
    model = timm.create_model(name, pretrained=False, **options)
    model.pretrained_cfg["input_size"] = (options.get("in_chans", 3), *model.pretrained_cfg["input_size"][1:])
    return model


def _infer_timm(job: ExportJob, path: Path, tensors: Tensors, names: Sequence[str], shape: Sequence[int] | None) -> str:
    """Return the only timm architecture that the file names and that fits, or else the only one that fits."""
    known = timm.list_models()

    def find_mentions(text: str) -> list[str]:
        words = f"_{re.sub(r'[^a-z0-9]+', '_', text.lower())}_"
        mentioned = [name for name in known if f"_{name}_" in words]
        longest = []
        for name in mentioned:
            is_part_of_another = any(name != other and name in other for other in mentioned)
            if not is_part_of_another:
                longest.append(name)
        return longest

    def has_stem(name: str) -> bool:
        stem = getattr(timm.models.get_pretrained_cfg(name), "first_conv", None)
        return not isinstance(stem, str) or find_tensor(tensors, f"{stem}.weight") is not None

    evidence = {
        "the checkpoint's metadata": [
            x for text in names for x in ([text] if timm.is_model(text) else find_mentions(text))
        ],
        "the file name": find_mentions(path.name),
        "the folder name": find_mentions(path.absolute().parent.name),
        "the names and shapes of the weights": filter(has_stem, known),
    }
    for source, candidates in evidence.items():
        fitting = [name for name in dict.fromkeys(candidates) if _has_same_weights(name, tensors, shape)]
        if len(fitting) > 1:
            raise ModelInvalidError(
                f"the weights fit several timm architectures: {format_keys(fitting, 8)}; choose with --arch timm:NAME"
            )
        if fitting:
            job.warn(f"inferred timm:{fitting[0]} from {source}; pass --arch if it was trained with another")
            return f"timm:{fitting[0]}"
    raise ModelInvalidError(f"no timm architecture has exactly these weights; pass --arch {ARCH_FORMS}")


def _has_same_weights(name: str, tensors: Tensors, shape: Sequence[int] | None) -> bool:
    """Return whether a timm model fits. Building it stops early if the checkpoint cannot fill its parameters."""
    sizes, misses = {x.numel() for x in tensors.values()}, itertools.count()

    def check(_module: Any, _name: str, parameter: Any) -> None:
        if parameter is not None and parameter.numel() not in sizes and next(misses) >= _MAX_SPARE_PARAMETERS:
            raise ModelInvalidError("another architecture")

    with torch.nn.modules.module.register_module_parameter_registration_hook(check):
        for device in ("meta", "cpu"):  # a few constructors read the values of tensors
            try:
                with torch.device(device):
                    match_weights(_build_timm(name, tensors, shape), tensors)
            except (RuntimeError, NotImplementedError):
                continue
            except Exception:  # a constructor may reject these classes, channels or sizes
                return False
            return True
    return False
