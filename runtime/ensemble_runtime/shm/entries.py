"""Queue entries and reports: four 32-bit words each, whose columns `codes` names, and the rows that they stand for."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from struct import Struct
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.backends.base import Array
from ensemble_runtime.engines.batch_adapter import Rows
from ensemble_runtime.shm.codes import FIRST_ROW, ROW_COUNT, SLOT

Entries = NDArray[np.uint32]
"""(k, 4)."""
ENTRY = Struct("<IIII")
ENTRY_BYTES = ENTRY.size
WORDS = 4


def pack_entries(requests: Iterable[tuple[int, int, int]], size: int) -> bytes:
    """Entries of at most `size` rows each for requests, given as (slot, first row, rows)."""
    return b"".join(
        ENTRY.pack(slot, first, min(size, base + rows - first), 0)
        for slot, base, rows in requests
        for first in range(base, base + rows, size)
    )


def group_by_input_shape(input_shapes: NDArray[np.int32], entries: Entries, *, fixed: bool) -> Iterator[Entries]:
    """Entries grouped by the shapes of their inputs, since only equal shapes fit into one batch.

    Args:
        input_shapes: As in the request table.
        entries: Of any requests.
        fixed: Whether no shape is variable.
    """
    if fixed:
        if len(entries):
            yield entries
        return
    groups: dict[bytes, list[int]] = {}
    for i, slot in enumerate(entries[:, SLOT].tolist()):
        groups.setdefault(input_shapes[slot].tobytes(), []).append(i)
    for places in groups.values():
        yield entries[places]


def entry_rows(batch: Entries) -> slice | NDArray[np.integer[Any]]:
    """The arena's rows that entries stand for, in their order: a slice where they are consecutive."""
    first, counts = batch[:, FIRST_ROW], batch[:, ROW_COUNT]
    if len(batch) == 1:
        begin = int(first[0])
        return slice(begin, begin + int(counts[0]))
    ends = first + counts
    if (ends[:-1] == first[1:]).all():
        return slice(int(first[0]), int(ends[-1]))
    if counts.max() == 1:
        return first.astype(np.intp)
    offsets = np.repeat(ends.astype(np.intp) - counts.cumsum(dtype=np.intp), counts)
    rows: NDArray[np.intp] = np.arange(len(offsets), dtype=np.intp) + offsets
    return rows


def entry_rows_from_words(words: list[int]) -> Rows:
    """The same for the words of entries, in ascending order; numpy is used only where long entries are scattered."""
    spans = sorted(zip(words[FIRST_ROW::WORDS], words[ROW_COUNT::WORDS], strict=True))
    begin = end = spans[0][0]
    for first, count in spans:
        if first != end:
            break
        end += count
    else:
        return slice(begin, end)
    if sum(words[ROW_COUNT::WORDS]) == len(spans):
        return [first for first, _ in spans]
    return entry_rows(np.array([(0, first, count, 0) for first, count in spans], np.uint32))


def view_packed_rows(
    area: memoryview, stride: int, dtype: str, shape: tuple[int, ...], base: int, first: int, count: int
) -> Array:
    """Rows `first` to `first + count` of a request at row `base` whose rows of this shape are packed, as a view."""
    elements = int(np.prod(shape))
    size = elements * np.dtype(dtype).itemsize
    offset = base * stride + (first - base) * size
    rows: Array = np.frombuffer(area, dtype, count * elements, offset).reshape(count, *shape)
    return rows
