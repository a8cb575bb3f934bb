"""Reads and writes the arena's rows for the process of a remote."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.entries import Entries, entry_rows, group_by_input_shape
from ensemble_runtime.shm.variable_rows import batch_input_shapes, read_variable_rows, write_variable_rows

Array = NDArray[Any]


class RowAccess:
    """Takes batches out of the inputs and puts members' outputs in."""

    def __init__(self, arena: Arena) -> None:
        self._arena = arena
        self._config = config = arena.config
        self._fixed_inputs = all(spec.fixed for spec in config.inputs)
        self._fixed_outputs = all(spec.fixed for spec in config.outputs)
        if self._fixed_inputs:
            self._input_rows = [arena.input_rows(i) for i in range(len(config.inputs))]
        if self._fixed_outputs:
            outputs = range(len(config.outputs))
            self._output_rows = [[arena.member_rows(m, o) for o in outputs] for m in range(len(config.members))]
            self._partial_rows = {m: [arena.partial_rows(m, o) for o in outputs] for m in arena.partials}

    def alike(self, entries: Entries) -> Iterator[Entries]:
        """Entries whose inputs have the same shapes: only those fit into one batch."""
        return group_by_input_shape(self._arena.requests.input_shapes, entries, fixed=self._fixed_inputs)

    def shapes(self, batch: Entries) -> list[tuple[int, ...]]:
        """Of a batch's inputs, without the batch axis."""
        if self._fixed_inputs:
            return [spec.shape for spec in self._config.inputs]
        return batch_input_shapes(self._arena, batch)

    def gather(self, batch: Entries) -> list[memoryview]:
        """A batch's input bytes, input by input; a run of rows is a view of the arena, not a copy."""
        if self._fixed_inputs:
            rows = entry_rows(batch)
            return [np.ascontiguousarray(table[rows]).data.cast("B") for table in self._input_rows]
        shapes = enumerate(self.shapes(batch))
        return [
            rows_.data.cast("B") for i, shape in shapes for rows_ in read_variable_rows(self._arena, i, shape, batch)
        ]

    def put(self, member: int, batch: Entries, outputs: Sequence[Array]) -> NDArray[np.bool_]:
        """Write a member's rows; returns which entries do not fit the shape that the rest of their request came in."""
        if not self._fixed_outputs:
            return write_variable_rows(self._arena, member, batch, outputs)
        rows = entry_rows(batch)
        for table, values in zip(self._output_rows[member], outputs, strict=True):
            table[rows] = values
        return np.zeros(len(batch), np.bool_)

    def put_partial(self, members: Sequence[int], batch: Entries, sums: Sequence[Array], neutral: float) -> None:
        """Write a shard's partial sum into the area of the first member, and the neutral element into the others'."""
        rows = entry_rows(batch)
        for place, member in enumerate(members):
            for o, values in enumerate(sums):
                self._partial_rows[member][o][rows] = neutral if place else values
