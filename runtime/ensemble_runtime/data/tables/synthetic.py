"""Synthetic rows and texts for warm-up, profiling and load generation.

Random bytes would fail a model's own validation, so a row is valid for its input's `examples` and `columnTypes`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config.base import DEFAULT_EXAMPLES

_LONGEST_EXAMPLE = np.dtype("S4096")
_WORDS = np.array(b"the of and to in is it that was for on with as his they at be this from have not but all".split())
_MAX_WORDS = 24


def make_synthetic_rows(
    shape: Sequence[int],
    dtype: np.dtype[Any],
    random: np.random.Generator,
    examples: Sequence[str] = (),
    column_types: Sequence[str] | None = None,
) -> NDArray[Any]:
    """Return rows of the examples if there are any, and otherwise floats in [-1, 1), 0 and 1, or words.

    Args:
        shape: The shape of the result, with the batch axis first.
        dtype: For a BYTES input, fixed-width bytes, or objects if it is not padded.
        column_types: The `ColumnType` of each entry of the last axis.
    """
    if dtype.kind == "O":
        return make_synthetic_rows(shape, _LONGEST_EXAMPLE, random, examples, column_types).astype(object)
    if dtype.kind == "S":
        if column_types and not examples:
            rows = zip(*(DEFAULT_EXAMPLES[column_type] for column_type in column_types), strict=True)
            examples = [value for row in rows for value in row]
        return synthetic_texts(shape, dtype.itemsize, random, examples)
    if examples:
        return _draw_example_rows(shape, dtype, random, examples)
    if dtype.kind != "f":
        return random.integers(0, 2, shape).astype(dtype)
    values = random.uniform(-1, 1, shape)
    if column_types:
        is_float = np.array([column_type == "Float" for column_type in column_types])
        values = np.where(is_float, values, values > 0)
    return values.astype(dtype)


def _draw_example_rows(
    shape: Sequence[int], dtype: np.dtype[Any], random: np.random.Generator, examples: Sequence[str]
) -> NDArray[Any]:
    """Draw at random, so that the check of row independence gets different single rows."""
    parse = float if dtype.kind == "f" else int
    values = np.array([parse(example or "nan") for example in examples]).astype(dtype)
    row_count = math.ceil(len(values) / math.prod(shape[1:]))
    rows = np.resize(values, (row_count, *shape[1:]))
    return rows[random.integers(0, row_count, shape[0])]


def synthetic_texts(
    shape: Sequence[int], max_bytes: int, random: np.random.Generator, examples: Sequence[str] = ()
) -> NDArray[Any]:
    """Return texts of at most `max_bytes` bytes: the examples in rotation, or else a few common words each."""
    if examples:
        return np.resize(np.array([text.encode() for text in examples], f"S{max_bytes}"), shape)
    count = int(np.prod(shape))
    texts = [
        b" ".join(random.choice(_WORDS, random.integers(1, _MAX_WORDS + 1)).tolist())[:max_bytes] for _ in range(count)
    ]
    return np.array(texts, f"S{max_bytes}").reshape(shape)
