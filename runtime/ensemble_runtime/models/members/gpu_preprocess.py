"""Compares a preprocessing graph on a GPU with the same graph on a CPU."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ensemble_runtime.checks.outputs import relative_difference
from ensemble_runtime.checks.tolerances import TF32
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.backends.checks import find_working_length, is_out_of_memory
from ensemble_runtime.models.engines.autotune import varied_rows

_ROWS = 2
_SHORT_LENGTH = 32
_LONG_LENGTH = 700
"""Larger than the inputs of common image models, so that a resize has to shrink the image."""


class CpuStep:
    """A preprocessing step of a GPU member that runs on a CPU. It has no `framework`, so no engine compiles it."""

    def __init__(self, step: Model) -> None:
        self._step = step

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        return self._step.predict(inputs)


def find_step_difference(on_gpu: Model, on_cpu: Model, inputs: Sequence[TensorSpec]) -> float:
    """Return the largest difference between the outputs of two steps, relative to the largest value of a row.

    This is more sensitive than comparing the members' outputs, since a model may ignore much of a synthetic image.
    """
    random = np.random.default_rng(0)
    is_fixed = all(spec.fixed for spec in inputs)
    largest = 0.0
    for preferred in (_SHORT_LENGTH,) if is_fixed else (_SHORT_LENGTH, _LONG_LENGTH):
        length = find_working_length(on_cpu, inputs, preferred)
        batch = [varied_rows(spec, _ROWS, length, random) for spec in inputs]
        try:
            expected = _convert_to_floats(on_cpu.predict(batch))
            actual = _convert_to_floats(on_gpu.predict(batch))
        except Exception as error:  # the warm-up reports a step that fails
            if is_out_of_memory(error):
                raise
            continue
        # A dark pixel rounds as coarsely as a bright one, whatever the precision.
        largest = max(largest, relative_difference(expected, actual, TF32.relative))
    return largest


def _convert_to_floats(outputs: Sequence[Array]) -> list[Array]:
    """Pixels are integers, which may round differently and must not be compared as labels."""
    return [values.astype(np.float32) if values.dtype.kind in "iu" else values.copy() for values in outputs]
