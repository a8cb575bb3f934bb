"""Runs on a GPU: its own memory, ONNX Runtime bound to it, and transfers, all queued ahead of time.

Three streams compute, upload and download. A run is queued behind the copies that it needs, a copy behind the run that
it is of; so both proceed while other runs compute. The process waits for the cores only where a run needs their
tensors. A tensor for the cores is ready when its copy has arrived: the process polls for that, and then sets the
tensor's flag.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

from ensemble_runtime.backends.checks import classify_error, summarize_error
from ensemble_runtime.devices.cuda import CudaContext, CudaError, DeviceBuffer, Event, MemoryCopy, Stream
from ensemble_runtime.errors import DeviceUnavailableError, ModelInvalidError
from ensemble_runtime.partition.execute.program import Run
from ensemble_runtime.partition.execute.second_process import FlagChannel
from ensemble_runtime.partition.execute.sessions import AsyncRuns, make_run_callable
from ensemble_runtime.partition.execute.shared_tensors import (
    GPU,
    BindingArguments,
    ByteRange,
    HostMemory,
    RunTransfers,
    TransferPlan,
    pin_pages,
    plan_transfers,
)

logger = logging.getLogger(__name__)

Sessions = Sequence[tuple[Any, Mapping[str, str]]]
"""Of each run its session, and what that calls the graph's tensors."""


class GpuResources:
    """A GPU's streams, and its memory for a program at several shapes, of which only one is computed at a time."""

    def __init__(self) -> None:
        """Use the first GPU that this process sees.

        Raises:
            DeviceUnavailableError: there is none.
            OutOfMemoryError: there is no room for a context.
        """
        self.cuda = CudaContext()
        self.computing, self.upload, self.download = (Stream(self.cuda) for _ in range(3))
        self.async_runs = AsyncRuns(self.cuda, self.computing)
        self._room: DeviceBuffer | None = None
        self._batches = 0

    def room(self, size: int) -> DeviceBuffer:
        """So many bytes, undefined, for any shape; the first is best the largest."""
        if self._room is None or size > self._room.size:
            self._room = DeviceBuffer(self.cuda, size)
        return self._room

    def synchronize(self) -> None:
        """Wait until all of a batch is done that was queued."""
        for stream in (self.upload, self.computing, self.download):
            stream.synchronize()
        self._batches += 1
        if self._batches % _FLUSH_INTERVAL == 0:
            self.async_runs.settle()


_FLUSH_INTERVAL = 256
"""After so many batches the memory that they leave in ONNX Runtime, some 256 bytes a recurrent run, is freed, at the
cost of a run of each session: seldom enough not to affect the 99th percentile."""


class UploadQueue:
    """The copies to the GPU in a batch, in order."""

    def __init__(self, gpu: GpuResources, copies: Sequence[MemoryCopy], found: TransferPlan) -> None:
        """Hold it."""
        self._stream = gpu.upload
        needed = {visit.needs for visit in found.visits.values()}
        self._copies = [(x, Event(gpu.cuda) if i in needed else None) for i, x in enumerate(copies, 1)]
        self._begin = found.begin

    def begin(self) -> None:
        """Queue what a batch begins with."""
        self.queue(0, self._begin)

    def queue(self, start: int, stop: int) -> None:
        """Queue some of the copies."""
        for copy, arrived in self._copies[start:stop]:
            self._stream.upload(copy)
            if arrived is not None:
                arrived.record(self._stream)

    def arrived(self, count: int) -> Event | None:
        """Behind the first so many copies; None for none."""
        return self._copies[count - 1][1] if count else None


class GpuRun:
    """A run on a GPU, with its transfers."""

    def __init__(
        self,
        gpu: GpuResources,
        run: Callable[[], None],
        visit: RunTransfers,
        memory: GpuMemory,
        uploads: UploadQueue,
        queued: int,
    ) -> None:
        """Hold it.

        Args:
            gpu: Where it computes.
            run: Has it computed there.
            visit: What crosses.
            memory: To which it is bound.
            uploads: Of the batch.
            queued: How many of these the runs before it have queued.
        """
        self._gpu, self._run, self._visit, self._memory = gpu, run, visit, memory
        self._uploads, self._queued, self._needed = uploads, queued, uploads.arrived(visit.needs)
        self._down = memory.copies(visit.download)
        self._computed, self.left = Event(gpu.cuda), Event(gpu.cuda)
        """The latter behind the last copy to the host so far."""

    def queue(self) -> None:
        """Queue the run and its transfers; waits only for tensors that it reads on the host."""
        gpu, visit = self._gpu, self._visit
        self._uploads.queue(self._queued, visit.before)
        if visit.reads_host:
            gpu.download.synchronize()
        if self._needed is not None:
            gpu.computing.wait_event(self._needed)
        self._run()
        self._uploads.queue(visit.before, visit.behind)
        if self._down:
            self._computed.record(gpu.computing)
            gpu.download.wait_event(self._computed)
            for copy in self._down:
                gpu.download.download(copy)
        self.left.record(gpu.download)


class GpuMemory:
    """The buffers that runs on a GPU read and write."""

    def __init__(self, host: HostMemory, found: TransferPlan, gpu: GpuResources) -> None:
        """Allocate; what is in there is undefined.

        Args:
            host: The same buffers in the host's memory.
            found: Which bytes need a place, and which of them never change.
            gpu: With a room for all that does.
        """
        self._host = host
        fixed = {span.buffer for span in found.once}
        shared = [place for place in found.places if place.buffer not in fixed]
        starts = [0, *accumulate(-(-place.size // _ALIGNMENT) * _ALIGNMENT for place in shared)]
        self._common = gpu.room(starts[-1])
        self._own = [(place, DeviceBuffer(gpu.cuda, place.size)) for place in found.places if place.buffer in fixed]
        self._at: dict[str, list[tuple[ByteRange, int]]] = {}
        for place, address in (
            *((place, self._common.address + start) for place, start in zip(shared, starts, strict=False)),
            *((place, block.address) for place, block in self._own),
        ):
            self._at.setdefault(place.buffer, []).append((place, address))
        download = (span for visit in found.visits.values() for span in visit.download)
        self._pinned = pin_pages(gpu.cuda, self.copies((*found.upload, *found.once, *download)))

    def bind(self, name: str) -> BindingArguments:
        """A tensor for an I/O binding."""
        return self._host.bind(name, self._address(self._host.span(name)))

    def copies(self, spans: Iterable[ByteRange]) -> tuple[MemoryCopy, ...]:
        """Parts of this memory with their places in the host's."""
        return tuple(MemoryCopy(self._address(s), self._host.address(s), s.size) for s in spans)

    def _address(self, span: ByteRange) -> int:
        here = self._at[span.buffer]
        place, address = next((x for x in here if x[0].start <= span.start and span.stop <= x[0].stop), here[0])
        return address + span.start - place.start


_ALIGNMENT = 256
"""Bytes; as CUDA aligns what it allocates."""


def bind_gpu_runs(
    runs: Sequence[Run],
    sessions: Sessions,
    memory: HostMemory,
    gpu: GpuResources,
    given: Iterable[str],
    taken: Iterable[str],
) -> tuple[UploadQueue, dict[int, GpuRun]]:
    """Bind the runs on a GPU, ready to compute, and copy there what never changes.

    Args:
        runs: All of a program's; those of the other device are only looked at.
        sessions: Of each; those on the GPU compute on its stream.
        memory: The host's.
        gpu: Where to.
        given: As of `crossings`.
        taken: As of `crossings`.

    Returns:
        What goes up, and the computations by run.

    Raises:
        ModelInvalidError: ONNX Runtime does not bind them, or does not tell where an input is read.
        OutOfMemoryError: There is no room for them.
        DeviceUnavailableError: The GPU fails.
    """
    try:
        return _bind_runs(runs, sessions, memory, gpu, given, taken)
    except (DeviceUnavailableError, ModelInvalidError):
        raise
    except Exception as error:  # ONNX Runtime raises a dozen classes without a common base
        raise classify_error(error, f"cannot be bound to a GPU: {summarize_error(error)}") from error


def _bind_runs(
    runs: Sequence[Run],
    sessions: Sessions,
    memory: HostMemory,
    gpu: GpuResources,
    given: Iterable[str],
    taken: Iterable[str],
) -> tuple[UploadQueue, dict[int, GpuRun]]:
    gpu.cuda.make_current()
    own = [i for i, run in enumerate(runs) if run.device == GPU]
    found = plan_transfers(runs, memory.span, {i: _host_inputs(runs[i], *sessions[i]) for i in own}, given, taken)
    there = GpuMemory(memory, found, gpu)
    for copy in there.copies(found.once):
        gpu.upload.upload(copy)
    gpu.synchronize()
    uploads, queued = UploadQueue(gpu, there.copies(found.upload), found), found.begin
    computations = {}
    for i, visit in found.visits.items():
        run = _bind_run(runs[i], *sessions[i], memory, there, visit.on_host, gpu)
        computations[i] = GpuRun(gpu, run, visit, there, uploads, queued)
        queued = visit.behind
    return uploads, computations


def _bind_run(
    run: Run,
    session: Any,
    names: Mapping[str, str],
    host: HostMemory,
    memory: GpuMemory,
    on_host: Collection[str],
    gpu: GpuResources,
) -> Callable[[], None]:
    binding = session.io_binding()
    for name in run.inputs:
        binding.bind_input(names[name], *(host if name in on_host else memory).bind(name))
    for name in run.outputs:
        binding.bind_output(names[name], *memory.bind(name))
    if _is_fully_on_gpu(session):
        return gpu.async_runs.run(session, binding, memory)
    return partial(_run_and_synchronize, make_run_callable(session, binding), gpu.computing)


def _run_and_synchronize(run: Callable[[], None], stream: Stream) -> None:
    run()
    stream.synchronize()  # ONNX Runtime does not, of a stream that is not its own


def _is_fully_on_gpu(session: Any) -> bool:
    """Whether all of a session's operators compute on the GPU, so that a run has done its part when it is queued.

    What an operator on the host has made is copied from memory that ONNX Runtime uses again when the run is over.
    """
    if not hasattr(session, "get_provider_graph_assignment_info"):
        return False
    return all(part.ep_name == "CUDAExecutionProvider" for part in session.get_provider_graph_assignment_info())


def _host_inputs(run: Run, session: Any, names: Mapping[str, str]) -> frozenset[str]:
    """The inputs of a run that its session wants in the host's memory, as some operators want shapes and lengths."""
    if not hasattr(session, "get_input_memory_infos"):
        raise LookupError("this ONNX Runtime does not tell where inputs are read; take onnxruntime-gpu 1.27 or newer")
    places = zip(session.get_inputs(), session.get_input_memory_infos(), strict=True)
    there = {x.name for x, place in places if place.name == "Cpu"}
    return frozenset(name for name in run.inputs if names[name] in there)


def time_gpu_runs(gpu: GpuResources, computations: Sequence[GpuRun]) -> list[float]:
    """Seconds of each run where all are queued one behind the other, as in serving.

    Raises:
        CudaError: the GPU fails.
        Exception: whatever ONNX Runtime raises.
    """
    marks = [Event(gpu.cuda, timed=True) for _ in range(len(computations) + 1)]
    gpu.cuda.make_current()
    marks[0].record(gpu.computing)
    for computation, mark in zip(computations, marks[1:], strict=True):
        computation.queue()
        mark.record(gpu.computing)
    gpu.synchronize()
    return [wait_event.since(before) for before, wait_event in pairwise(marks)]


class GpuStep(NamedTuple):
    """A run on the GPU."""

    wait: int | None
    """The flag to wait for."""
    computation: GpuRun
    tell: int | None
    """The flag to open when what the run has made is in the host's memory."""


def queue_steps(
    uploads: UploadQueue,
    steps: Sequence[GpuStep],
    gpu: GpuResources,
    channel: FlagChannel,
    flags: memoryview,
    turn: int,
) -> BaseException | None:
    """Have the GPU compute its runs in order; returns when all is done, with what went wrong.

    After a failure nothing more is queued, but every flag is opened, so that the other device gets through. A GPU that
    has failed itself is of no more use to this process: that failure is a SystemExit.
    """
    leaving = _PendingDownloads(channel, flags, turn)
    failure: BaseException | None = None
    try:
        gpu.cuda.make_current()
        uploads.begin()
    except CudaError as error:
        failure = error
    for wait, computation, tell in steps:
        leaving.look()
        if wait is not None:
            leaving.wait(wait)
        if failure is None:
            try:
                computation.queue()
            except Exception as error:  # ONNX Runtime raises a dozen classes without a common base
                failure = error
        if tell is not None:
            leaving.add(computation.left, tell)
    leaving.synchronize()
    try:
        gpu.synchronize()
    except CudaError as error:
        return SystemExit(f"the GPU is lost: {error}")
    return failure


class _PendingDownloads:
    """Flags that are set as copies to the host arrive, which they do in the order in which they were queued."""

    def __init__(self, channel: FlagChannel, flags: memoryview, turn: int) -> None:
        self._channel, self._flags, self._turn = channel, flags, turn
        self._waiting: deque[tuple[Event, int]] = deque()

    def add(self, event: Event, flag: int) -> None:
        """Open a flag once an event has passed. Of a run that was not queued it has: it is that of an earlier batch."""
        self._waiting.append((event, flag))

    def look(self) -> None:
        """Open the flags whose events have passed."""
        while self._waiting and _is_complete(self._waiting[0][0]):
            self._open()

    def wait(self, flag: int) -> None:
        """Wait for a flag of the other device, which may itself wait for these."""
        while self._waiting and not self._channel.seen(self._flags, flag, self._turn):
            self.look()
        self._channel.wait(self._flags, flag, self._turn)

    def synchronize(self) -> None:
        """Open all of them, each in its time."""
        while self._waiting:
            _wait_for(self._waiting[0][0])
            self._open()

    def _open(self) -> None:
        self._channel.open(self._flags, self._waiting.popleft()[1], self._turn)


def _is_complete(event: Event) -> bool:
    try:
        return event.passed()
    except CudaError:  # nothing arrives any more; what has failed is told in the end
        return True


def _wait_for(event: Event) -> None:
    with suppress(CudaError):  # as above
        event.wait()
