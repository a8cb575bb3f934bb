"""Batches of rows whose shapes vary from request to request, between the arena and a model."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.backends.base import Model
from ensemble_runtime.backends.checks import check_outputs, exclude_nan_inputs, find_non_finite_rows
from ensemble_runtime.members.preprocess_cache import PreprocessCache
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import ROW_COUNT
from ensemble_runtime.shm.entries import Entries, entry_rows
from ensemble_runtime.shm.variable_rows import batch_input_shapes, read_variable_rows, write_variable_rows


class VariableShapeAdapter:
    """An adapter for rows of variable shape."""

    def __init__(self, arena: Arena, members: Sequence[int], model: Model, shared: PreprocessCache | None) -> None:
        """For a member, given by its index, or for all of a fold; others may have prepared its rows."""
        self._arena = arena
        self._shared = shared
        self._members = members
        self._name = ", ".join(arena.config.members[member].name for member in members)
        self._model = model

    def compute(self, batch: Entries) -> tuple[NDArray[np.bool_] | None, NDArray[np.bool_]]:
        """Gather rows of one shape, compute and check them, and write the answers.

        Returns:
            Which rows hold a NaN or an infinity, None if none does; and which entries came out in another shape than
            the rest of their request: together they are no tensor.

        Raises:
            Exception: whatever the model raises; ModelInvalidError where its answers do not fit the manifest.
        """
        config = self._arena.config
        parts = [
            list(read_variable_rows(self._arena, i, shape, batch))
            for i, shape in enumerate(batch_input_shapes(self._arena, batch))
        ]
        inputs = [found[0] if len(found) == 1 else np.concatenate(found) for found in parts]
        if self._shared is None:
            outputs = self._model.predict(inputs)
        else:
            outputs = self._shared.predict(self._model, entry_rows(batch), inputs)
        own = len(config.outputs)
        check_outputs(self._name, outputs, config.outputs * len(self._members), int(batch[:, ROW_COUNT].sum()))
        misfits = np.zeros(len(batch), np.bool_)
        for place, member in enumerate(self._members):
            misfits |= write_variable_rows(self._arena, member, batch, outputs[place * own : (place + 1) * own])
        return exclude_nan_inputs(find_non_finite_rows(outputs), inputs), misfits
