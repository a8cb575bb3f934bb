"""Members of one architecture that are to be computed as one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from ensemble_runtime.backends.base import Model
from ensemble_runtime.config import Device, Member, TensorSpec
from ensemble_runtime.storage.external_data import total_model_bytes

# Why members are not computed by common operators.


class UnstackableError(Exception):
    """Members cannot be computed by common operators."""


@dataclass(frozen=True, slots=True)
class FusionGroup:
    """What there is to open them as one model."""

    members: Sequence[Member]
    """Of one format and precision, and behind one graph that prepares their inputs, if any."""
    models: Sequence[Model]
    """Theirs, loaded and warmed up."""
    paths: Sequence[Path]
    """Their files."""
    inputs: tuple[TensorSpec, ...]
    """The manifest's."""
    outputs: tuple[TensorSpec, ...]
    """The manifest's."""
    device: Device
    """Where they compute."""

    @property
    def outputs_of_all(self) -> tuple[TensorSpec, ...]:
        """The manifest's outputs of each member, under names of their own."""
        return tuple(
            spec.model_copy(update={"name": f"{member.name}:{spec.name}"})
            for member in self.members
            for spec in self.outputs
        )

    @property
    def file_bytes(self) -> int:
        """Of all files, with the weights beside them."""
        return sum(map(total_model_bytes, self.paths))
