"""Reads the user's choices for torch code on a GPU: its precision, and whether it may run anywhere else."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

from ensemble_runtime.config import DeviceKind, Precision
from ensemble_runtime.config.formats import SAVED_TORCH_CLASS
from ensemble_runtime.models.modules.conventions import read_tf32_flags
from ensemblectl.saving.reading.definition import Kind, LiveModel
from ensemblectl.saving.writing.settings.edits import Tree, get_value


def list_gpu_members(manifest: Any) -> set[str]:
    """Return the eager torch members that a manifest allows only on GPUs, if this process has a GPU."""
    spec = manifest["spec"]
    names = set()
    for member in filter(is_eager_torch, spec["members"]):
        kinds = member.get("deviceKinds") or spec.get("devices", {}).get("kinds")
        if kinds == [DeviceKind.GPU.value] and sys.modules["torch"].cuda.is_available():
            names.add(member["name"])
    return names


def is_eager_torch(member: dict[str, Any]) -> bool:
    """Return whether a member of a spec is pickled torch code."""
    return bool(member["model"].get("className") == SAVED_TORCH_CLASS)


def allows_gpus(*manifests: Tree) -> bool:
    """Return whether the first of these manifests that sets `devices.kinds` allows GPUs."""
    for manifest in manifests:
        kinds = get_value(manifest, ("spec", "devices", "kinds"))
        if isinstance(kinds, list):
            return DeviceKind.GPU.value in [str(kind).upper() for kind in kinds]
    return True


def describe_precisions(models: Sequence[LiveModel]) -> dict[str, str]:
    """Return a line of the report for each member that computes in 16 bits."""
    descriptions = {}
    for model in models:
        precision = choose_precision(model)
        if not precision.full:
            descriptions[model.name] = f"precision {precision.value} on a GPU, as on yours; a CPU may compute in FP32"
    return descriptions


def choose_precision(model: LiveModel) -> Precision:
    """Return a member's `precision`. Its file is in FP32, and its cell converts it."""
    if model.mode is not None and model.mode.gpu_precision is not None:
        return model.mode.gpu_precision
    uses_torch = model.kind is Kind.TORCH or model.needed_mode is not None
    return Precision.FP32_STRICT if uses_torch and not any(read_tf32_flags()) else Precision.FP32
