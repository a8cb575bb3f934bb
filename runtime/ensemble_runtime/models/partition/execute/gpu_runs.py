"""Executes runs on a GPU: device buffers, ONNX Runtime I/O bindings and transfers, all enqueued asynchronously.

Three streams compute, upload and download. Events order each run after its uploads and each download after its run, so
transfers overlap with other runs. The process waits for the CPU device only when a run needs its tensors. It polls for
the completion of each download, and then sets the tensor's flag.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

from ensemble_runtime.errors import DeviceUnavailableError, ModelInvalidError
from ensemble_runtime.models.backends.checks import classify_errors
from ensemble_runtime.models.devices.cuda import CudaContext, CudaError, DeviceBuffer, Event, MemoryCopy, Stream
from ensemble_runtime.models.partition.execute.program import OperatorRun
from ensemble_runtime.models.partition.execute.second_process import FlagChannel
from ensemble_runtime.models.partition.execute.sessions import AsyncRuns, make_run_callable
from ensemble_runtime.models.partition.execute.shared_tensors import BindingArguments, ByteRange, HostMemory, pin_pages
from ensemble_runtime.models.partition.execute.transfers import GPU, RunTransfers, TransferPlan, plan_transfers

Sessions = Sequence[tuple[Any, Mapping[str, str]]]
"""Each run's session, and the session's tensor names by graph tensor name."""


class GpuResources:
    """A GPU's streams, and device memory that all input shapes of a program share, one at a time."""

    def __init__(self) -> None:
        """Create streams on the first visible GPU.

        Raises:
            DeviceUnavailableError: There is no GPU.
            OutOfMemoryError: The GPU has no memory for a context.
        """
        self.cuda = CudaContext()
        self.compute_stream, self.upload, self.download = (Stream(self.cuda) for _ in range(3))
        self.async_runs = AsyncRuns(self.cuda, self.compute_stream)
        self._shared_buffer: DeviceBuffer | None = None
        self._batches = 0

    def shared_buffer(self, size: int) -> DeviceBuffer:
        """Return a shared uninitialized buffer of at least `size` bytes. Request the largest size first."""
        if self._shared_buffer is None or size > self._shared_buffer.size:
            self._shared_buffer = DeviceBuffer(self.cuda, size)
        return self._shared_buffer

    def synchronize(self) -> None:
        """Wait for all enqueued work of a batch."""
        for stream in (self.upload, self.compute_stream, self.download):
            stream.synchronize()
        self._batches += 1
        if self._batches % _FLUSH_INTERVAL == 0:
            self.async_runs.flush()


_FLUSH_INTERVAL = 256
"""Batches between flushes of `AsyncRuns`.

A flush frees about 256 bytes per recurrent run and costs one run of each session, so it must be rare enough not to
affect the p99.
"""


class UploadQueue:
    """The host-to-device copies of a batch, in order."""

    def __init__(self, gpu: GpuResources, copies: Sequence[MemoryCopy], plan: TransferPlan) -> None:
        """Create an event for each copy that a run waits for."""
        self._stream = gpu.upload
        needed = {transfers.required for transfers in plan.by_run.values()}
        self._copies = [(x, Event(gpu.cuda) if i in needed else None) for i, x in enumerate(copies, 1)]
        self._begin = plan.initial_count

    def begin(self) -> None:
        """Enqueue the copies that are ready when a batch starts."""
        self.queue(0, self._begin)

    def queue(self, start: int, stop: int) -> None:
        """Enqueue a range of the copies."""
        for copy, arrived in self._copies[start:stop]:
            self._stream.upload(copy)
            if arrived is not None:
                arrived.record(self._stream)

    def arrived(self, count: int) -> Event | None:
        """Return the event that follows the first `count` copies, or None if `count` is 0."""
        return self._copies[count - 1][1] if count else None


class GpuRun:
    """A run on a GPU, with its transfers."""

    def __init__(
        self,
        gpu: GpuResources,
        run: Callable[[], None],
        transfers: RunTransfers,
        memory: GpuMemory,
        uploads: UploadQueue,
        queued: int,
    ) -> None:
        """Prepare the run's copies and events.

        Args:
            run: Enqueues the session's kernels.
            queued: Number of uploads that earlier runs enqueue.
        """
        self._gpu, self._run, self._transfers, self._memory = gpu, run, transfers, memory
        self._uploads, self._queued, self._needed = uploads, queued, uploads.arrived(transfers.required)
        self._downloads = memory.copies(transfers.download)
        self._computed, self.downloaded = Event(gpu.cuda), Event(gpu.cuda)
        """The second event follows the last download enqueued so far."""

    def queue(self) -> None:
        """Enqueue the run and its transfers. Blocks only for inputs that the run reads in host memory."""
        gpu, transfers = self._gpu, self._transfers
        self._uploads.queue(self._queued, transfers.queued_before)
        if transfers.reads_host:
            gpu.download.synchronize()
        if self._needed is not None:
            gpu.compute_stream.wait_event(self._needed)
        self._run()
        self._uploads.queue(transfers.queued_before, transfers.queued_after)
        if self._downloads:
            self._computed.record(gpu.compute_stream)
            gpu.download.wait_event(self._computed)
            for copy in self._downloads:
                gpu.download.download(copy)
        self.downloaded.record(gpu.download)


class GpuMemory:
    """The buffers that runs on a GPU read and write."""

    def __init__(self, host: HostMemory, plan: TransferPlan, gpu: GpuResources) -> None:
        """Allocate uninitialized buffers.

        Args:
            plan: The byte ranges to allocate, and which of them are constant.
            gpu: Provides the shared buffer for non-constant ranges.
        """
        self._host = host
        fixed = {span.buffer for span in plan.constants}
        shared = [place for place in plan.places if place.buffer not in fixed]
        starts = [0, *accumulate(-(-place.size // _ALIGNMENT) * _ALIGNMENT for place in shared)]
        self._common = gpu.shared_buffer(starts[-1])
        self._own = [(place, DeviceBuffer(gpu.cuda, place.size)) for place in plan.places if place.buffer in fixed]
        self._at: dict[str, list[tuple[ByteRange, int]]] = {}
        for place, address in (
            *((place, self._common.address + start) for place, start in zip(shared, starts, strict=False)),
            *((place, block.address) for place, block in self._own),
        ):
            self._at.setdefault(place.buffer, []).append((place, address))
        download = (span for transfers in plan.by_run.values() for span in transfers.download)
        self._pinned = pin_pages(gpu.cuda, self.copies((*plan.upload, *plan.constants, *download)))

    def bind(self, name: str) -> BindingArguments:
        """Return a tensor's I/O binding arguments."""
        return self._host.bind(name, self._address(self._host.span(name)))

    def copies(self, spans: Iterable[ByteRange]) -> tuple[MemoryCopy, ...]:
        """Return the copies between host and device for some byte ranges."""
        return tuple(MemoryCopy(self._address(s), self._host.address(s), s.size) for s in spans)

    def _address(self, span: ByteRange) -> int:
        here = self._at[span.buffer]
        place, address = next((x for x in here if x[0].start <= span.start and span.stop <= x[0].stop), here[0])
        return address + span.start - place.start


_ALIGNMENT = 256
"""Alignment of CUDA allocations, in bytes."""


@classify_errors("cannot be bound to a GPU", DeviceUnavailableError, ModelInvalidError)
def bind_gpu_runs(
    runs: Sequence[OperatorRun],
    sessions: Sessions,
    memory: HostMemory,
    gpu: GpuResources,
    given: Iterable[str],
    taken: Iterable[str],
) -> tuple[UploadQueue, dict[int, GpuRun]]:
    """Bind the GPU's runs and upload the constants.

    Args:
        runs: All runs of a program. The other device's runs only determine the transfers.
        sessions: The session of each run. GPU sessions must use the GPU's compute stream.
        given: See `plan_transfers`.
        taken: See `plan_transfers`.

    Returns:
        The uploads, and the bound runs by index.

    Raises:
        ModelInvalidError: ONNX Runtime cannot bind the runs, or does not report where it reads an input.
        OutOfMemoryError: The GPU is out of memory.
        DeviceUnavailableError: The GPU fails.
    """
    gpu.cuda.make_current()
    own = [i for i, run in enumerate(runs) if run.device == GPU]
    plan = plan_transfers(runs, memory.span, {i: _host_inputs(runs[i], *sessions[i]) for i in own}, given, taken)
    device_memory = GpuMemory(memory, plan, gpu)
    for copy in device_memory.copies(plan.constants):
        gpu.upload.upload(copy)
    gpu.synchronize()
    uploads, queued = UploadQueue(gpu, device_memory.copies(plan.upload), plan), plan.initial_count
    computations = {}
    for i, transfers in plan.by_run.items():
        run = _bind_run(runs[i], *sessions[i], memory, device_memory, transfers.on_host, gpu)
        computations[i] = GpuRun(gpu, run, transfers, device_memory, uploads, queued)
        queued = transfers.queued_after
    return uploads, computations


def _bind_run(
    run: OperatorRun,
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
    return partial(_run_and_synchronize, make_run_callable(session, binding), gpu.compute_stream)


def _run_and_synchronize(run: Callable[[], None], stream: Stream) -> None:
    run()
    stream.synchronize()  # ONNX Runtime does not synchronize a user-provided stream


def _is_fully_on_gpu(session: Any) -> bool:
    """Return whether all of a session's operators run on the GPU, which makes asynchronous runs safe.

    The output of a CPU operator is copied from memory that ONNX Runtime reuses as soon as the call returns.
    """
    if not hasattr(session, "get_provider_graph_assignment_info"):
        return False
    return all(part.ep_name == "CUDAExecutionProvider" for part in session.get_provider_graph_assignment_info())


def _host_inputs(run: OperatorRun, session: Any, names: Mapping[str, str]) -> frozenset[str]:
    """Return the inputs that a run's session reads in host memory, such as shapes and sequence lengths."""
    if not hasattr(session, "get_input_memory_infos"):
        raise LookupError(
            "this ONNX Runtime does not report the devices of inputs; install onnxruntime-gpu 1.27 or newer"
        )
    places = zip(session.get_inputs(), session.get_input_memory_infos(), strict=True)
    host_names = {x.name for x, place in places if place.name == "Cpu"}
    return frozenset(name for name in run.inputs if names[name] in host_names)


def time_gpu_runs(gpu: GpuResources, computations: Sequence[GpuRun]) -> list[float]:
    """Return the seconds of each run when all are enqueued back to back, as in serving.

    Raises:
        CudaError: The GPU fails.
        Exception: Any error from ONNX Runtime.
    """
    marks = [Event(gpu.cuda, timed=True) for _ in range(len(computations) + 1)]
    gpu.cuda.make_current()
    marks[0].record(gpu.compute_stream)
    for computation, mark in zip(computations, marks[1:], strict=True):
        computation.queue()
        mark.record(gpu.compute_stream)
    gpu.synchronize()
    return [end.seconds_since(start) for start, end in pairwise(marks)]


class GpuStep(NamedTuple):
    """A run on the GPU."""

    wait: int | None
    """The flag to wait for."""
    computation: GpuRun
    notify: int | None
    """The flag to set once the run's outputs are in host memory."""


def queue_steps(
    uploads: UploadQueue,
    steps: Sequence[GpuStep],
    gpu: GpuResources,
    channel: FlagChannel,
    flags: memoryview,
    sequence: int,
) -> BaseException | None:
    """Execute the GPU's runs in order, wait for them, and return any error.

    After an error nothing more is enqueued, but all flags are still set so that the other device finishes. If the GPU
    itself has failed, the process cannot recover, and the error is a SystemExit.
    """
    downloads = _PendingDownloads(channel, flags, sequence)
    failure: BaseException | None = None
    try:
        gpu.cuda.make_current()
        uploads.begin()
    except CudaError as error:
        failure = error
    for wait, computation, notify in steps:
        downloads.poll()
        if wait is not None:
            downloads.wait(wait)
        if failure is None:
            try:
                computation.queue()
            except Exception as error:  # ONNX Runtime raises a dozen classes without a common base
                failure = error
        if notify is not None:
            downloads.add(computation.downloaded, notify)
    downloads.synchronize()
    try:
        gpu.synchronize()
    except CudaError as error:
        return SystemExit(f"the GPU is lost: {error}")
    return failure


class _PendingDownloads:
    """Sets flags as downloads complete, which happens in the order in which they were enqueued."""

    def __init__(self, channel: FlagChannel, flags: memoryview, sequence: int) -> None:
        self._channel, self._flags, self._turn = channel, flags, sequence
        self._waiting: deque[tuple[Event, int]] = deque()

    def add(self, event: Event, flag: int) -> None:
        """Set a flag once an event completes. For a skipped run, the event is from an earlier batch and complete."""
        self._waiting.append((event, flag))

    def poll(self) -> None:
        """Set the flags of completed downloads."""
        while self._waiting and _is_complete(self._waiting[0][0]):
            self._set_next_flag()

    def wait(self, flag: int) -> None:
        """Wait for the other device's flag while polling, since that device may be waiting for a download."""
        while self._waiting and not self._channel.is_set(self._flags, flag, self._turn):
            self.poll()
        self._channel.wait(self._flags, flag, self._turn)

    def synchronize(self) -> None:
        """Wait for each remaining download and set its flag."""
        while self._waiting:
            with suppress(CudaError):  # the final synchronize reports the error
                self._waiting[0][0].wait()
            self._set_next_flag()

    def _set_next_flag(self) -> None:
        self._channel.set_flag(self._flags, self._waiting.popleft()[1], self._turn)


def _is_complete(event: Event) -> bool:
    try:
        return event.is_complete()
    except CudaError:  # the final synchronize reports the error
        return True
