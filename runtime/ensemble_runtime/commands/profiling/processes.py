"""Runs each measured member in its own process, bound to a device.

As in serving, CPU processes are forked from one that has imported the model libraries, and all exit with their parent.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import time
import weakref
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Self

from ensemble_runtime.checks.requests import Tensors
from ensemble_runtime.commands.profiling.batches import Sample, VariedBatches
from ensemble_runtime.config import Device, DeviceKind, Member, ModelFormat, TensorSpec
from ensemble_runtime.config.capacity.sizes import has_large_rows, input_mirror_bytes
from ensemble_runtime.data.storage.cache import FetchedModel, verified_path, verified_prepare_path
from ensemble_runtime.data.storage.external_data import total_model_bytes
from ensemble_runtime.data.versions.installed import read_installed_versions
from ensemble_runtime.errors import EnsembleError, ModelInvalidError, OutOfMemoryError
from ensemble_runtime.models.backends.checks import classify_errors
from ensemble_runtime.models.backends.real_rows import REAL_ROWS
from ensemble_runtime.models.backends.registry import BACKENDS
from ensemble_runtime.models.backends.trees.model import TabularModel
from ensemble_runtime.models.devices.binding import bind
from ensemble_runtime.models.devices.resources import (
    available_memory,
    read_process_memory,
    reset_peak_memory,
    retain_freed_memory,
)
from ensemble_runtime.models.devices.threads import stop_opencv_threads
from ensemble_runtime.models.engines.fusion.group import MAX_SMALL_GROUP_BYTES, FusionGroup
from ensemble_runtime.models.engines.guard import unwrap_engine
from ensemble_runtime.models.engines.pipelines.engine import find_compiled_pipeline
from ensemble_runtime.models.engines.registry import ENGINES
from ensemble_runtime.models.engines.tuning_cache import CACHE_BYTES, TextStore, TuningCache
from ensemble_runtime.models.members.loader import Model, is_slow_to_warm_up, load_member, preload_modules
from ensemble_runtime.models.members.validation import check_length
from ensemble_runtime.util.memory_files import create_memory_file
from ensemble_runtime.util.optional_dependencies import preload
from ensemble_runtime.util.processes.child_process import (
    ChildCrashError,
    ChildProcess,
    ForkedChild,
    SpawnedChild,
    wait_for_children,
)
from ensemble_runtime.util.processes.lifetime import crash_hint

logger = logging.getLogger(__name__)

MIN_RUNS, MIN_SECONDS = 4, 0.1
"""One sample runs a batch at least this many times and for at least this long."""
MIN_UNEVEN_RUNS = 32
MAX_RUNS, MAX_SECONDS = 4_000, 0.5
"""One sample stops at either of these limits, but runs at least once."""
QUICK_SECONDS = 0.02
"""The time limit of a sample in a quick profile."""


class MeasuringProcess:
    """A process that is set up as a prediction process is, so that its times and its memory are those of serving."""

    def __init__(
        self,
        member: Member,
        device: Device,
        work: Callable[..., None],
        *arguments: object,
        can_fork: bool = True,
        descriptors: Sequence[int] = (),
    ) -> None:
        """Start `work(pipe, *arguments)` in a process that is bound to the device, and that inherits `descriptors`."""
        self.label = f"member '{member.name}' on {device.name}"
        run = partial(_run_work, self.label, device, REAL_ROWS.tensors, work, arguments)
        self.child: ChildProcess
        if can_fork and device.kind is DeviceKind.CPU:  # CUDA does not survive a fork
            import_libraries(member)  # once, for all processes to inherit
            with stop_opencv_threads():
                self.child = ForkedChild(run)
        else:
            self.child = SpawnedChild(run, descriptors=descriptors)

    def send(self, command: object) -> None:
        """Send a command. If the process has exited, the next `receive` reports that."""
        self.child.send(command)

    def receive(self, activity: str) -> Any:
        """Wait for the next message.

        Raises:
            EnsembleError: The work failed, or the process exited. OutOfMemoryError if it was killed.
        """
        subject = f"{self.label}, {activity}: the profiling process"
        try:
            return self.child.receive()
        except ChildCrashError as crash:
            if crash.code == -signal.SIGKILL:
                raise OutOfMemoryError(f"{subject} was killed, most likely for lack of memory") from None
            raise ModelInvalidError(f"{subject} {crash}{crash_hint(crash.code)}") from None

    def end(self) -> None:
        """Kill the process."""
        self.child.end()


def wait_for_messages(processes: Collection[MeasuringProcess], seconds: float | None = None) -> list[MeasuringProcess]:
    """Wait until some of the processes have sent a message or exited, and return them; none after `seconds`."""
    ready = wait_for_children([process.child for process in processes], seconds)
    return [process for process in processes if process.child in ready]


def _run_work(
    label: str, device: Device, rows: Tensors, work: Callable[..., None], arguments: Sequence[object], pipe: Connection
) -> None:
    os.dup2(2, 1)  # keeps library output out of the records on stdout
    REAL_ROWS.tensors = rows  # a spawned process inherits nothing
    with classify_errors(label, EnsembleError):
        retain_freed_memory()  # as in serving: page faults would make a batch a fifth slower
        bind(device)
        work(pipe, *arguments)


@dataclass(frozen=True, slots=True)
class ProfiledMember:
    """A member to profile, with its model file and its maximum batch size."""

    member: Member
    model: FetchedModel
    inputs: tuple[TensorSpec, ...]
    outputs: tuple[TensorSpec, ...]
    largest: int
    is_quick: bool = False
    """Whether samples are short."""
    rows: Sample = ()
    """The user's rows, which replace synthetic ones."""
    turns: int = 1
    """The number of members that are expected to share a CPU set."""


class ProfilingProcess:
    """Times a member on a device, at the batch sizes that its parent requests."""

    turns = 1
    """The number of copies of the member that take turns in the next samples."""

    def __init__(self, subject: ProfiledMember, device: Device, copies: int = 1) -> None:
        """Start the process. With several `copies`, it times them both fused and sequentially."""
        self.device = device
        self._name = subject.member.name
        self._decisions = _SharedString(create_memory_file("tuning-cache"))
        weakref.finalize(self, os.close, self._decisions.descriptor)
        arguments = subject.member, device, _run_process, subject, device, copies, self._decisions
        self._start_process = partial(MeasuringProcess, *arguments, descriptors=[self._decisions.descriptor])
        self._process = self._start_process()
        self._task: tuple[int, bool, int] | None = None

    def loaded(self) -> int:
        """Wait until the model is loaded, and return the bytes that it uses.

        Raises:
            EnsembleError: The model cannot be loaded on this device.
        """
        return int(self._receive("loading"))

    def sample(self, size: int) -> dict[str, Any]:
        """Take one sample of a batch size, with mean times; see `profiler.profile`.

        Raises:
            EnsembleError: The model failed. OutOfMemoryError if the process was killed.
        """
        self._send((size, True, self.turns))
        record: dict[str, Any] = self._receive(f"batch size {size}")
        return record

    def start(self, size: int) -> None:
        """Run batches of a size continuously until the next command."""
        self._send((size, False, 1))

    def wait_started(self) -> None:
        """Wait until the batches of `start` are running.

        Raises:
            EnsembleError: They failed.
        """
        self._receive("keeping a device busy")

    def end(self) -> None:
        """Kill the process."""
        self._process.end()

    def _send(self, task: tuple[int, bool, int]) -> None:
        self._task = task
        self._process.send(task)

    def _receive(self, activity: str) -> Any:
        """Return the next result. If an engine crashed the process, restart it without that engine."""
        try:
            return self._process.receive(activity)
        except EnsembleError as error:
            engine = TuningCache(self._decisions).demote_on_trial()
            if engine is None:
                raise
            logger.warning("member '%s' is profiled without engine '%s', which crashed: %s", self._name, engine, error)
        self.end()
        self._process = self._start_process()
        task, self._task = self._task, None
        if task is not None:
            self.loaded()
            self._send(task)
        return self._receive(activity)


@dataclass(frozen=True, slots=True)
class _SharedString:
    """A `TextStore` in a memory file, which outlives a crash of the process that writes it."""

    descriptor: int

    def get(self) -> str:
        return os.pread(self.descriptor, CACHE_BYTES, 0).partition(b"\0")[0].decode()

    def set(self, message: str) -> None:
        os.pwrite(self.descriptor, message.encode() + b"\0", 0)


class BackgroundLoad:
    """Copies of a member that keep other CPU sets busy during profiling, as they would be in serving.

    A core is slower next to a busy one: they share the power budget, caches, memory bandwidth and sometimes a pipeline.
    """

    def __init__(self, subject: ProfiledMember, devices: Sequence[Device]) -> None:
        self._subject, self._devices = subject, devices
        self._running: list[ProfilingProcess] | None = None

    def run(self, size: int, memory_bytes: int) -> None:
        """Make all copies run batches of a size. Copies that fail are dropped.

        Args:
            memory_bytes: The member's last measured memory use. Twice that must be free for each copy, because members
                that are too large for their device are profiled too.
        """
        if self._running is None:
            self._running = []
            if self._has_memory_for(len(self._devices), memory_bytes):
                self._running = [ProfilingProcess(self._subject, device) for device in self._devices]
                self._apply_or_drop(ProfilingProcess.loaded)
        if self._running and not self._has_memory_for(len(self._running), memory_bytes):
            self.end()
        for peer in self._running:
            peer.start(size)
        self._apply_or_drop(ProfilingProcess.wait_started)

    def end(self) -> None:
        """Kill all copies."""
        for peer in self._running or ():
            peer.end()
        self._running = []

    def _has_memory_for(self, count: int, memory_bytes: int) -> bool:
        return count * memory_bytes <= available_memory() // 2

    def _apply_or_drop(self, step: Callable[[ProfilingProcess], object]) -> None:
        for peer in list(self._running or ()):
            try:
                step(peer)
            except EnsembleError as error:
                logger.warning("profiling without background load on %s: %s", peer.device.name, error)
                peer.end()
                assert self._running is not None
                self._running.remove(peer)


@contextlib.contextmanager
def profiling_processes(
    subject: ProfiledMember, device: Device, peer_devices: Sequence[Device]
) -> Iterator[tuple[ProfilingProcess, BackgroundLoad]]:
    """Yield a profiling process and its background load, and kill both on exit."""
    process, peers = ProfilingProcess(subject, device), BackgroundLoad(subject, peer_devices)
    try:
        yield process, peers
    finally:
        peers.end()
        process.end()


def _run_process(pipe: Connection, subject: ProfiledMember, device: Device, copies: int, store: TextStore) -> None:
    """Load the member, then run commands: a batch size, whether to time it or to keep running it, and the turns."""
    name, cache = subject.member.name, TuningCache(store)
    cache.may_postpone = cache.postpones_all = subject.is_quick
    import_libraries(subject.member)
    on_gpu = device.kind is DeviceKind.GPU
    meter = GpuMemoryMeter(device).begin(input_mirror_bytes(subject.inputs)) if on_gpu else _CpuMemoryMeter()
    path, prepare = verified_path(subject.model), verified_prepare_path(subject.model)
    load = partial(load_member, subject.member, path, subject.inputs, subject.outputs, device, prepare=prepare)
    traits: dict[str, bool] = {}

    def estimate_tuning(bare: Model) -> Model:
        if not _is_plain_forest(subject.member, unwrap_engine(bare)):
            return bare
        traits["isForest"] = True
        if cache.is_postponed() and isinstance(bare, TabularModel):
            return bare.with_predictor(bare.predictor)  # without the DataFrame, which no engine needs
        return bare

    model = load(cache=cache, adapt=estimate_tuning if subject.is_quick else None)
    loaded = 1
    check_length(name, model, subject.inputs)
    rows = VariedBatches(name, model, subject.inputs, subject.outputs, subject.largest, subject.rows)
    if _can_time_first_call(subject, path, device):
        rows.skip_warm_up(1)  # the server checks the outputs
        if subject.is_quick:
            rows.skip_warm_up(2)  # most such profiles end with this size
    if copies == 1:
        costs = _batch_timer(subject, device, rows, cache)
    else:
        costs = _fusion_timer(subject, device, model, path, copies, cache)
    # A small fused group keeps its members as the fallback, so it holds their weights twice.
    weights = total_model_bytes(path)
    fused_copy = weights if on_gpu and weights <= MAX_SMALL_GROUP_BYTES // 2 else 0
    loaded_bytes = meter.peak_bytes()
    pipe.send(loaded_bytes)
    while True:
        size, measure, turns = pipe.recv()
        while loaded < turns:
            rows.add_copy(load(cache=cache))
            loaded += 1
        if measure:
            found = {**costs(size), **traits, "engine": ",".join(cache.list_active())}
            memory_bytes = _estimate_cell_bytes(subject, device, loaded_bytes, meter.peak_bytes())
            pipe.send({**found, "memoryBytes": memory_bytes + fused_copy, **meter.extra_fields()})
            continue
        compute = rows.batch(size)
        pipe.send(size)
        while not pipe.poll():
            compute()


def _estimate_cell_bytes(subject: ProfiledMember, device: Device, loaded_bytes: int, peak_bytes: int) -> int:
    """Add the CUDA graphs that a quick profile has not captured. They need the model's working memory once more."""
    lacks_graphs = device.kind is DeviceKind.GPU and subject.is_quick
    return peak_bytes + max(0, peak_bytes - loaded_bytes) if lacks_graphs else peak_bytes


def _can_time_first_call(subject: ProfiledMember, path: Path, device: Device) -> bool:
    """Return whether a warm-up is not worth its time. A large row takes seconds, to which a first call adds little."""
    if not is_slow_to_warm_up(subject.member, path, device):
        return False
    return subject.is_quick or has_large_rows((*subject.inputs, *subject.outputs))


def _is_plain_forest(member: Member, model: Model) -> bool:
    """Return whether a model consists of trees, without steps of a pipeline that have no engine."""
    if not isinstance(model, TabularModel):
        return False
    if model.estimator.takes_frame and find_compiled_pipeline(model) is None:
        return False
    return model.estimator.read_forest is not None or member.model.format == ModelFormat.CATBOOST


def _fusion_timer(
    subject: ProfiledMember, device: Device, model: Model, path: Path, copies: int, cache: TuningCache
) -> Callable[[int], dict[str, float]]:
    """Return a function that times copies of a member at a batch size, both fused and sequentially."""
    from ensemble_runtime.models.engines.autotune import time_calls
    from ensemble_runtime.models.members.fusion import SequentialModel, fuse_members

    if device.kind is DeviceKind.GPU:
        from ensemble_runtime.commands.profiling.gpu import measure_fused_on_gpu  # lazy: needs the CUDA driver

        return measure_fused_on_gpu(
            subject.member, path, subject.inputs, subject.outputs, device, subject.largest, copies, cache
        )
    inputs, outputs = subject.inputs, subject.outputs
    group = FusionGroup([subject.member] * copies, [model] * copies, [path] * copies, inputs, outputs, device)
    fused_model = fuse_members(group, subject.largest, cache)
    fused, sequential = (
        VariedBatches(subject.member.name, each, inputs, outputs * copies, subject.largest, subject.rows)
        for each in (fused_model, SequentialModel(group.models))
    )

    def costs(size: int) -> dict[str, float]:
        seconds, unfused = time_calls([fused.batch(size), sequential.batch(size)])
        return {"seconds": seconds, "apartSeconds": unfused}

    return costs


def _batch_timer(
    subject: ProfiledMember, device: Device, rows: VariedBatches, cache: TuningCache
) -> Callable[[int], dict[str, float]]:
    """Return a function that times a batch size."""
    # The cost of a text or a variable shape differs from row to row, so a sample needs more batches.
    is_uneven = any(spec.text or not spec.fixed for spec in subject.inputs) and bool(subject.rows)
    limit = (QUICK_SECONDS if subject.is_quick else MAX_SECONDS) * (2 if is_uneven else 1)
    mean = partial(_mean_seconds, min_runs=MIN_UNEVEN_RUNS if is_uneven else MIN_RUNS, max_seconds=limit)
    # Capturing and verifying the CUDA graphs of a cell for each batch size would take most of a first start.
    if device.kind is DeviceKind.GPU and not subject.is_quick:
        from ensemble_runtime.commands.profiling.gpu import GpuProfiler  # lazy: needs the CUDA driver

        profiler = GpuProfiler(subject.member, rows.adapter.model, subject.inputs, subject.outputs, cache, subject.rows)
        return lambda size: profiler.seconds(size, mean)
    return lambda size: {"seconds": mean(rows.batch(size))}


def _mean_seconds(compute: Callable[[], object], min_runs: int, max_seconds: float) -> float:
    """Return the mean seconds per batch. Throughput depends on all batches, including the slow ones."""
    start, runs = time.perf_counter(), 0
    while True:
        compute()
        runs, spent = runs + 1, time.perf_counter() - start
        if (runs >= min_runs and spent >= MIN_SECONDS) or runs >= MAX_RUNS or spent >= max_seconds:
            return spent / runs


class _CpuMemoryMeter:
    """Measures the peak growth of this process's anonymous memory."""

    def __init__(self) -> None:
        reset_peak_memory()
        self._baseline = read_process_memory()["RssAnon"]

    def peak_bytes(self) -> int:
        now = read_process_memory()
        return now["RssAnon"] + max(0, now["VmHWM"] - now["VmRSS"]) - self._baseline

    def extra_fields(self) -> dict[str, int]:
        return {"baselineBytes": self._baseline}


class GpuMemoryMeter:
    """Measures the growth of a process's GPU memory, including what the allocators of torch and ONNX Runtime cache.

    Where NVML does not report the process, it measures the drop in free memory, which other programs disturb.
    """

    def __init__(self, device: Device) -> None:
        from ensemble_runtime.models.devices import nvidia  # NVML bindings are optional

        self._device = device
        self._read_process_bytes = partial(nvidia.read_process_bytes, str(device.uuid))
        self._free_before = read_free_bytes(device)
        self._used_before = self._read_process_bytes()
        self._shared_bytes = 0
        self._context = 0
        self.pid: int | None = None
        """NVML's ID of the measured process."""

    def begin(self, shared_bytes: int = 0) -> Self:
        """Create this process's CUDA context, and record its size with `shared_bytes` that a GPU's members share."""
        self.pid = find_nvml_pid(self._device)
        self._shared_bytes = shared_bytes
        self._context = self.peak_bytes()
        return self

    def peak_bytes(self) -> int:
        """Return the growth since the meter was created."""
        if self.pid is None:
            growth = self._free_before - read_free_bytes(self._device)
        else:
            growth = self._read_process_bytes().get(self.pid, 0) - self._used_before.get(self.pid, 0)
        return max(0, growth + self._shared_bytes)

    def extra_fields(self) -> dict[str, int]:
        """Return the other memory fields of a record: no baseline, and the size of the CUDA context."""
        return {"baselineBytes": 0, "contextBytes": self._context}


def read_free_bytes(gpu: Device) -> int:
    """Return the free memory of a GPU."""
    from ensemble_runtime.models.devices import nvidia  # NVML bindings are optional

    return nvidia.find_gpu(str(gpu.uuid)).free_bytes


def find_nvml_pid(gpu: Device) -> int | None:
    """Create this process's CUDA context, and return the value for `GpuMemoryMeter.pid`."""
    from ensemble_runtime.models.devices import nvidia  # NVML bindings are optional

    return nvidia.find_own_pid(str(gpu.uuid))


def import_libraries(member: Member) -> None:
    """Import the libraries of the member's format. Loading the member reports any that are missing."""
    preload(preload_modules([member]))
    # Each of these reads the metadata of all packages, which takes longer than profiling a small member.
    BACKENDS.list_names()
    ENGINES.list_names()
    if member.model.trained_with:
        read_installed_versions()
