"""Runs members in processes of their own, each bound to a device, to measure them.

As in serving: on a CPU they are forked from a process that has imported the model libraries, and all end with it.
"""

from __future__ import annotations

import contextlib
import importlib
import logging
import multiprocessing
import os
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Protocol, Self

from ensemble_runtime.backends.checks import classify_error, summarize_error
from ensemble_runtime.config import Device, DeviceKind, Member, TensorSpec
from ensemble_runtime.devices.binding import bind
from ensemble_runtime.devices.resources import available_memory, retain_freed_memory
from ensemble_runtime.engines.batch_adapter import SyntheticBatches
from ensemble_runtime.errors import EnsembleError, ModelInvalidError, OutOfMemoryError
from ensemble_runtime.members.loader import Model, load_member, preload_modules
from ensemble_runtime.members.validation import check_length
from ensemble_runtime.storage.cache import FetchedModel, verified_path, verified_prepare_path
from ensemble_runtime.util.process import crash_hint, describe_exit, die_with_spawner

logger = logging.getLogger(__name__)

MIN_RUNS, MIN_SECONDS = 4, 0.1
"""In one look a batch is run at least so often and for so long ..."""
MAX_RUNS, MAX_SECONDS = 4_000, 1.5
"""... and no more than this, but at least once."""


@dataclass(frozen=True, slots=True)
class ProfiledMember:
    """A member with its file, and the largest batch that it will compute."""

    member: Member
    model: FetchedModel
    inputs: tuple[TensorSpec, ...]
    outputs: tuple[TensorSpec, ...]
    largest: int


class ProfilingProcess:
    """A member in a process of its own on a device, which ends with this process."""

    def __init__(self, subject: ProfiledMember, device: Device, copies: int = 1) -> None:
        """`copies`: so many of it compute as one, beside as many that compute one after the other."""
        self.device = device
        self._name = subject.member.name
        if device.kind is DeviceKind.CPU:
            # Imported here once, for all to share by forking; CUDA, which does not survive a fork, starts afresh.
            import_libraries(subject.member)
        context: Any = multiprocessing.get_context("fork" if device.kind is DeviceKind.CPU else "spawn")
        self._pipe, theirs = context.Pipe()
        self._process = context.Process(target=_run_process, args=(theirs, subject, device, copies), daemon=True)
        self._process.start()
        theirs.close()

    def loaded(self) -> int:
        """Bytes that the loaded model holds.

        Raises:
            EnsembleError: It cannot be loaded, or not on this device.
        """
        return int(self._answer("loading"))

    def look(self, size: int) -> dict[str, Any]:
        """Measure a batch size once; see `profiler.profile`. Seconds are means.

        Raises:
            EnsembleError: The model fails; OutOfMemoryError where the process does not survive it.
        """
        self._send((size, True))
        record: dict[str, Any] = self._answer(f"batch size {size}")
        return record

    def start(self, size: int) -> None:
        """Compute batches of a size until the next command."""
        self._send((size, False))

    def started(self) -> None:
        """Wait until it does.

        Raises:
            EnsembleError: It does not.
        """
        self._answer("keeping a device busy")

    def end(self) -> None:
        """Kill the process."""
        self._process.kill()
        self._process.join()
        self._pipe.close()

    def _send(self, task: tuple[int, bool]) -> None:
        with contextlib.suppress(OSError):  # a process that has ended is told of by its answer
            self._pipe.send(task)

    def _answer(self, doing: str) -> Any:
        try:
            answer = self._pipe.recv()
        except (EOFError, ConnectionResetError):
            raise process_exit_error(self._process, f"member '{self._name}' on {self.device.name}, {doing}") from None
        if isinstance(answer, EnsembleError):
            raise answer
        return answer


def process_exit_error(process: Any, where: str) -> EnsembleError:
    """What to say of a measuring process that has ended without an answer."""
    process.join()
    code = process.exitcode or 0
    if code == -signal.SIGKILL:
        return OutOfMemoryError(f"{where}: the measuring process was killed, most likely for lack of memory")
    return ModelInvalidError(f"{where}: the measuring process {describe_exit(code)}{crash_hint(code)}")


class BackgroundLoad:
    """A member on further core sets, which it keeps busy while it is measured on one, as they are in serving.

    Beside a busy core a core is slower: they share the clock's budget, caches, memory bandwidth, at times a pipeline.
    """

    def __init__(self, subject: ProfiledMember, devices: Sequence[Device]) -> None:
        self._subject, self._devices = subject, devices
        self._running: list[ProfilingProcess] | None = None

    def busy(self, size: int, memory_bytes: int) -> None:
        """Let all of them compute batches of a size; those that cannot are left out.

        Args:
            size: Rows of a batch.
            memory_bytes: What the member was last seen to hold. Twice that must be there for each: members are measured
                that are too large for their device, too.
        """
        if self._running is None:
            self._running = []
            if self._room_for(len(self._devices), memory_bytes):
                self._running = [ProfilingProcess(self._subject, device) for device in self._devices]
                self._keep(ProfilingProcess.loaded)
        if self._running and not self._room_for(len(self._running), memory_bytes):
            self.end()
        for peer in self._running:
            peer.start(size)
        self._keep(ProfilingProcess.started)

    def end(self) -> None:
        """Kill them all."""
        for peer in self._running or ():
            peer.end()
        self._running = []

    def _room_for(self, count: int, memory_bytes: int) -> bool:
        return count * memory_bytes <= available_memory() // 2

    def _keep(self, step: Callable[[ProfilingProcess], object]) -> None:
        for peer in list(self._running or ()):
            try:
                step(peer)
            except EnsembleError as error:
                logger.warning("measured without a load on %s: %s", peer.device.name, error)
                peer.end()
                assert self._running is not None
                self._running.remove(peer)


@contextlib.contextmanager
def profiling_processes(
    subject: ProfiledMember, device: Device, beside: Sequence[Device]
) -> Iterator[tuple[ProfilingProcess, BackgroundLoad]]:
    """A member on a device and on those beside it; all processes end with the context."""
    measured, peers = ProfilingProcess(subject, device), BackgroundLoad(subject, beside)
    try:
        yield measured, peers
    finally:
        peers.end()
        measured.end()


def _run_process(pipe: Connection, subject: ProfiledMember, device: Device, copies: int) -> None:
    """Load, then execute commands: (batch size, whether to measure it, or else to compute until the next command)."""
    os.dup2(2, 1)  # what libraries print must not get between the records of the command
    die_with_spawner()
    name = subject.member.name
    try:
        retain_freed_memory()  # as in serving: a batch that faults its memory in again takes a fifth longer
        bind(device)
        import_libraries(subject.member)
        meter: _MemoryMeter = GpuMemoryMeter(device).begin() if device.kind is DeviceKind.GPU else _CpuMemoryMeter()
        path, prepare = verified_path(subject.model), verified_prepare_path(subject.model)
        model = load_member(subject.member, path, subject.inputs, subject.outputs, device, prepare=prepare)
        check_length(name, model, subject.inputs)
        rows = SyntheticBatches(name, model, subject.inputs, subject.outputs, subject.largest)
        costs = (
            _batch_timer(subject, device, rows) if copies == 1 else _fusion_timer(subject, device, model, path, copies)
        )
        pipe.send(meter.peak_bytes())
        while True:
            size, measure = pipe.recv()
            if measure:
                seconds = costs(size)
                pipe.send({**seconds, "memoryBytes": meter.peak_bytes(), **meter.apart()})
                continue
            compute = rows.batch(size)
            pipe.send(size)
            while not pipe.poll():
                compute()
    except EnsembleError as error:
        pipe.send(error)
    except Exception as error:  # a model may raise anything
        pipe.send(classify_error(error, f"member '{name}' on {device.name}: {summarize_error(error)}"))


def _fusion_timer(
    subject: ProfiledMember, device: Device, model: Model, path: Path, copies: int
) -> Callable[[int], dict[str, float]]:
    """What measures a batch size of copies of a member, as one and one after the other."""
    from ensemble_runtime.engines.autotune import time_calls
    from ensemble_runtime.engines.fusion.group import FusionGroup  # here: few members need it
    from ensemble_runtime.members.fusion import SequentialModel, fuse_members

    if device.kind is DeviceKind.GPU:
        from ensemble_runtime.profiling.gpu import measure_fused_on_gpu  # here: only a GPU needs its driver

        return measure_fused_on_gpu(
            subject.member, path, subject.inputs, subject.outputs, device, subject.largest, copies
        )
    inputs, outputs = subject.inputs, subject.outputs
    fold = FusionGroup([subject.member] * copies, [model] * copies, [path] * copies, inputs, outputs, device)
    together = fuse_members(fold, subject.largest)
    one, turns = (
        SyntheticBatches(subject.member.name, each, inputs, outputs * copies, subject.largest)
        for each in (together, SequentialModel(fold.models))
    )

    def costs(size: int) -> dict[str, float]:
        seconds, apart = time_calls([one.batch(size), turns.batch(size)])
        return {"seconds": seconds, "apartSeconds": apart}

    return costs


def _batch_timer(subject: ProfiledMember, device: Device, rows: SyntheticBatches) -> Callable[[int], dict[str, float]]:
    """What measures the seconds of a batch size."""
    if device.kind is DeviceKind.GPU and all(spec.fixed for spec in (*subject.inputs, *subject.outputs)):
        from ensemble_runtime.profiling.gpu import GpuProfiler  # here: only a GPU needs its driver

        on_gpu = GpuProfiler(subject.member, rows)
        return lambda size: on_gpu.seconds(size, _mean_seconds)
    return lambda size: {"seconds": _mean_seconds(rows.batch(size))}


def _mean_seconds(compute: Callable[[], object]) -> float:
    """Of a batch. The mean, since a rate is made of all batches, the slow ones as well."""
    start, runs = time.perf_counter(), 0
    while True:
        compute()
        runs, spent = runs + 1, time.perf_counter() - start
        if (runs >= MIN_RUNS and spent >= MIN_SECONDS) or runs >= MAX_RUNS or spent >= MAX_SECONDS:
            return spent / runs


class _MemoryMeter(Protocol):
    def peak_bytes(self) -> int: ...

    def apart(self) -> dict[str, int]: ...


class _CpuMemoryMeter:
    """Anonymous memory of this process beyond what it had at first, at its highest."""

    def __init__(self) -> None:
        with contextlib.suppress(OSError):  # where it is forbidden, the peak of the imports counts as well
            Path("/proc/self/clear_refs").write_text("5")  # forget the highest resident size so far
        self._baseline = read_process_memory()["RssAnon"]

    def peak_bytes(self) -> int:
        now = read_process_memory()
        return now["RssAnon"] + max(0, now["VmHWM"] - now["VmRSS"]) - self._baseline

    def apart(self) -> dict[str, int]:
        return {"baselineBytes": self._baseline}


class GpuMemoryMeter:
    """By how much a device's free memory has fallen; the allocators of torch and ONNX Runtime hold on to their peak."""

    def __init__(self, device: Device) -> None:
        self._uuid = str(device.uuid)
        self._before = self._free_bytes()
        self._context = 0

    def begin(self) -> Self:
        """Make the context of this process, to know what it takes."""
        from ensemble_runtime.devices.cuda import CudaContext  # here: only a GPU needs its driver

        CudaContext()
        self._context = self.peak_bytes()
        return self

    def peak_bytes(self) -> int:
        """Bytes of the fall since this was made."""
        return max(0, self._before - self._free_bytes())

    def apart(self) -> dict[str, int]:
        """What the record says of other bytes: none are left out, and so many are the context's."""
        return {"baselineBytes": 0, "contextBytes": self._context}

    def _free_bytes(self) -> int:
        from ensemble_runtime.devices import nvidia  # here: the bindings are optional

        return nvidia.find_gpu(self._uuid).free_bytes


def read_process_memory(process: int | str = "self") -> dict[str, int]:
    """The sizes in /proc/PROCESS/status, in bytes.

    Raises:
        OSError: There is no such process any more.
    """
    sizes = {}
    for line in Path(f"/proc/{process}/status").read_text().splitlines():
        name, _, value = line.partition(":")
        if value.endswith(" kB"):
            sizes[name] = int(value.split()[0]) * 1024
    return sizes


def import_libraries(member: Member) -> None:
    """Import what the member's format needs; one that is missing is told of by loading."""
    for module in preload_modules([member]):
        with contextlib.suppress(ImportError):
            importlib.import_module(module)
