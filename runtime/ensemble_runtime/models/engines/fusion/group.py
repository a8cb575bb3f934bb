"""Fusion groups: members of one architecture that are computed as a single model."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ensemble_runtime.config import Device, DeviceKind, Member, TensorSpec
from ensemble_runtime.data.storage.external_data import total_model_bytes
from ensemble_runtime.models.backends.base import Model

MAX_SMALL_GROUP_BYTES = 2**26
"""Up to this size of its files, a group on CPU may keep a copy of its weights for each selected engine."""


@dataclass(frozen=True, slots=True)
class FusionGroup:
    """The target of fusion engines."""

    members: Sequence[Member]
    """They have the same format, precision and preprocessing."""
    models: Sequence[Model]
    """The members' models, loaded and warmed up."""
    paths: Sequence[Path]
    inputs: tuple[TensorSpec, ...]
    outputs: tuple[TensorSpec, ...]
    """The manifest's outputs, which each member returns."""
    device: Device
    scratch: dict[str, Any] = field(default_factory=dict, init=False)
    """Intermediate results that engines share. They are released with the group."""

    @property
    def fused_outputs(self) -> tuple[TensorSpec, ...]:
        """The outputs of all members, with unique names."""
        return tuple(
            spec.model_copy(update={"name": f"{member.name}:{spec.name}"})
            for member in self.members
            for spec in self.outputs
        )

    @property
    def file_bytes(self) -> int:
        """The total size of the model files, including external data."""
        return sum(map(total_model_bytes, self.paths))

    @property
    def is_small(self) -> bool:
        """Whether operator overhead, and not memory bandwidth, is likely to limit the group on CPU."""
        return self.file_bytes <= MAX_SMALL_GROUP_BYTES

    @property
    def can_gain_from_stacking(self) -> bool:
        """Whether stacked operators can be faster than separate ones."""
        return self.device.kind is DeviceKind.GPU or self.is_small


def tuning_batch_sizes(max_batch_size: int) -> list[int]:
    """Return the batch sizes at which fusion engines are compared."""
    return sorted({1, min(8, max_batch_size), max_batch_size})
