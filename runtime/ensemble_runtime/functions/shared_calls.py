"""Lets the records of a group share a call of the members, although each runs alone from its start to its end.

The records are preprocessed once in advance, and their rows are computed together. When a record then runs, it gets
those outputs if it has the same rows. No other record therefore runs between its preprocessing and its last function.
This module does no I/O.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Mapping

import numpy as np

from ensemble_runtime.transforms.base import Tensors, slice_rows
from ensemble_runtime.transforms.chain import count_rows
from ensemble_runtime.transforms.records import MemberCall, Members, are_equal_rows

_MIN_COST_RATIO = 1.3
"""A shared call pays if a single one takes this multiple of the preprocessing, which then runs twice."""


class CallCosts:
    """The shortest times so far. A disturbance only adds time."""

    def __init__(self) -> None:
        self._preprocess_seconds = math.inf
        self._call_seconds = math.inf

    def record(self, started: float, preprocessed: float) -> None:
        """Record a record whose call has just ended, given the `perf_counter` before and after its preprocessing."""
        self._preprocess_seconds = min(self._preprocess_seconds, preprocessed - started)
        self._call_seconds = min(self._call_seconds, time.perf_counter() - preprocessed)

    @property
    def gains_from_sharing(self) -> bool:
        """Whether a shared call saves more than a second preprocessing costs."""
        return self._call_seconds > _MIN_COST_RATIO * self._preprocess_seconds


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


class ComputedCall(Members):
    """The members of one record whose rows have been computed in advance."""

    def __init__(self, members: Members, rows: Tensors, outputs: Tensors) -> None:
        self._members = members
        self._rows = rows
        self._outputs = outputs

    def predict(self, call: MemberCall) -> Tensors:
        """See `Members.predict`."""
        return self._outputs if are_equal_rows(call.rows, self._rows) else self._members.predict(call)

    def count_original_call(self) -> None:
        """See `Members.count_original_call`."""
        self._members.count_original_call()
