"""Computes the rows of several records in one call of the members. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import numpy as np

from ensemble_runtime.programs.transforms.base import Tensors, slice_rows
from ensemble_runtime.programs.transforms.chain import count_rows
from ensemble_runtime.programs.transforms.records import MemberCall, Members


def compute_together(rows_by_position: Mapping[int, Tensors], members: Members) -> dict[int, Tensors]:
    """Return the outputs of each record, from one call for all records whose padded rows have the same shapes."""
    padded = {position: members.pad_rows(rows) for position, rows in rows_by_position.items()}
    positions_by_shapes: dict[object, list[int]] = {}
    for position, rows in padded.items():
        shapes = tuple(values.shape[1:] for values in rows.values())
        positions_by_shapes.setdefault(shapes, []).append(position)

    outputs = {}
    for positions in positions_by_shapes.values():
        counts = [count_rows(rows_by_position[position]) for position in positions]
        joined = _join_rows(padded[position] for position in positions)
        computed = members.predict(MemberCall(joined, owners=np.repeat(positions, counts).tolist()))
        first = 0
        for position, count in zip(positions, counts, strict=True):
            outputs[position] = slice_rows(computed, first, count)
            first += count
            if padded[position] is not rows_by_position[position]:
                call = MemberCall(rows_by_position[position], owners=[position] * count)
                outputs[position] = members.trim_outputs(call, outputs[position])
    return outputs


def _join_rows(batches: Iterable[Tensors]) -> Tensors:
    first, *others = batches
    return {name: np.concatenate([values, *(other[name] for other in others)]) for name, values in first.items()}
