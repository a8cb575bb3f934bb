"""Synthetic rows on which a model's outputs differ, so that a verification notices swapped or stale rows."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ensemble_runtime.backends.base import Array, Model
from ensemble_runtime.backends.checks import find_non_finite_rows, is_out_of_memory, max_magnitude, random_rows
from ensemble_runtime.config import TensorSpec

UNVERIFIED = "nothing was verified, because the outputs are the same for all synthetic inputs"

_SCALES = (1, 10, 1000)
"""Ranges of synthetic floats. Larger ones round worse, so they are tried only if the smaller ones do not suffice."""
_ROWS, _ENOUGH_ROWS = 4, 3
_TOKENS_PER_SCALE = 8
"""The lowest token IDs are often unused, and have nearly the same embedding."""
_MARGIN = 2
"""Rows count as distinct if their outputs differ by this multiple of the tolerance."""


def find_distinct_rows(
    model: Model,
    inputs: Sequence[TensorSpec],
    length: int,
    tolerance: float,
    max_batch_size: int,
    *,
    is_slow: bool = False,
    checks_indices: bool = False,
) -> list[Array] | None:
    """Return two or more rows whose outputs all differ by more than the tolerance, or None if none are found.

    Args:
        model: The reference model.
        inputs: Its inputs.
        length: The length of variable dimensions.
        tolerance: The allowed error, relative to the largest output value.
        max_batch_size: The largest batch that the model may be given.
        is_slow: Run fewer rows, and settle for two distinct ones.
        checks_indices: Whether the process survives an index out of range, as it does on a CPU but not on a GPU. Only
            then are many token IDs tried, and large values in flat rows, whose columns may be category numbers.

    Raises:
        Exception: The model fails on ordinary synthetic rows.
    """
    random = np.random.default_rng(0)
    best: list[Array] | None = None
    for attempt, scale in enumerate(_SCALES):
        count = 2 + attempt if is_slow else _ROWS << attempt
        scales = [scale if checks_indices or len(spec.shape) > 1 else 1 for spec in inputs]
        rows = [varied_rows(spec, count, length, random, each) for spec, each in zip(inputs, scales, strict=True)]
        for spec, values in zip(inputs, rows, strict=True):
            if attempt and checks_indices and spec.name == "input_ids" and values.dtype in (np.int32, np.int64):
                values[..., :-1] += random.integers(0, _TOKENS_PER_SCALE * scale, values[..., :-1].shape, values.dtype)
        try:
            parts = [
                [output.copy() for output in model.predict([x[start : start + max_batch_size] for x in rows])]
                for start in range(0, count, max_batch_size)
            ]
        except Exception as error:  # the model may reject large values
            if not attempt or is_out_of_memory(error):
                raise
            break
        kept = _select_distinct([np.concatenate(outputs) for outputs in zip(*parts, strict=True)], tolerance)
        if len(kept) > (1 if best is None else len(best[0])):
            best = [x[kept] for x in rows]
        if len(kept) >= (2 if is_slow else _ENOUGH_ROWS):
            break
    return best


def varied_rows(spec: TensorSpec, count: int, length: int, random: np.random.Generator, scale: float = 1) -> Array:
    """Return synthetic rows that differ as a whole, since pooling layers average the noise within a row away."""
    rows = random_rows(spec, count, length, random)
    levels = random.uniform(-1, 1, (count, *(1,) * (rows.ndim - 1)))
    if rows.dtype.kind == "f":
        is_flat = rows.ndim <= 2
        return (scale * (rows if is_flat else (rows + levels) / 2)).astype(rows.dtype)
    if spec.name.endswith("attention_mask") and rows.ndim == 2 and not spec.text:
        # In turn: with a gap and padding, not padded, and random. The output of a row without tokens is undefined.
        rows[::3] = rows[1::3] = 1
        rows[::3, 1:2] = rows[::3, -1] = 0
        rows[:, 0] = 1
    if rows.dtype == np.uint8 and rows.ndim > 2:  # an image; other integers may be indices
        noise = random.integers(0, 128, rows.shape, np.uint8)
        pixels: Array = noise + (64 * (levels + 1)).astype(np.uint8)
        return pixels
    return rows


def _select_distinct(outputs: Sequence[Array], tolerance: float) -> list[int]:
    """Return rows of which every pair differs in some output."""
    invalid = find_non_finite_rows(outputs)
    margins = [_MARGIN * tolerance * max_magnitude(output) for output in outputs]

    def differ(a: int, b: int) -> bool:
        return any(
            bool((np.abs(x[a] - x[b]) > margin).any()) if x.dtype.kind == "f" else np.mean(x[a] != x[b]) > tolerance
            for x, margin in zip(outputs, margins, strict=True)
        )

    kept: list[int] = []
    for row in range(len(outputs[0])):
        if (invalid is None or not invalid[row]) and all(differ(row, other) for other in kept):
            kept.append(row)
    return kept
