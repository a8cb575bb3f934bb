"""Reads the user's choices for torch code on a GPU: its precision, and whether it may run anywhere else."""

from __future__ import annotations

import sys
from typing import Any

from ensemble_runtime.config import DeviceKind, Precision
from ensemble_runtime.config.formats import SAVED_TORCH_CLASS
from ensemblectl.saving.reading.definition import Kind, Model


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


def choose_precision(model: Model, *, is_eager: bool) -> Precision:
    """Return a member's `precision`. An export was made in FP32, whereas eager code keeps its own autocast."""
    if is_eager and model.mode is not None and model.mode.autocast_precision is not None:
        return model.mode.autocast_precision
    uses_torch = model.kind is Kind.TORCH or model.needed_mode is not None
    return Precision.FP32_STRICT if uses_torch and not any(read_tf32_flags()) else Precision.FP32


def read_tf32_flags() -> tuple[bool, bool]:
    """Return whether TF32 is allowed in matrix products, and in cuDNN."""
    backends = sys.modules["torch"].backends
    return _allows_tf32(backends.cuda.matmul), _allows_tf32(backends.cudnn)


def _allows_tf32(backend: Any) -> bool:
    try:
        return bool(backend.allow_tf32)
    except RuntimeError:  # the user has set it through the interface of torch 2.9
        return bool(getattr(backend, "conv", backend).fp32_precision == "tf32")
