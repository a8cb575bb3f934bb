"""Reports on the batch of a fold in which something went wrong: what one member put out is no other's fault."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import numpy as np

from ensemble_runtime.backends.base import Array
from ensemble_runtime.backends.checks import exclude_nan_inputs, find_non_finite_rows
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import ARRIVED, CODE, FIRST_ROW, MEMBER_SHIFT, NOT_FINITE, ROW_COUNT, SLOT
from ensemble_runtime.shm.entries import Entries, view_packed_rows


def split_reports_by_member(arena: Arena, members: list[int], entries: Entries) -> tuple[Entries, dict[int, int]]:
    """Entries that name their member where not all members fared alike.

    Args:
        arena: Where their rows are.
        members: Those of the fold.
        entries: With a code each; NOT_FINITE says that a member at least put out a NaN or an infinity.

    Returns:
        The entries to report, and how many of them each member has spoilt.
    """
    unsound = entries[:, CODE] == NOT_FINITE
    reports, spoilt = [entries[~unsound]], dict.fromkeys(members, 0)
    for entry in entries[unsound]:
        for member in members:
            bad = _has_non_finite_output(arena, member, entry)
            spoilt[member] += bad
            named = entry.copy()
            named[CODE] = (NOT_FINITE if bad else ARRIVED) | (member + 1) << MEMBER_SHIFT
            reports.append(named[None])
    return np.concatenate(reports), spoilt


def _has_non_finite_output(arena: Arena, member: int, entry: Entries) -> bool:
    """Whether a member's answer holds a NaN or an infinity though none came in with the rows."""
    requests, geometry = arena.requests, arena.geometry
    slot = entry[SLOT]
    outputs = _row_readers(
        arena.member_outputs[member],
        geometry.output_strides,
        arena.config.outputs,
        requests.output_shapes[slot, member],
    )
    inputs = _row_readers(arena.inputs, geometry.input_strides, arena.config.inputs, requests.input_shapes[slot])
    place = int(requests.base[slot]), int(entry[FIRST_ROW]), int(entry[ROW_COUNT])
    return (
        exclude_nan_inputs(find_non_finite_rows([at(*place) for at in outputs]), [at(*place) for at in inputs])
        is not None
    )


def _row_readers(
    areas: Sequence[memoryview], strides: Sequence[int], specs: Sequence[TensorSpec], shapes: Array
) -> list[Callable[[int, int, int], Array]]:
    """What finds the rows of each tensor; `shapes`: of the request, where they vary."""
    return [
        partial(view_packed_rows, area, stride, spec.numpy, spec.shape if spec.fixed else tuple(shape.tolist()))
        for area, stride, spec, shape in zip(
            areas,
            strides,
            specs,
            [shape[: len(spec.shape)] for shape, spec in zip(shapes, specs, strict=True)],
            strict=True,
        )
    ]
