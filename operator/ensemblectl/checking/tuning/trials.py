"""Runs members on rows of a file, each in a process of its own that is bound to a device, as in serving."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.commands.profiling.processes import (
    GpuMemoryMeter,
    MeasuringProcess,
    import_libraries,
    wait_for_messages,
)
from ensemble_runtime.config import Device, DeviceKind, Member, RuntimeConfig
from ensemble_runtime.config.calibration import TensorRange
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.config.member import Engines
from ensemble_runtime.data.storage.cache import FetchedModel, verified_path, verified_prepare_path
from ensemble_runtime.data.tables.unknown_categories import Reports, collect_unknown_categories, find_unknown_rows
from ensemble_runtime.errors import DataError, EnsembleError
from ensemble_runtime.models.backends.attributes import read_attributes
from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.backends.checks import check_outputs, classify_errors
from ensemble_runtime.models.devices.binding import thread_count
from ensemble_runtime.models.devices.resources import read_process_memory, trim_heap
from ensemble_runtime.models.engines.guard import unwrap_engine
from ensemble_runtime.models.members.loader import load_member
from ensemble_runtime.util.cpu_features import select_weight_bits

_BATCH_SIZE, _LARGE_ROW_BATCH_SIZE, _LARGE_ROW_BYTES = 32, 8, 2**16
"""Larger batches of large rows, such as images, take no less time per row."""
_RETIMED_TEXT_BATCHES = 4
_PROGRESS_SECONDS = 0.2
_MIN_TIMED_SECONDS = 0.1
"""Shorter trials are repeated, because one interruption could otherwise decide between two precisions."""


@dataclass(frozen=True)
class Trial:
    """One member, in one precision, on some rows."""

    member: Member
    model: FetchedModel
    rows: Array
    calibrates: bool = False
    """Whether to record the ranges of activations."""


@dataclass(frozen=True)
class TrialResult:
    """The outcome of a trial."""

    outputs: list[Array]
    seconds: float
    """The device time of all rows."""
    memory_bytes: int
    ranges: dict[str, tuple[TensorRange, float]] = field(default_factory=dict)
    """The quantization of each activation, with its estimated error."""
    unknown_categories: Counter[str] = field(default_factory=Counter)
    """The rows with an unknown category, by column."""


def run_trials(
    config: RuntimeConfig, folder: Path, trials: Sequence[Trial], on_rows: Callable[[int, int], None]
) -> list[TrialResult | EnsembleError]:
    """Run trials in order, each on the next free device on which its member has a cell.

    Args:
        config: The ensemble.
        folder: For the i-th input, `i.npy` holds all values in one dimension, `i.shapes.npy` each row's shape, and
            `i.nan.npy` whether it has NaN.
        trials: The trials.
        on_rows: Called with the index of a trial, and a number of rows that it has finished.
    """
    allowed = {(cell.member, cell.device) for cell in config.cells}
    # The threads of a stacking model, or of a transform that combines, do not survive a fork.
    can_fork = config.combination.model is None and rule_traits(config.combination.rule).combines
    waiting = dict(enumerate(trials))
    running: dict[MeasuringProcess, tuple[int, Device]] = {}
    results = {}
    try:
        while waiting or running:
            busy = [device for _, device in running.values()]
            for device in config.devices:
                index = next((i for i, x in waiting.items() if (x.member.name, device.name) in allowed), None)
                if index is not None and device not in busy:
                    trial = waiting.pop(index)
                    arguments = config, folder, trial, device
                    process = MeasuringProcess(trial.member, device, _run_process, *arguments, can_fork=can_fork)
                    running[process] = index, device
            for process in wait_for_messages(running):
                index, _ = running[process]
                message = _receive_message(process)
                if isinstance(message, int):
                    on_rows(index, message)
                else:
                    results[index] = message
                    del running[process]
                    process.end()
    finally:
        for process in running:
            process.end()
    return [results[i] for i in range(len(trials))]


def _receive_message(process: MeasuringProcess) -> Any:
    """Return a number of finished rows, the result, or the error. One trial's failure does not end the others."""
    try:
        return process.receive("running the data")
    except EnsembleError as error:
        return error


def _run_process(pipe: Connection, config: RuntimeConfig, folder: Path, trial: Trial, device: Device) -> None:
    import_libraries(trial.member)
    with classify_errors(f"member '{trial.member.name}' failed on the data", EnsembleError):
        pipe.send(_run_trial(config, folder, trial, device, pipe.send))


def _run_trial(
    config: RuntimeConfig, folder: Path, trial: Trial, device: Device, on_rows: Callable[[int], None]
) -> TrialResult:
    gpu_meter = GpuMemoryMeter(device).begin() if device.kind is DeviceKind.GPU else None
    before, member, recorder = _read_resident_bytes(), trial.member, _ActivationRecorder(device)
    size = _select_batch_size(config, member)
    if trial.calibrates:  # single rows have no padding
        member, size = member.model_copy(update={"engines": Engines(disable=("*",))}), 1
    outputs = config.combination.to_member_outputs(config.outputs)
    model = load_member(
        *(member, verified_path(trial.model), config.inputs, outputs, device, config.combination.predictions),
        prepare=verified_prepare_path(trial.model),
        adapt=recorder.attach if trial.calibrates else _require_precision,
    )
    recorder.is_recording = True
    # CPU time excludes other programs, but includes the waiting of parallel threads.
    clock = time.process_time if gpu_meter is None and thread_count(device) == 1 else time.perf_counter
    parts: list[list[Array]] = []
    order: list[int] = []
    times: list[float] = []
    unknown_categories = Counter[str]()
    reported, reported_at = 0, time.monotonic()
    read_batches = partial(_read_batches, folder, len(config.inputs), trial.rows, size)
    for positions, batch in read_batches():
        if not parts and not trial.calibrates:
            model.predict(batch)  # warm-up
        with collect_unknown_categories() as reports:
            start = clock()
            results = model.predict(batch)
            times.append(clock() - start)
        unknown_categories += _count_unknown_rows(reports, len(positions))
        check_outputs(member.name, results, config.outputs, len(positions))
        parts.append([x.astype(spec.numpy) for x, spec in zip(results, config.outputs, strict=True)])
        order += positions
        if time.monotonic() - reported_at > _PROGRESS_SECONDS or len(order) == len(trial.rows):
            on_rows(len(order) - reported)
            reported, reported_at = len(order), time.monotonic()
    seconds = sum(times)
    has_varying_lengths = _tokenizes_text(config, member)
    if not trial.calibrates and (has_varying_lengths or seconds < _MIN_TIMED_SECONDS):
        limit = _RETIMED_TEXT_BATCHES if has_varying_lengths else None
        batches = [batch for _, batch in islice(read_batches(), limit)]
        seconds = len(trial.rows) * _time_warm_rows(model, batches, times, clock)
    joined = [join_rows(own)[np.argsort(order)] for own in zip(*parts, strict=True)]
    memory = _read_resident_bytes() - before if gpu_meter is None else gpu_meter.peak_bytes()
    return TrialResult(joined, seconds, max(0, memory), recorder.fit(), unknown_categories)


def _select_batch_size(config: RuntimeConfig, member: Member) -> int:
    row_bytes = sum(spec.row_bytes for spec in config.inputs)
    limit = _LARGE_ROW_BATCH_SIZE if row_bytes >= _LARGE_ROW_BYTES else _BATCH_SIZE
    planned = next(cell.batch_size for cell in config.cells if cell.member == member.name)
    return min(limit, planned)


def _tokenizes_text(config: RuntimeConfig, member: Member) -> bool:
    return member.prepare is not None and any(spec.text for spec in config.inputs)


def _time_warm_rows(
    model: Model, batches: Sequence[list[Array]], first_times: Sequence[float], clock: Callable[[], float]
) -> float:
    """Repeat a trial's first batches, and return the seconds per row of their fastest runs.

    OpenVINO compiles INT8 kernels for each new number of tokens. That doubles the time of a short trial, but a server
    pays it only once.
    """
    times = list(first_times[: len(batches)])
    deadline = clock() + _MIN_TIMED_SECONDS - sum(first_times)
    while True:
        for index, batch in enumerate(batches):
            start = clock()
            model.predict(batch)
            times[index] = min(times[index], clock() - start)
        if clock() >= deadline:
            return sum(times) / sum(len(batch[0]) for batch in batches)


def _count_unknown_rows(reports: Reports, rows: int) -> Counter[str]:
    return Counter({column: len(found) for (_, column), found in find_unknown_rows(reports, rows).items()})


def join_rows(parts: Sequence[Array]) -> Array:
    """Concatenate the batches of an output.

    Raises:
        DataError: Their rows differ in shape.
    """
    if len({part.shape[1:] for part in parts}) > 1:
        raise DataError("data: the outputs of the rows differ in shape; use inputs of one size, for images --resize")
    return np.concatenate(parts)


def _require_precision(model: Model) -> Model:
    if read_attributes(unwrap_engine(model)).ignores_precision:
        raise EnsembleError("no engine runs it in this precision both correctly and faster")
    return model


def _read_resident_bytes() -> int:
    """Return the resident memory, including mapped weights, without the heap that loading has freed."""
    trim_heap()
    return read_process_memory()["VmRSS"]


def _read_batches(folder: Path, inputs: int, rows: Array, size: int) -> Iterator[tuple[list[int], list[Array]]]:
    """Yield batches of rows that have the same shapes, with their positions in `rows`."""
    shapes = [np.load(folder / f"{i}.shapes.npy") for i in range(inputs)]
    starts = [np.concatenate(([0], own.prod(axis=1).cumsum())) for own in shapes]

    def read(i: int, chosen: Array) -> Array:
        values = np.load(folder / f"{i}.npy", mmap_mode="r")  # unmapped again, so that it counts as no memory
        return np.array([values[starts[i][row] : starts[i][row + 1]].reshape(shapes[i][row]) for row in chosen])

    # In 16 bits, one NaN sends its whole batch to the FP32 reference, which would hide the errors of the other rows.
    incomplete = np.logical_or.reduce([np.load(folder / f"{i}.nan.npy") for i in range(inputs)])
    groups: dict[tuple[bool, bytes], list[int]] = {}
    for position, row in enumerate(rows):
        groups.setdefault((incomplete[row], b"".join(own[row].tobytes() for own in shapes)), []).append(position)
    for positions in (group[i : i + size] for group in groups.values() for i in range(0, len(group), size)):
        yield positions, [read(i, rows[positions]) for i in range(inputs)]


class _ActivationRecorder:
    """Stands in for the session of an ONNX model, and records the inputs of its layers."""

    def __init__(self, device: Device) -> None:
        self.is_recording = False
        """False while loading probes the model with synthetic rows."""
        self._device = device
        self._statistics: dict[str, Any] = {}

    def attach(self, model: Any) -> Model:
        from ensemble_runtime.models.backends.onnx.provider import create_session, session_options
        from ensemble_runtime.models.backends.onnx.quantization import ChannelStatistics, find_layers

        if not read_attributes(model).runs_file:
            return model  # type: ignore[no-any-return]
        graph = model.read_graph()
        can_convolve = select_weight_bits() == 8  # the engine for 7 bits quantizes only matrix multiplications
        for name, layers in find_layers(graph).items():
            if can_convolve or not layers[0].is_convolution:
                self._statistics[name] = ChannelStatistics(layers)
        for name in self._statistics.keys() - {value.name for value in graph.graph.output}:
            graph.graph.output.add().name = name
        self._session = create_session(graph.SerializeToString(), self._device, session_options(self._device))
        return model.with_session(self, is_converted=False)  # type: ignore[no-any-return]

    def run(self, names: Sequence[str], inputs: dict[str, Array], _options: object = None) -> list[Array]:
        recorded = self._statistics if self.is_recording else {}
        results: list[Array] = self._session.run([*names, *recorded], inputs)
        for statistics, values in zip(recorded.values(), results[len(names) :], strict=True):
            statistics.add(values)
        return results[: len(names)]

    def fit(self) -> dict[str, tuple[TensorRange, float]]:
        return {name: found for name, statistics in self._statistics.items() if (found := statistics.fit())}
