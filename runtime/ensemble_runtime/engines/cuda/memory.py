"""Rows in the memory of a GPU, and memory of the host that a GPU reads and writes by itself."""

from __future__ import annotations

import logging
import mmap
from collections.abc import Sequence
from math import prod

import numpy as np

from ensemble_runtime.backends.base import Array
from ensemble_runtime.devices.cuda import CudaContext, CudaError, DeviceBuffer, MemoryCopy, PinnedMemory, Stream
from ensemble_runtime.engines.batch_adapter import Rows
from ensemble_runtime.engines.cuda.executor import RequestIds
from ensemble_runtime.errors import OutOfMemoryError

logger = logging.getLogger(__name__)

_NO_REQUEST = -1


class DeviceRows:
    """Rows on the device, of the kind of an array's on the host."""

    def __init__(self, cuda: CudaContext, like: Array, rows: int) -> None:
        """Allocate so many.

        Raises:
            OutOfMemoryError: there is no room.
        """
        self.dtype = like.dtype
        self.shape = (rows, *like.shape[1:])
        self.row_bytes = like.nbytes // len(like)
        self._block = DeviceBuffer(cuda, rows * self.row_bytes)

    def at(self, row: int) -> int:
        """The address of a row."""
        return self._block.address + row * self.row_bytes


class PinnedRows:
    """Pinned rows on the host, which are copied without a staging buffer."""

    def __init__(self, cuda: CudaContext, like: Array, rows: int) -> None:
        """Allocate so many; where they cannot be pinned, copies block the calling thread."""
        shape = (rows, *like.shape[1:])
        size = prod(shape)
        memory = mmap.mmap(-1, max(1, size * like.itemsize))  # whole pages
        self.rows: Array = np.frombuffer(memory, like.dtype, size).reshape(shape)
        self._pinned = pin_arrays(cuda, [self.rows])


def pin_arrays(cuda: CudaContext, arrays: Sequence[Array]) -> list[PinnedMemory]:
    """Pin the pages of arrays, until the objects are gone; no page can be pinned twice."""
    spans: list[tuple[int, int]] = []
    for begin, end in sorted(_page_range(array) for array in arrays if array.size):
        if spans and begin < spans[-1][1]:
            begin, end = spans[-1][0], max(end, spans.pop()[1])
        spans.append((begin, end))
    try:
        return [PinnedMemory(cuda, begin, end - begin) for begin, end in spans]
    except (CudaError, OutOfMemoryError) as error:
        logger.warning("rows cross to the GPU by way of a buffer, since memory cannot be pinned: %s", error)
        return []


def _page_range(array: Array) -> tuple[int, int]:
    begin, size = array.ctypes.data, mmap.PAGESIZE
    return begin // size * size, -(-(begin + array.nbytes) // size) * size


class DeviceInputs:
    """Tables of the host on the device, where rows have the same places: each crosses once for all members.

    A row stays in its place on the host until all members have reported it, and so it does on the device.
    """

    def __init__(self, cuda: CudaContext, tables: Sequence[Array]) -> None:
        """For all inputs of the members.

        Raises:
            OutOfMemoryError: the device has no room for them.
        """
        self.cuda = cuda
        self.tables = tables
        self.there = [DeviceRows(cuda, table, len(table)) for table in tables]
        self.stream = Stream(cuda)
        self._requests = np.full(len(tables[0]), _NO_REQUEST, np.int64)
        """The request whose row is on the device."""
        self._pinned = pin_arrays(cuda, tables)

    def bring(self, rows: Rows, requests: RequestIds) -> None:
        """Have the stream copy those that are not there, nor on their way."""
        wanted = np.arange(rows.start, rows.stop) if isinstance(rows, slice) else np.asarray(rows)
        missing = self._requests[wanted] != requests
        if not missing.any():
            return
        for first, count in contiguous_ranges(wanted[missing]):
            for table, there in zip(self.tables, self.there, strict=True):
                here = table.ctypes.data + first * there.row_bytes
                self.stream.upload(MemoryCopy(there.at(first), here, count * there.row_bytes))
        self._requests[wanted[missing]] = requests[missing]


def contiguous_ranges(rows: Rows) -> list[tuple[int, int]]:
    """Adjacent rows together: the first of them, and how many."""
    if isinstance(rows, slice):
        return [(rows.start, rows.stop - rows.start)]
    places = np.asarray(rows, np.intp)
    begins = np.flatnonzero(np.diff(places, prepend=places[0] - 2) != 1)
    counts = np.diff(begins, append=len(places))
    return list(zip(places[begins].tolist(), counts.tolist(), strict=True))
