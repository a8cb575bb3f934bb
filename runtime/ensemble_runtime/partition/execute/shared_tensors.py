"""The layout of tensors in shared host memory, and the plan of their transfers to and from a GPU."""

from __future__ import annotations

import logging
import mmap
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from io import FileIO
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.backends.base import Array
from ensemble_runtime.devices.cuda import CudaContext, CudaError, MemoryCopy, PinnedMemory
from ensemble_runtime.errors import ModelInvalidError, OutOfMemoryError
from ensemble_runtime.partition.execute.program import Program, Run, root_tensor
from ensemble_runtime.partition.execute.second_process import CACHE_LINE, TensorLocation, flag_view
from ensemble_runtime.partition.graph import Tensor

logger = logging.getLogger(__name__)


BindingArguments = tuple[str, int, Any, tuple[int, ...], int]
"""The arguments of an I/O binding: device type, device ID, element type, shape and address."""


class SharedMemory:
    """A memfd mapping that can be passed to another process."""

    def __init__(self, size: int, before: SharedMemory | None = None) -> None:
        """Create zeroed memory, or extend `before` with zeros."""
        self.size = max(size, CACHE_LINE)
        # The file is closed when the last mapping that shares it is released.
        self._file: FileIO = before._file if before else os.fdopen(os.memfd_create("partition"), "r+b", buffering=0)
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


GPU = 0
"""The index of the GPU. The other device uses host memory."""


@dataclass(frozen=True)
class RunTransfers:
    """The transfers around one GPU run."""

    on_host: frozenset[str]
    """Inputs that are read in host memory. All other inputs and all outputs are in device memory."""
    reads_host: bool
    """Whether an earlier GPU run produces one of those inputs, whose download must complete first."""
    queued_before: int
    """Number of the batch's uploads that are enqueued before the run."""
    required: int
    """Number of uploads that must be complete; 0 if earlier runs already waited for them."""
    queued_after: int
    """Number of uploads enqueued by the end of the run, including those prefetched for later runs."""
    download: tuple[ByteRange, ...]


@dataclass(frozen=True)
class TransferPlan:
    """The transfers of a program."""

    by_run: Mapping[int, RunTransfers]
    """Transfers by run index."""
    upload: tuple[ByteRange, ...]
    """Ranges to upload in each batch, in order."""
    initial_count: int
    """Number of uploads enqueued when a batch starts."""
    constants: tuple[ByteRange, ...]
    """Constant ranges, uploaded before the first batch."""
    places: tuple[ByteRange, ...]
    """Disjoint ranges that must each be contiguous in device memory."""


def plan_transfers(
    runs: Sequence[Run],
    span: Callable[[str], ByteRange],
    on_host: Mapping[int, Collection[str]],
    given: Iterable[str],
    taken: Iterable[str],
) -> TransferPlan:
    """Plan the transfers between host and GPU.

    Args:
        runs: The runs in topological order.
        on_host: By GPU run, the inputs that its session reads in host memory, such as shapes.
        given: Tensors that the host writes before each batch.
        taken: Tensors that the host reads after each batch.

    Raises:
        ModelInvalidError: A tensor cannot be aligned for the GPU.
    """
    own = [i for i, run in enumerate(runs) if run.device == GPU]
    others = [run for run in runs if run.device != GPU]
    reads = {i: [x for x in runs[i].inputs if x not in on_host[i]] for i in own}
    here = _group_by_buffer(span(x) for i in own for x in reads[i])
    host = [*taken, *(x for run in others for x in run.inputs), *(x for i in own for x in on_host[i])]
    host_reads = _group_by_buffer(map(span, host))
    # Inputs are uploaded whole, because one copy is faster than one per part.
    input_buffers = {span(x).buffer for x in given}
    whole = {
        name: _bounding_range(here[name])
        for name in input_buffers.intersection(here)
        if len(_allocations(here[name])) == 1
    }
    cpu_outputs = {span(y).buffer for run in others for y in run.outputs}
    present: dict[str, list[ByteRange]] = {}
    touched: list[ByteRange] = []
    downloaded: dict[str, list[ByteRange]] = {}
    constants: list[ByteRange] = []
    # (run before which the upload is ready, or None at batch start; first run that needs it; byte range)
    upload: list[tuple[int | None, int, ByteRange]] = []
    ready_before = _availability(runs, span)
    there: dict[int, tuple[bool, tuple[ByteRange, ...]]] = {}
    for i in own:
        for x in reads[i]:
            wanted = whole.get(span(x).buffer, span(x))
            for missing in _subtract(wanted, present.setdefault(wanted.buffer, [])):
                if wanted.buffer in input_buffers:
                    upload.append((None, i, missing))
                elif wanted.buffer in cpu_outputs:
                    upload.append((ready_before(missing), i, missing))
                else:
                    constants.append(missing)
                present[wanted.buffer].append(missing)
            touched.append(wanted)
        for made in map(span, runs[i].outputs):
            present.setdefault(made.buffer, []).append(made)
            touched.append(made)
        download = tuple(y for y in map(span, runs[i].outputs) if y.size and _overlaps(y, host_reads))
        there[i] = any(_overlaps(span(x), downloaded) for x in on_host[i]), download
        for made in download:
            downloaded.setdefault(made.buffer, []).append(made)
    order = sorted(upload, key=lambda copy: (-1 if copy[0] is None else copy[0], copy[1]))
    by_run, awaited = {}, 0
    for i in own:
        needed = max((count for count, copy in enumerate(order, 1) if copy[1] == i), default=0)
        by_run[i] = RunTransfers(
            on_host=frozenset(on_host[i]),
            reads_host=there[i][0],
            queued_before=sum(when is None or when < i or (when, first) == (i, i) for when, first, _ in order),
            required=needed if needed > awaited else 0,
            queued_after=sum(when is None or when <= i for when, _, _ in order),
            download=there[i][1],
        )
        awaited = max(awaited, needed)
    places = (place for spans in _group_by_buffer(touched).values() for place in _allocations(spans))
    begin = sum(when is None for when, _, _ in order)
    return TransferPlan(by_run, tuple(copy[2] for copy in order), begin, tuple(constants), tuple(places))


def _availability(runs: Sequence[Run], span: Callable[[str], ByteRange]) -> Callable[[ByteRange], int]:
    """Return a function that gives the first GPU run before which the other device is known to have written a range."""
    made = [(i, span(y)) for i, run in enumerate(runs) if run.device != GPU for y in run.outputs]
    flags, known = [], -1
    for i, run in enumerate(runs):
        if run.device == GPU:
            known = max(known, -1 if run.waits is None else run.waits)
            flags.append((known, i))

    def ready_before(wanted: ByteRange) -> int:
        last = max(i for i, x in made if _overlaps(x, {wanted.buffer: [wanted]}))
        return next(i for known, i in flags if known >= last)

    return ready_before


_KERNEL_ALIGNMENT = 16
"""Alignment in bytes that vectorized GPU loads may assume, as all of ONNX Runtime's allocations have it.

A misaligned access is a fatal CUDA error.
"""


def _allocations(spans: Sequence[ByteRange]) -> list[ByteRange]:
    """Return one allocation for a buffer's tensors, or one each if any would be misaligned.

    Raises:
        ModelInvalidError: Misaligned tensors overlap, so they cannot be separated.
    """
    hull = _bounding_range(spans)
    apart = sorted({span for span in spans if span.size}, key=lambda span: span.start)
    if all((span.start - hull.start) % _KERNEL_ALIGNMENT == 0 for span in apart):
        return [hull]
    if any(after.start < before.stop for before, after in pairwise(apart)):
        raise ModelInvalidError(f"a part of '{hull.buffer}' is not aligned for GPU kernels")
    return apart


def _group_by_buffer(spans: Iterable[ByteRange]) -> dict[str, list[ByteRange]]:
    found: dict[str, list[ByteRange]] = {}
    for span in spans:
        found.setdefault(span.buffer, []).append(span)
    return found


def _bounding_range(spans: Sequence[ByteRange]) -> ByteRange:
    """Return the smallest range that covers some ranges of one buffer."""
    return ByteRange(spans[0].buffer, min(s.start for s in spans), max(s.stop for s in spans))


def _overlaps(span: ByteRange, others: Mapping[str, Sequence[ByteRange]]) -> bool:
    return any(s.start < span.stop and span.start < s.stop for s in others.get(span.buffer, ()))


def _subtract(span: ByteRange, others: Iterable[ByteRange]) -> list[ByteRange]:
    """Return the parts of a range that other ranges of the same buffer do not cover."""
    found, start = [], span.start
    for other in sorted(others, key=lambda s: s.start):
        if other.start > start:
            found.append(ByteRange(span.buffer, start, min(other.start, span.stop)))
        start = max(start, other.stop)
    found.append(ByteRange(span.buffer, start, span.stop))
    return [s for s in found if s.size > 0]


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
