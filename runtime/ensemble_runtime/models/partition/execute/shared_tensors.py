"""The layout of tensors in shared host memory."""

from __future__ import annotations

import logging
import mmap
import os
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from io import FileIO
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.errors import OutOfMemoryError
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.devices.cuda import CudaContext, CudaError, MemoryCopy, PinnedMemory
from ensemble_runtime.models.partition.execute.program import Program, root_tensor
from ensemble_runtime.models.partition.execute.second_process import CACHE_LINE, TensorLocation, flag_view
from ensemble_runtime.models.partition.graph import Tensor
from ensemble_runtime.util.memory_files import create_memory_file

logger = logging.getLogger(__name__)


BindingArguments = tuple[str, int, Any, tuple[int, ...], int]
"""The arguments of an I/O binding: device type, device ID, element type, shape and address."""


class SharedMemory:
    """A memfd mapping that can be passed to another process."""

    def __init__(self, size: int, before: SharedMemory | None = None) -> None:
        """Create zeroed memory, or extend `before` with zeros."""
        self.size = max(size, CACHE_LINE)
        # The file is closed when the last mapping that shares it is released.
        self._file: FileIO = before._file if before else os.fdopen(create_memory_file("partition"), "r+b", buffering=0)
        self._file.truncate(self.size)
        self.map = mmap.mmap(self.descriptor, self.size)

    @property
    def descriptor(self) -> int:
        """The file descriptor for the other process to map."""
        return self._file.fileno()


@dataclass(frozen=True)
class ByteRange:
    """A byte range of a buffer."""

    buffer: str
    start: int
    stop: int

    @property
    def size(self) -> int:
        return self.stop - self.start


class SharedMemoryPool:
    """Memory that a program's input shapes share, which is safe because only one batch executes at a time."""

    def __init__(self) -> None:
        self._last: SharedMemory | None = None
        self._common = 0

    def allocate(self, common: int, own: int) -> SharedMemory:
        """Return memory that starts with `common` bytes shared by all shapes and ends with `own` private bytes.

        Request the largest shape first, because a larger one cannot reuse existing memory.
        """
        if self._last is None or common > self._common:
            self._last, self._common = SharedMemory(common + own), common
        else:
            self._last = SharedMemory(self._last.size + own, self._last)
        return self._last


class HostMemory:
    """The host buffers of a program's tensors, and a flag for each run.

    Buffers that only the GPU uses take address space but no pages, since they are never written.
    """

    def __init__(
        self,
        found: Mapping[str, Tensor],
        program: Program,
        own: Mapping[str, Array],
        pool: SharedMemoryPool | None = None,
    ) -> None:
        """Allocate the buffers.

        Args:
            found: Datatype and shape of each tensor.
            program: The program, which defines the views.
            own: The values of constant tensors.
            pool: Memory shared with the program's other shapes.
        """
        self._found = found
        self._program = program
        roots = [name for name in found if root_tensor(program.views, name) == name]
        sizes = {name: -(-found[name].bytes // CACHE_LINE) * CACHE_LINE for name in roots}
        fixed = [name for name in roots if name in own]
        self._at: dict[str, int] = {}
        self.flag_bytes = size = CACHE_LINE * len(program.runs)
        for name in roots:
            if name not in own:
                self._at[name] = size
                size += sizes[name]
        self.shared = (pool or SharedMemoryPool()).allocate(size, sum(sizes[name] for name in fixed))
        end = self.shared.size
        for name in reversed(fixed):
            self._at[name] = end = end - sizes[name]
        self._buffer = np.frombuffer(self.shared.map, np.uint8)
        for name, array in own.items():
            if name in self._at:
                self.array(name)[...] = array

    @cached_property
    def flags(self) -> memoryview:
        """The flags, indexed by run."""
        return flag_view(self.shared.map, self.flag_bytes)

    def array(self, name: str) -> Array:
        """Return a tensor as a view of its buffer."""
        at = self._found[name]
        return self.bytes(self.span(name)).view(at.datatype).reshape(at.shape)

    def bytes(self, span: ByteRange) -> NDArray[np.uint8]:
        """Return a byte range as a view of its buffer."""
        base = self._at[span.buffer]
        return self._buffer[base + span.start : base + span.stop]

    def span(self, name: str) -> ByteRange:
        start = self._offset(name)
        return ByteRange(root_tensor(self._program.views, name), start, start + self._found[name].bytes)

    def bind(self, name: str, address: int | None = None) -> BindingArguments:
        """Return a tensor's I/O binding arguments, for host memory or for a GPU `address`."""
        at = self._found[name]
        if address is not None:
            return "cuda", 0, np.dtype(at.datatype), at.shape, address
        return "cpu", 0, np.dtype(at.datatype), at.shape, self.address(self.span(name))

    def address(self, span: ByteRange) -> int:
        return int(self._buffer.ctypes.data) + self._at[span.buffer] + span.start

    def at(self, name: str, called: str) -> TensorLocation:
        """Return a tensor's location for the second process, whose session names it `called`."""
        at, base = self._found[name], root_tensor(self._program.views, name)
        return TensorLocation(called, at.datatype, at.shape, self._at[base] + self._offset(name))

    def _offset(self, name: str) -> int:
        views, offset = self._program.views, 0
        while name in views:
            offset += sum(self._found[before].bytes for before in views[name].before)
            name = views[name].of
        return offset


def pin_pages(cuda: CudaContext, copies: Iterable[MemoryCopy]) -> list[PinnedMemory]:
    """Pin the host pages of some copies. If the driver fails, log it and leave the rest unpinned.

    Pass all copies of a mapping at once, because CUDA rejects a copy whose range is only partly pinned.
    """
    found: list[PinnedMemory] = []
    try:
        found.extend(PinnedMemory(cuda, start, stop - start) for start, stop in _page_ranges(copies))
    except (CudaError, OutOfMemoryError) as error:
        logger.warning("cannot pin shared memory, so tensors are copied through a staging buffer: %s", error)
    return found


def _page_ranges(copies: Iterable[MemoryCopy]) -> Iterator[tuple[int, int]]:
    """Yield the disjoint page-aligned (start, end) ranges that cover the copies."""
    page, begin, end = mmap.PAGESIZE, 0, 0
    for first, last in sorted(
        (c.host_address // page * page, -(-(c.host_address + c.size) // page) * page) for c in copies
    ):
        if first > end:
            if end:
                yield begin, end
            begin = first
        end = max(end, last)
    if end:
        yield begin, end
