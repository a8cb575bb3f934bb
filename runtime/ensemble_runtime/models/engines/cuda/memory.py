"""Row buffers in GPU memory and in pinned host memory."""

from __future__ import annotations

import logging
import mmap
from collections.abc import Sequence
from functools import cached_property
from math import prod
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.errors import OutOfMemoryError
from ensemble_runtime.models.backends.base import Array, Rows
from ensemble_runtime.models.devices.cuda import CudaContext, CudaError, DeviceBuffer, MemoryCopy, PinnedMemory, Stream

logger = logging.getLogger(__name__)

RequestIds = NDArray[np.integer[Any]]
"""The request ID of each row of a batch. IDs are unique among the requests in flight."""
_NO_REQUEST = -1


class DeviceRows:
    """A device buffer with the dtype and row shape of a host array."""

    def __init__(self, cuda: CudaContext, like: Array, rows: int) -> None:
        """Allocate `rows` rows.

        Raises:
            OutOfMemoryError: The device has too little free memory.
        """
        self.dtype = like.dtype
        self.shape = (rows, *like.shape[1:])
        self.row_bytes = like.nbytes // len(like)
        self._block = DeviceBuffer(cuda, rows * self.row_bytes)

    def at(self, row: int) -> int:
        """Return the device address of a row."""
        return self._block.address + row * self.row_bytes


class PinnedRows:
    """A pinned host buffer, which the device copies without a staging buffer."""

    def __init__(self, cuda: CudaContext, like: Array, rows: int) -> None:
        """Allocate `rows` rows. If they cannot be pinned, copies block the calling thread."""
        shape = (rows, *like.shape[1:])
        size = prod(shape)
        memory = mmap.mmap(-1, max(1, size * like.itemsize))  # page-aligned
        self.rows: Array = np.frombuffer(memory, like.dtype, size).reshape(shape)
        self._pinned = pin_arrays(cuda, [self.rows])


def pin_arrays(cuda: CudaContext, arrays: Sequence[Array]) -> list[PinnedMemory]:
    """Pin the pages of arrays while the returned objects live. Overlaps are merged: no page can be pinned twice.

    Arrays on the heap stay pageable. They share their first and last page with other objects, and the driver rejects
    any copy of an object that is pinned only in part.
    """
    spans: list[tuple[int, int]] = []
    pinnable = [array for array in arrays if array.size and _is_mapped(array)]
    for begin, end in sorted(map(_page_range, pinnable)):
        if spans and begin < spans[-1][1]:
            begin, end = spans[-1][0], max(end, spans.pop()[1])
        spans.append((begin, end))
    try:
        return [PinnedMemory(cuda, begin, end - begin) for begin, end in spans]
    except (CudaError, OutOfMemoryError) as error:
        logger.warning("cannot pin shared memory, so inputs are copied to the GPU through a staging buffer: %s", error)
        return []


def _is_mapped(array: Array) -> bool:
    owner: object = array
    while isinstance(owner, np.ndarray | memoryview):
        owner = owner.base if isinstance(owner, np.ndarray) else owner.obj
    return isinstance(owner, mmap.mmap)


def _page_range(array: Array) -> tuple[int, int]:
    begin, size = array.ctypes.data, mmap.PAGESIZE
    return begin // size * size, -(-(begin + array.nbytes) // size) * size


class DeviceInputs:
    """A device mirror of the host's input tables, so that each row is uploaded once for all members.

    A row keeps its index, on the host and on the device, until all members have completed it.
    """

    def __init__(self, cuda: CudaContext, tables: Sequence[Array], *, is_mirrored: bool = True) -> None:
        """Prepare to upload from the tables. Without a mirror, each member uploads its own rows."""
        self.is_mirrored = is_mirrored
        self.cuda = cuda
        self.tables = tables
        self.stream = Stream(cuda)
        self._requests = np.full(len(tables[0]), _NO_REQUEST, np.int64)
        """The ID of the request whose data each device row holds."""
        self._pinned: list[PinnedMemory] = []

    def allocate(self) -> None:
        """Allocate the mirrors now, so that no batch fails for lack of memory."""
        _ = self.mirrors

    @cached_property
    def mirrors(self) -> list[DeviceRows]:
        """The device copy of each table. It is allocated on first use, because not every member can use it.

        Raises:
            OutOfMemoryError: The device has too little free memory.
        """
        mirrors = [DeviceRows(self.cuda, table, len(table)) for table in self.tables if self.is_mirrored]
        self._pinned = pin_arrays(self.cuda, self.tables)
        return mirrors

    def upload_ranges(
        self, ranges: Sequence[tuple[int, int]], selected: Sequence[int], buffers: Sequence[DeviceRows]
    ) -> None:
        """Enqueue the upload of runs of rows to the start of a buffer for each of the selected tables."""
        for index, buffer in zip(selected, buffers, strict=True):
            table = self.tables[index]
            filled, size = 0, buffer.row_bytes
            for first, count in ranges:
                self.stream.upload(MemoryCopy(buffer.at(filled), table.ctypes.data + first * size, count * size))
                filled += count

    def upload_missing(self, rows: Rows, requests: RequestIds) -> None:
        """Enqueue the upload of the rows that are neither in the mirror nor in flight."""
        indices = np.arange(rows.start, rows.stop) if isinstance(rows, slice) else np.asarray(rows)
        missing = self._requests[indices] != requests
        if not missing.any():
            return
        for first, count in contiguous_ranges(indices[missing]):
            for table, mirror in zip(self.tables, self.mirrors, strict=True):
                host_address = table.ctypes.data + first * mirror.row_bytes
                self.stream.upload(MemoryCopy(mirror.at(first), host_address, count * mirror.row_bytes))
        self._requests[indices[missing]] = requests[missing]


def contiguous_ranges(rows: Rows) -> list[tuple[int, int]]:
    """Return the runs of adjacent rows, each as its first index and its length."""
    if isinstance(rows, slice):
        return [(rows.start, rows.stop - rows.start)]
    indices = np.asarray(rows, np.intp)
    begins = np.flatnonzero(np.diff(indices, prepend=indices[0] - 2) != 1)
    counts = np.diff(begins, append=len(indices))
    return list(zip(indices[begins].tolist(), counts.tolist(), strict=True))
