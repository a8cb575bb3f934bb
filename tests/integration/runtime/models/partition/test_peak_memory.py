"""The profile of a device pair covers a cell's peak memory, including loading."""

from __future__ import annotations

import multiprocessing
import os
import pickle
import select
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from subprocess import PIPE, Popen
from types import ModuleType

import onnx
import psutil
import pytest

from ensemble_runtime.commands import partition as report
from ensemble_runtime.commands.messages.profiling import PartitionRequest
from ensemble_runtime.commands.partition import report_partitions
from ensemble_runtime.commands.profiling import peak_memory
from ensemble_runtime.commands.profiling.peak_memory import PartitionedCell, PeakMemory, measure_peak_memory
from ensemble_runtime.commands.profiling.processes import GpuMemoryMeter
from ensemble_runtime.config import (
    Device,
    Member,
    ModelFormat,
    ModelSource,
    Partition,
    PartitionObjective,
)
from ensemble_runtime.config.capacity.sizes import GPU_CELL_BYTES
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.partition.execute.executor import PROCESS_BYTES
from ensemble_runtime.models.partition.graph import parse_graph

MIB = 2**20
HIDDEN, LAYERS, STEPS, ROWS = 512, 4, 12, 2
MEMORY = Partition(objective=PartitionObjective.MEMORY, latency_ms=60_000)


def cover_peak(record, found, *, on_gpu):
    raised = dict(record)
    report._cover_peak_memory(raised, found, on_gpu)
    return raised


def request_of(models: ModuleType, folder: Path, devices: tuple[Device, Device], hidden: int) -> PartitionRequest:
    path = folder / "model.onnx"
    onnx.save(models.stacked("LSTM", hidden, LAYERS, STEPS), str(path))
    member = Member(name="m", model=ModelSource(uri=path.as_uri(), format=ModelFormat.ONNX), partition=MEMORY)
    return PartitionRequest(member=member, batch_sizes=(ROWS,), devices=devices, chart=False)


CELL = """
import multiprocessing
import os
import pickle
import sys
from ensemble_runtime.models.devices.binding import bind
from ensemble_runtime.commands.profiling.processes import import_libraries
from ensemble_runtime.commands.profiling.peak_memory import PartitionedCell
cell = pickle.load(sys.stdin.buffer)
bind(cell.devices[0])
import_libraries(cell.member)
print("begins", flush=True)
assert sys.stdin.readline() == "go\\n"
from ensemble_runtime.models.partition.partitioned_model import load_partitioned
model = load_partitioned(*vars(cell).values())
import numpy as np
model.predict([np.zeros((cell.batch_size, *cell.inputs[0].shape), np.float32)])
print("ready", flush=True)
sys.stdin.readline()
"""
"""A worker that binds its device and imports its format's libraries before it loads the model."""


def private(process: psutil.Process) -> int:
    """Return the unique set size of a process and its children."""
    found = 0
    for one in (process, *process.children()):
        with suppress(psutil.Error):
            found += one.memory_full_info().uss
    return found


@pytest.mark.slow
def test_cell_stays_within_profiled_memory(
    recurrent_models: ModuleType, two_devices: tuple[Device, Device], tmp_path: Path
) -> None:
    request = request_of(recurrent_models, tmp_path, two_devices, HIDDEN)
    (record,) = report_partitions(request, tmp_path / "cache")
    size = (tmp_path / "model.onnx").stat().st_size
    profiled = record["memoryBytes"] + record["secondBytes"]
    assert size > 30 * MIB and profiled > record["choice"]["otherBytes"] + PROCESS_BYTES + size

    graph = parse_graph(onnx.load(tmp_path / "model.onnx"), {"x": (ROWS, STEPS, HIDDEN)})
    cell = report._to_cell(request, tmp_path / "model.onnx", graph, ROWS, record["memoryBytes"])
    with Popen([sys.executable, "-c", CELL], stdin=PIPE, stdout=PIPE) as process:
        assert process.stdin is not None and process.stdout is not None
        try:
            process.stdin.write(pickle.dumps(cell))
            process.stdin.flush()
            assert process.stdout.readline() == b"begins\n"
            seen = psutil.Process(process.pid)
            before = most = private(seen)
            process.stdin.write(b"go\n")
            process.stdin.flush()
            while not select.select([process.stdout], [], [], 0.01)[0]:
                most = max(most, private(seen))
            assert process.stdout.readline() == b"ready\n"
            most = max(most, private(seen)) - before
        finally:
            process.kill()
    assert profiled / 3 < most <= profiled


def test_load_failure_is_reported(
    recurrent_models: ModuleType, two_devices: tuple[Device, Device], tmp_path: Path
) -> None:
    request = request_of(recurrent_models, tmp_path, two_devices, 8)
    graph = parse_graph(onnx.load(tmp_path / "model.onnx"), {"x": (ROWS, STEPS, 8)})
    cell = report._to_cell(request, tmp_path / "model.onnx", graph, ROWS, 0)
    (tmp_path / "model.onnx").write_bytes(b"no model")
    with pytest.raises(ModelInvalidError, match="member 'm': cannot be loaded by ONNX Runtime"):
        measure_peak_memory(cell)


@pytest.mark.parametrize(
    ("planned", "found", "kept"),
    [
        ((100, 70), PeakMemory(main_bytes=500, gpu_bytes=0), (100, 400)),
        ((100, 70), PeakMemory(main_bytes=150, gpu_bytes=0), (100, 70)),
    ],
)
def test_unplanned_host_memory_is_charged_to_second_device(
    planned: tuple[int, int], found: PeakMemory, kept: tuple[int, int]
) -> None:
    record = dict(zip(("memoryBytes", "secondBytes"), planned, strict=True))
    assert tuple(cover_peak(record, found, on_gpu=False).values()) == kept


def test_gpu_worker_overhead_is_not_charged_twice() -> None:
    """The pod already requests host memory for a GPU process and for staging its weights."""
    record = {"memoryBytes": 100, "secondBytes": 70}
    found = PeakMemory(main_bytes=GPU_CELL_BYTES + 1000, gpu_bytes=300)
    assert cover_peak(record, found, on_gpu=True) == {"memoryBytes": 300, "secondBytes": 700}
    small = PeakMemory(main_bytes=GPU_CELL_BYTES, gpu_bytes=20)
    assert cover_peak(record, small, on_gpu=True) == record


class Meter(GpuMemoryMeter):
    """A meter that replays GPU readings, and signals that the cell is ready at the last one."""

    def __init__(self, seen: list[int], ready: Callable[[], None]) -> None:
        self._seen, self._ready = seen, ready

    def peak_bytes(self) -> int:
        if len(self._seen) == 1:
            self._ready()
        return self._seen.pop(0) if len(self._seen) > 1 else self._seen[0]


def test_gpu_peak_includes_transient_allocations() -> None:
    ours, theirs = multiprocessing.Pipe()
    main_bytes, gpu_bytes = peak_memory._poll_peak(ours, os.getpid(), Meter([10, 900, 40, 300], lambda: theirs.send(0)))
    assert gpu_bytes == 900 and main_bytes > 0


@pytest.mark.parametrize("most", [300, 700])
def test_cell_is_remeasured_with_its_final_reservation(
    recurrent_models: ModuleType,
    two_devices: tuple[Device, Device],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    most: int,
) -> None:
    """With enough memory the whole graph is measured at once, which uses more than per-operator measurement."""
    loads: list[int] = []

    def loaded(cell: PartitionedCell) -> PeakMemory:
        loads.append(cell.reserved_bytes)
        return PeakMemory(main_bytes=1000 - cell.reserved_bytes, gpu_bytes=300 if cell.reserved_bytes < 250 else most)

    monkeypatch.setattr(peak_memory, "_measure_load", loaded)
    request = request_of(recurrent_models, tmp_path, two_devices, 8)
    graph = parse_graph(onnx.load(tmp_path / "model.onnx"), {"x": (ROWS, STEPS, 8)})
    found = measure_peak_memory(report._to_cell(request, tmp_path / "model.onnx", graph, ROWS, 200))
    assert found == PeakMemory(main_bytes=800, gpu_bytes=most)
    assert loads == ([200, 300] if most == 300 else [200, 300, 700])
