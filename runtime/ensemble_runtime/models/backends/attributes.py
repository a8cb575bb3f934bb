"""The optional attributes of a model that engines and autotuning rely on."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, fields

from ensemble_runtime.models.backends.base import Model

STANDBY_MODEL_BYTES = 2**24
"""The smallest file of a model that is put on standby. A smaller one saves too little to be worth a slower fallback."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelAttributes:
    """What a model may declare besides `predict`, as attributes of its own with these names and defaults."""

    framework: str | None = None
    """The first part of the names of the engines that may apply, such as `onnx`. With None, no engine is tried."""
    runs_file: bool = False
    """The model computes what its file holds. If the backend has changed it, an engine must not compile the file."""
    ignores_precision: bool = False
    """The model computes in FP32, although the member asks for a reduced precision. The member logs a warning."""
    plans_kernels: bool = False
    """The model plans its kernels for each new shape, and keeps few plans, so its batches should have few sizes."""
    plans_one_shape: bool = False
    """The model plans its kernels again whenever the batch size changes, so that size should change rarely."""
    emulate: Callable[[], Model] | None = None
    """On a quantized engine's result: returns the quantized model in FP32 arithmetic, to verify the result against."""
    stand_by: Callable[[], None] | None = None
    """On a CPU: gives up speed for memory, because the model computes only samples and retries from now on."""
    reopen: Callable[[], object] | None = None
    """Restores the model's own GPU session, after a stream engine that has replaced it is discarded."""


_NAMES = tuple(field.name for field in fields(ModelAttributes))


def read_attributes(model: Model) -> ModelAttributes:
    """Return the attributes that a model declares, and the defaults of the others."""
    return ModelAttributes(**{name: getattr(model, name) for name in _NAMES if hasattr(model, name)})
