"""The variable axes of a network's inputs, along which an export is checked at other sizes. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from ensemble_runtime.programs.transforms.base import Tensors

MAX_CHECKED_ROWS = 1024
"""The largest batch for which an export is checked."""
MAX_CHECKED_BYTES = 2**26
"""The size of the largest inputs with which a branch on the batch size is checked."""


class Axis(NamedTuple):
    """An axis of an input."""

    tensor: str
    position: int


@dataclass(frozen=True)
class Dimension:
    """Some axes whose sizes vary together, as the lengths of tokens and of their mask do."""

    axes: Sequence[Axis]
    limit: int

    def measure(self, tensors: Tensors) -> int:
        """Return its size in some inputs."""
        axis = self.axes[0]
        return int(tensors[axis.tensor].shape[axis.position])

    def resize(self, tensors: Tensors, size: int) -> Tensors:
        """Return the inputs, repeated or cut to a size."""
        resized = dict(tensors)
        for axis in self.axes:
            resized[axis.tensor] = resized[axis.tensor].take(np.arange(size), axis.position, mode="wrap")
        return resized
