"""Rows whose shapes vary from request to request: those of one request lie packed at the beginning of its place."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.backends.base import Array
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import SLOT
from ensemble_runtime.shm.entries import Entries, view_packed_rows


def batch_input_shapes(arena: Arena, batch: Entries) -> list[tuple[int, ...]]:
    """The shape of each input, without the batch axis, of entries that have the same ones."""
    found = arena.requests.input_shapes[batch[0, SLOT]]
    return [tuple(found[i, : len(spec.shape)].tolist()) for i, spec in enumerate(arena.config.inputs)]


def read_variable_rows(arena: Arena, index: int, shape: tuple[int, ...], batch: Entries) -> Iterator[Array]:
    """The rows of an input, a view of the arena for each entry."""
    area, stride = arena.inputs[index], arena.geometry.input_strides[index]
    datatype = arena.config.inputs[index].numpy
    for base, first, count in arena.requests.spans(batch):
        yield view_packed_rows(area, stride, datatype, shape, base, first, count)


def write_variable_rows(arena: Arena, member: int, batch: Entries, outputs: Sequence[Array]) -> NDArray[np.bool_]:
    """Write a member's rows, and their shape, which the combiner compares between members.

    Returns:
        Which entries have another shape than the rest of their request; these are not written.
    """
    misfits = np.zeros(len(batch), np.bool_)
    for o, (spec, values) in enumerate(zip(arena.config.outputs, outputs, strict=True)):
        area, stride = arena.member_outputs[member][o], arena.geometry.output_strides[o]
        start = 0
        for i, (base, first, count) in enumerate(arena.requests.spans(batch)):
            shape = arena.requests.output_shapes[batch[i, SLOT], member, o, : len(spec.shape)]
            if shape.any() and tuple(shape.tolist()) != values.shape[1:]:
                misfits[i] = True
            else:
                shape[...] = values.shape[1:]
                rows = view_packed_rows(area, stride, spec.numpy, values.shape[1:], base, first, count)
                rows[...] = values[start : start + count]
            start += count
    return misfits
