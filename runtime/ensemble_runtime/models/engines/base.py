"""The `Engine` extension point: a faster way to execute a loaded model on a device.

An engine registers in the entry-point group ``ensembles.engines`` as ``<framework>.<kind>.<name>``. The framework is
`ModelAttributes.framework` of the loaded model, such as ``onnx`` or ``torch``. The kind determines when the engine is
tried, and its types. Only ``cpu`` and ``gpu`` are public; the types of the others may change in any release.

================  ==========================  ===============================================================
kind              target                      result
================  ==========================  ===============================================================
``cpu``, ``gpu``  `ModelTarget`               A `Model` that replaces the member's.
``pipeline``      `ModelTarget`               A `Model` that builds on the selected engine of those two kinds.
``fusion``        `fusion.group.FusionGroup`  A `Model` that returns the outputs of all members, in order.
``stream``        `Model`                     A `cuda.streams.CompilerFactory`.
``partition``     `PartitionTarget`           A `Model` that computes on two devices.
================  ==========================  ===============================================================

An engine is imported only when a model of its framework needs its kind, so its module may import heavy libraries.
It does not verify or time its result: `autotune.autotune` does, and `guard` watches it while it serves.

Example::

    # [project.entry-points."ensembles.engines"]
    # "onnx.cpu.tvm" = "my_package:TvmEngine"
    class TvmEngine(Engine[ModelTarget, Model]):
        def applies(self, target: ModelTarget) -> bool:
            return target.member.precision.full

        def build(self, target: ModelTarget) -> Model:
            return TvmModel(target.path, target.inputs, target.outputs)
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Generic, TypeVar

from ensemble_runtime.config import Device, DeviceKind, Member, TensorSpec
from ensemble_runtime.config.capacity.sizes import has_large_rows
from ensemble_runtime.data.storage.artifacts import ArtifactCache
from ensemble_runtime.data.storage.external_data import total_model_bytes
from ensemble_runtime.models.backends.base import Model
from ensemble_runtime.models.devices.resources import available_memory
from ensemble_runtime.models.engines.tuning_cache import TuningCache

TargetT = TypeVar("TargetT")
ResultT = TypeVar("ResultT")
OtherT = TypeVar("OtherT")

SMALL_MODEL_BYTES = 2**20
"""Smaller models are dominated by call overhead and are tuned in milliseconds, so the result is not stored."""
LARGE_MODEL_BYTES = 2**25
"""On a CPU, each row that such a model runs at the start delays the first response noticeably."""


class UnstackableError(Exception):
    """A graph has operators or differences between members that stacking does not support."""


class UnsupportedBatchError(Exception):
    """An engine leaves a batch to the reference model. This does not count as a failure."""


@dataclass(frozen=True, slots=True)
class ModelTarget:
    """A member's reference model, as its backend loaded it."""

    member: Member
    model: Model
    path: Path
    inputs: tuple[TensorSpec, ...]
    outputs: tuple[TensorSpec, ...]
    device: Device
    scratch: dict[str, Any] = field(default_factory=dict)
    """Intermediate results that engines share. They are released when autotuning ends."""
    artifacts: ArtifactCache = field(default_factory=ArtifactCache)
    """Compiled forms of this model on this type of device, which outlive the process; see `Engine.store`."""

    @property
    def file_bytes(self) -> int:
        if "bytes" not in self.scratch:  # finding external data reads the whole file
            self.scratch["bytes"] = total_model_bytes(self.path) if self.path.is_file() else 0
        return int(self.scratch["bytes"])

    @property
    def is_limited_to_single_rows(self) -> bool:
        """Whether an engine gets one row at a time.

        A CPU gains nothing from a batch of large rows. Verifying one would double the peak memory, which the profile
        records and the pod requests for each cell.
        """
        if self.device.kind is not DeviceKind.CPU or self.member.rows_interact:
            return False
        tensors = (*self.inputs, *self.outputs)
        return all(spec.fixed for spec in tensors) and has_large_rows(tensors)

    def require_memory(self, copies: int) -> None:
        """Raise MemoryError unless so many further copies of the weights fit into the free memory."""
        if (needed := copies * self.file_bytes) > (free := available_memory()):
            raise MemoryError(f"it needs {needed >> 20} MiB of memory, but only {free >> 20} are free")


@dataclass(frozen=True, slots=True)
class Candidate(Generic[ResultT]):
    """An engine bound to a target, ready for `autotune`. See `Engine` for the fields."""

    name: str
    build: Callable[[], ResultT | None]
    max_time_ratio: float | None = 1.0
    tolerance: float | None = None
    propagates_out_of_memory: bool = False
    close: Callable[[ResultT], None] | None = None
    tuner: Tuner | None = None
    """Replaces the default autotuning of a member, where random inputs would not verify this engine."""
    delays_start: bool = True
    """Whether it takes so long to build and to time that a server may start without it."""

    def with_build(self, build: Callable[[], OtherT | None]) -> Candidate[OtherT]:
        """Return the candidate under the same name and terms, with a build that makes more of its result."""
        return Candidate(self.name, build, self.max_time_ratio, self.tolerance, self.propagates_out_of_memory)


Tuner = Callable[[ModelTarget, Sequence[Candidate[Model]], TuningCache], Model]
"""Verifies and times the candidates for a member, and returns the model to serve."""


class Engine(ABC, Generic[TargetT, ResultT]):
    """Builds an optimized equivalent of a loaded model."""

    priority: int = 100
    """Engines of one framework and kind are tried in ascending order."""
    max_time_ratio: float | None = 1.0
    """The engine is selected if it takes at most this multiple of the best time so far. None selects it untimed."""
    propagates_out_of_memory: bool = False
    """Whether running out of memory fails the load. By default it only skips the engine."""

    def __init__(self, name: str) -> None:
        """Create the engine under the name of its entry point."""
        self.name = name

    @abstractmethod
    def applies(self, target: TargetT) -> bool:
        """Return whether the engine is worth building for the target. This must be cheap and free of side effects."""

    @abstractmethod
    def build(self, target: TargetT) -> ResultT | None:
        """Build the optimized model, or return None if the model turns out to be unsupported.

        Raises:
            Exception: Any error of the underlying library. `autotune` logs it and skips the engine.
        """

    def explain_unavailable(self, target: TargetT) -> str | None:
        """If the engine does not apply, but the user could change that, return `cause; remedy` for a warning."""
        return None

    def tolerance(self, target: TargetT) -> float | None:
        """Return the allowed relative error of the outputs, or None for the default of the member's precision."""
        return None

    def close(self, result: ResultT) -> None:  # an optional hook
        """Release a result that was not selected. Override this if dropping the reference is not enough."""

    def store(self, target: TargetT, result: ResultT) -> None:  # an optional hook
        """Write to `ModelTarget.artifacts` what speeds up the next `build`. Only a selected result is passed here."""

    def bind(self, target: TargetT) -> Candidate[ResultT]:
        """Return the candidate that builds this engine for the target."""
        return Candidate(
            self.name,
            partial(self.build, target),
            self.max_time_ratio,
            self.tolerance(target),
            self.propagates_out_of_memory,
            self.close,
        )
