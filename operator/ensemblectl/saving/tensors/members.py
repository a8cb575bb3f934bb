"""Finds out how each member treats the rows of a batch, and how long a row it accepts."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

from ensemble_runtime.programs.functions.layout import Value
from ensemble_runtime.programs.functions.pickled.member import concatenate
from ensemble_runtime.programs.functions.structures import flatten_arguments
from ensemble_runtime.programs.functions.tensors.values import decode_value
from ensemble_runtime.programs.transforms.base import Array, Tensors
from ensemble_runtime.programs.transforms.chain import count_rows
from ensemblectl.saving.reading.definition import Kind, LiveModel
from ensemblectl.saving.running.equality import is_same_output
from ensemblectl.saving.running.plain import Flat, PlainEnsemble
from ensemblectl.saving.running.prober import Prober

_PROBE_ROWS = 3
_LOUD_FACTOR = 1000
_SHORTENING = 8
"""The factor between two probed lengths of a model that is too slow for the longer one."""


@dataclass(frozen=True)
class Batching:
    """The behaviour of a model on a batch of several rows."""

    has_batch_axis: bool
    """Whether each of its outputs for a single row has a batch axis."""
    is_rowwise: bool
    """Whether, besides, the output for a row does not depend on the other rows."""
    serializes_output: bool = False
    has_any_count: bool = False
    """Whether the first axis of its outputs may have any length, whatever the sample shows."""


def predict_tensors(plain: PlainEnsemble, model: LiveModel, layout: Value, tensors: Tensors) -> Flat:
    """Return a member's plain output for arguments that are given as tensors."""
    return plain.predict(model, Flat(*flatten_arguments(decode_value(layout, tensors))))


def probe_batching(plain: PlainEnsemble, model: LiveModel, layout: Value, rows: Sequence[Tensors]) -> Batching:
    """Run some rows alone and together. `rows` has the tensors of each run."""
    if model.is_bare_estimator:
        return Batching(has_batch_axis=True, is_rowwise=True)
    first = {name: rows[0][name][:1] for name in layout.tensors}
    alone = plain.prober.attempt(predict_tensors, plain, model, layout, first)
    if alone is None:  # it needs all rows of an item
        return Batching(has_batch_axis=False, is_rowwise=False)
    if any(values.shape[:1] != (1,) for values in alone.leaves):
        return Batching(has_batch_axis=False, is_rowwise=False)
    if _may_branch_on_values(plain, model, layout, first):
        return Batching(has_batch_axis=True, is_rowwise=False)

    def is_unchanged_beside(others: dict[str, Array]) -> bool:
        batch = concatenate([first, others])
        together = predict_tensors(plain, model, layout, batch)
        has_all_rows = all(values.shape[:1] == (count_rows(batch),) for values in together.leaves)
        return has_all_rows and is_same_output(alone, together.take_rows([0]))

    if not plain.prober.attempt(is_unchanged_beside, _select_similar_rows(first, rows)):
        return Batching(has_batch_axis=True, is_rowwise=False)
    # A normalization over the batch, such as a spectrogram's `top_db`, may act only beside a much louder row.
    with np.errstate(over="ignore"):
        loud = {name: values * _LOUD_FACTOR if values.dtype.kind == "f" else values for name, values in first.items()}
    is_unchanged = plain.prober.attempt(is_unchanged_beside, loud)  # None if the model accepts no such values
    return Batching(has_batch_axis=True, is_rowwise=is_unchanged is None or is_unchanged)


def _may_branch_on_values(plain: PlainEnsemble, model: LiveModel, layout: Value, row: Tensors) -> bool:
    """Return whether other records' rows could change a network's branch, although no probe takes another one."""
    if model.kind is not Kind.TORCH or plain.definition.is_batched:  # a batched function shares its batch on purpose
        return False
    from ensemblectl.saving.tensors.torch_watches import ValueReads  # it imports torch

    reads = ValueReads()

    def predict() -> None:
        with reads:
            predict_tensors(plain, model, layout, row)

    plain.prober.attempt(predict)
    if reads.line is not None:
        plain.value_reads[model.name] = reads.line
    return reads.line is not None


def _select_similar_rows(first: Tensors, rows: Sequence[Tensors]) -> dict[str, Array]:
    """Return the last few rows with the shapes of the first."""
    similar = []
    for tensors in rows[:_PROBE_ROWS]:
        if all(tensors[name].shape[1:] == values.shape[1:] for name, values in first.items()):
            similar.append({name: tensors[name] for name in first})
    batch = concatenate(similar)
    chosen = np.arange(-_PROBE_ROWS, 0) % count_rows(batch)
    return {name: values[chosen] for name, values in batch.items()}


def find_max_length(accepts: Callable[[int], bool], works: int, limit: int, prober: Prober) -> int:
    """Return the limit, or else the largest length below it that is accepted. `works` is known to be."""
    timeouts = prober.timeouts
    if works >= limit or accepts(limit):
        return max(works, limit)
    fails = limit
    while fails - works > 1:
        # A bisection would make many slow calls, and end at a length that takes seconds in every warm-up.
        if prober.timeouts > timeouts:
            return _shorten_until_accepted(accepts, works, fails)
        middle = (works + fails) // 2
        if accepts(middle):
            works = middle
        else:
            fails = middle
    return works


def _shorten_until_accepted(accepts: Callable[[int], bool], works: int, too_slow: int) -> int:
    length = too_slow // _SHORTENING
    while length > works and not accepts(length):
        length //= _SHORTENING
    return max(works, length)
