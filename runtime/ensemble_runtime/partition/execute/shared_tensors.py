"""Where each tensor lies in host memory that both processes share, and when it is copied between that and a GPU's."""

from __future__ import annotations

import logging
import math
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

from ensemble_runtime.devices.cuda import CudaContext, CudaError, MemoryCopy, PinnedMemory
from ensemble_runtime.errors import ModelInvalidError, OutOfMemoryError
from ensemble_runtime.partition.execute.program import Program, Run, root_tensor
from ensemble_runtime.partition.execute.second_process import CACHE_LINE, TensorLocation, flag_view
from ensemble_runtime.partition.graph.shapes import TensorInfo

logger = logging.getLogger(__name__)

Array = NDArray[Any]

BindingArguments = tuple[str, int, Any, tuple[int, ...], int]
"""What an I/O binding wants to know: kind of device, its number, element type, shape, address."""


class SharedMemory:
    """Memory that another process can be given."""

    def __init__(self, size: int, before: SharedMemory | None = None) -> None:
        """Zeros; or another piece of memory, with zeros behind it."""
        self.size = max(size, CACHE_LINE)
        # Closed with the last object that has it.
        self._file: FileIO = before._file if before else os.fdopen(os.memfd_create("partition"), "r+b", buffering=0)
        self._file.truncate(self.size)
        self.map = mmap.mmap(self.descriptor, self.size)

    @property
    def descriptor(self) -> int:
        """What the other process maps."""
        return self._file.fileno()


@dataclass(frozen=True)
class ByteRange:
    """Some bytes of a buffer."""

    buffer: str
    start: int
    stop: int

    @property
    def size(self) -> int:
        """How many."""
        return self.stop - self.start


class SharedMemoryPool:
    """What the memories of one program at several shapes have in common, for only one of them is computed at a time."""

    def __init__(self) -> None:
        """Empty."""
        self._last: SharedMemory | None = None
        self._common = 0

    def room(self, common: int, own: int) -> SharedMemory:
        """Memory that begins with so many bytes for any shape, and ends with so many for one.

        The first shape is best the largest: a larger one cannot use what is there.
        """
        if self._last is None or common > self._common:
            self._last, self._common = SharedMemory(common + own), common
        else:
            self._last = SharedMemory(self._last.size + own, self._last)
        return self._last


class HostMemory:
    """The buffers of a program's tensors, and a flag for each of its runs.

    A buffer that only a GPU touches has its place here as well, but no page: the kernel gives one where something is
    written.
    """

    def __init__(
        self,
        found: Mapping[str, TensorInfo],
        program: Program,
        own: Mapping[str, Array],
        pool: SharedMemoryPool | None = None,
    ) -> None:
        """Allocate.

        Args:
            found: Datatype and shape of each tensor.
            program: Says which tensors are parts of others.
            own: Tensors whose elements are known.
            pool: Of the same program at other shapes, of which none is computed meanwhile.
        """
        self._found = found
        self._program = program
        roots = [name for name in found if root_tensor(program.views, name) == name]
        sizes = {name: -(-self._bytes(name) // CACHE_LINE) * CACHE_LINE for name in roots}
        fixed = [name for name in roots if name in own]
        self._at: dict[str, int] = {}
        self.flag_bytes = size = CACHE_LINE * len(program.runs)
        for name in roots:
            if name not in own:
                self._at[name] = size
                size += sizes[name]
        self.shared = (pool or SharedMemoryPool()).room(size, sum(sizes[name] for name in fixed))
        end = self.shared.size
        for name in reversed(fixed):
            self._at[name] = end = end - sizes[name]
        self._buffer = np.frombuffer(self.shared.map, np.uint8)
        for name, array in own.items():
            if name in self._at:
                self.array(name)[...] = array

    @cached_property
    def flags(self) -> memoryview:
        """By run."""
        return flag_view(self.shared.map, self.flag_bytes)

    def array(self, name: str) -> Array:
        """A tensor, as a view of its buffer."""
        at = self._found[name]
        return self.bytes(self.span(name)).view(at.datatype).reshape(at.shape)

    def bytes(self, span: ByteRange) -> NDArray[np.uint8]:
        """Some bytes, as a view of their buffer."""
        base = self._at[span.buffer]
        return self._buffer[base + span.start : base + span.stop]

    def span(self, name: str) -> ByteRange:
        """Which bytes a tensor is."""
        start = self._offset(name)
        return ByteRange(root_tensor(self._program.views, name), start, start + self._bytes(name))

    def bind(self, name: str, address: int | None = None) -> BindingArguments:
        """A tensor for an I/O binding: here, or at an address of a GPU's memory."""
        at = self._found[name]
        if address is not None:
            return "cuda", 0, np.dtype(at.datatype), at.shape, address
        return "cpu", 0, np.dtype(at.datatype), at.shape, self.address(self.span(name))

    def address(self, span: ByteRange) -> int:
        """Where some bytes begin."""
        return int(self._buffer.ctypes.data) + self._at[span.buffer] + span.start

    def at(self, name: str, called: str) -> TensorLocation:
        """A tensor for another process, whose session has a name of its own for it."""
        at, base = self._found[name], root_tensor(self._program.views, name)
        return TensorLocation(called, at.datatype, at.shape, self._at[base] + self._offset(name))

    def _offset(self, name: str) -> int:
        views, offset = self._program.views, 0
        while name in views:
            offset += sum(self._bytes(before) for before in views[name].before)
            name = views[name].of
        return offset

    def _bytes(self, name: str) -> int:
        at = self._found[name]
        return math.prod(at.shape) * np.dtype(at.datatype).itemsize


GPU = 0
"""The device whose runs are looked at; the other one's memory is the host's."""


@dataclass(frozen=True)
class RunTransfers:
    """A run on the GPU."""

    on_host: frozenset[str]
    """The inputs that are read in the host's memory; all others, and all outputs, are in the GPU's."""
    reads_host: bool
    """Whether a run on the GPU makes one of these, which has to have come down before."""
    before: int
    """How many of all copies to the GPU are queued before it."""
    needs: int
    """How many of them must have arrived; 0: no more than for the runs before it."""
    behind: int
    """How many are queued right behind it: what came with it, and is for later runs."""
    download: tuple[ByteRange, ...]
    """To be copied to the host afterwards."""


@dataclass(frozen=True)
class TransferPlan:
    """The transfers of a program."""

    visits: Mapping[int, RunTransfers]
    """By run."""
    upload: tuple[ByteRange, ...]
    """To be copied to the GPU in each batch, in this order."""
    begin: int
    """How many of these when a batch begins."""
    once: tuple[ByteRange, ...]
    """What never changes, to be copied to the GPU before the first batch."""
    places: tuple[ByteRange, ...]
    """What has to lie together in the GPU's memory; no byte is in two of them."""


def plan_transfers(
    runs: Sequence[Run],
    span: Callable[[str], ByteRange],
    on_host: Mapping[int, Collection[str]],
    given: Iterable[str],
    taken: Iterable[str],
) -> TransferPlan:
    """Plan the transfers between host and GPU.

    Args:
        runs: In the order in which one device alone could compute them.
        span: Where a tensor is.
        on_host: By run on the GPU, the inputs that its session reads in the host's memory all the same, such as shapes.
        given: Tensors that the host writes before each batch.
        taken: Tensors that the host reads after each batch.

    Raises:
        ModelInvalidError: Tensors lie so that they cannot be on a GPU.
    """
    own = [i for i, run in enumerate(runs) if run.device == GPU]
    others = [run for run in runs if run.device != GPU]
    reads = {i: [x for x in runs[i].inputs if x not in on_host[i]] for i in own}
    here = _group_by_buffer(span(x) for i in own for x in reads[i])
    host = [*taken, *(x for run in others for x in run.inputs), *(x for i in own for x in on_host[i])]
    elsewhere = _group_by_buffer(map(span, host))
    # What a batch begins with goes up as a whole: one copy is quicker than one for each of its parts.
    begins = {span(x).buffer for x in given}
    whole = {
        name: _bounding_range(here[name]) for name in begins.intersection(here) if len(_allocations(here[name])) == 1
    }
    made_elsewhere = {span(y).buffer for run in others for y in run.outputs}
    present: dict[str, list[ByteRange]] = {}
    touched: list[ByteRange] = []
    left: dict[str, list[ByteRange]] = {}
    once: list[ByteRange] = []
    # By when they can go up (None: when a batch begins, or before a run), the run that needs them first, and what.
    upload: list[tuple[int | None, int, ByteRange]] = []
    came = _availability(runs, span)
    there: dict[int, tuple[bool, tuple[ByteRange, ...]]] = {}
    for i in own:
        for x in reads[i]:
            wanted = whole.get(span(x).buffer, span(x))
            for lacking in _subtract(wanted, present.setdefault(wanted.buffer, [])):
                if wanted.buffer in begins:
                    upload.append((None, i, lacking))
                elif wanted.buffer in made_elsewhere:
                    upload.append((came(lacking), i, lacking))
                else:
                    once.append(lacking)
                present[wanted.buffer].append(lacking)
            touched.append(wanted)
        for made in map(span, runs[i].outputs):
            present.setdefault(made.buffer, []).append(made)
            touched.append(made)
        download = tuple(y for y in map(span, runs[i].outputs) if y.size and _overlaps(y, elsewhere))
        there[i] = any(_overlaps(span(x), left) for x in on_host[i]), download
        for made in download:
            left.setdefault(made.buffer, []).append(made)
    order = sorted(upload, key=lambda copy: (-1 if copy[0] is None else copy[0], copy[1]))
    visits, awaited = {}, 0
    for i in own:
        needed = max((count for count, copy in enumerate(order, 1) if copy[1] == i), default=0)
        visits[i] = RunTransfers(
            on_host=frozenset(on_host[i]),
            reads_host=there[i][0],
            before=sum(when is None or when < i or (when, first) == (i, i) for when, first, _ in order),
            needs=needed if needed > awaited else 0,
            behind=sum(when is None or when <= i for when, _, _ in order),
            download=there[i][1],
        )
        awaited = max(awaited, needed)
    places = (place for spans in _group_by_buffer(touched).values() for place in _allocations(spans))
    begin = sum(when is None for when, _, _ in order)
    return TransferPlan(visits, tuple(copy[2] for copy in order), begin, tuple(once), tuple(places))


def _availability(runs: Sequence[Run], span: Callable[[str], ByteRange]) -> Callable[[ByteRange], int]:
    """Tells before which run on the GPU it is known that the other device has made something."""
    made = [(i, span(y)) for i, run in enumerate(runs) if run.device != GPU for y in run.outputs]
    flags, known = [], -1
    for i, run in enumerate(runs):
        if run.device == GPU:
            known = max(known, -1 if run.waits is None else run.waits)
            flags.append((known, i))

    def came(wanted: ByteRange) -> int:
        last = max(i for i, x in made if _overlaps(x, {wanted.buffer: [wanted]}))
        return next(i for known, i in flags if known >= last)

    return came


_KERNEL_ALIGNMENT = 16
"""Bytes that a thread of a GPU loads at once. Kernels may rely on tensors that begin at a multiple, as all do that ONNX
Runtime allocates; one that begins elsewhere ends the process's use of the GPU."""


def _allocations(spans: Sequence[ByteRange]) -> list[ByteRange]:
    """Some tensors of a buffer as one place, or a place for each where one would not begin as kernels want it.

    Raises:
        ModelInvalidError: Some lie within others, and not as kernels want it.
    """
    hull = _bounding_range(spans)
    apart = sorted({span for span in spans if span.size}, key=lambda span: span.start)
    if all((span.start - hull.start) % _KERNEL_ALIGNMENT == 0 for span in apart):
        return [hull]
    if any(after.start < before.stop for before, after in pairwise(apart)):
        raise ModelInvalidError(f"a part of '{hull.buffer}' begins where no kernel of a GPU can be sure to read it")
    return apart


def _group_by_buffer(spans: Iterable[ByteRange]) -> dict[str, list[ByteRange]]:
    found: dict[str, list[ByteRange]] = {}
    for span in spans:
        found.setdefault(span.buffer, []).append(span)
    return found


def _bounding_range(spans: Sequence[ByteRange]) -> ByteRange:
    """The bytes of one buffer from the first of some spans to the last."""
    return ByteRange(spans[0].buffer, min(s.start for s in spans), max(s.stop for s in spans))


def _overlaps(span: ByteRange, others: Mapping[str, Sequence[ByteRange]]) -> bool:
    return any(s.start < span.stop and span.start < s.stop for s in others.get(span.buffer, ()))


def _subtract(span: ByteRange, others: Iterable[ByteRange]) -> list[ByteRange]:
    """What of a span is in none of some others of the same buffer."""
    found, start = [], span.start
    for other in sorted(others, key=lambda s: s.start):
        if other.start > start:
            found.append(ByteRange(span.buffer, start, min(other.start, span.stop)))
        start = max(start, other.stop)
    found.append(ByteRange(span.buffer, start, span.stop))
    return [s for s in found if s.size > 0]


def pin_pages(cuda: CudaContext, copies: Iterable[MemoryCopy]) -> list[PinnedMemory]:
    """The host's pages that something crosses from or to, pinned; fewer or none where the driver refuses.

    All copies of a piece of memory are to be among these: CUDA refuses one of which a part only is pinned.
    """
    found: list[PinnedMemory] = []
    try:
        found.extend(PinnedMemory(cuda, start, stop - start) for start, stop in _page_ranges(copies))
    except (CudaError, OutOfMemoryError) as error:
        logger.warning("tensors cross to the GPU and back by way of a buffer, since memory cannot be pinned: %s", error)
    return found


def _page_ranges(copies: Iterable[MemoryCopy]) -> Iterator[tuple[int, int]]:
    """Begin and end of whole pages, none of them twice."""
    page, begin, end = mmap.PAGESIZE, 0, 0
    for first, last in sorted((c.here // page * page, -(-(c.here + c.size) // page) * page) for c in copies):
        if first > end:
            if end:
                yield begin, end
            begin = first
        end = max(end, last)
    if end:
        yield begin, end
