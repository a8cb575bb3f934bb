"""Stream executors on a GPU, in every format, with and without CUDA graphs.

The same checks run on the CUDA stubs in tests/integration/runtime/models/partition/test_gpu_executors.py.
"""

from __future__ import annotations

import os
import random
import time
from pathlib import Path

import numpy as np
import pytest

from ensemble_runtime.commands.profiling.gpu import GpuProfiler
from ensemble_runtime.config import IN_FLIGHT, Device
from ensemble_runtime.models.devices.cuda import CudaContext
from ensemble_runtime.models.engines.cuda.executor import BatchExecutor
from ensemble_runtime.models.engines.cuda.memory import DeviceInputs
from ensemble_runtime.models.engines.cuda.selection import select_executor
from ensemble_runtime.server.cells.instances import GpuInstance
from support.gpu.member_checks import (
    FORMATS,
    LARGE,
    LARGEST,
    ROWS,
    SMALL,
    Member,
    check_batches,
    check_heap_neighbor,
    check_sharing,
    request_ids,
)


@pytest.fixture(params=FORMATS)
def suffix(gpu: Device, request: pytest.FixtureRequest) -> str:
    """Depend on `gpu`, which binds this process before torch is imported."""
    if request.param != "onnx":
        pytest.importorskip("torch")
    return str(request.param)


@pytest.mark.parametrize("graphs", [True, False], ids=["graphs", "operators"])
@pytest.mark.parametrize("width", [SMALL, LARGE], ids=["small rows", "large rows"])
def test_each_batch_uses_its_own_rows(gpu: Device, suffix: str, tmp_path: Path, width: int, graphs: bool) -> None:
    """UINT8 inputs are uploaded as bytes, whatever the model computes in."""
    member = Member(tmp_path, suffix, width, gpu)
    adapter = member.adapter()
    check_batches(member, adapter, member.executor(adapter, DeviceInputs(CudaContext(), [member.x]), graphs=graphs))


def test_members_of_all_formats_share_uploaded_rows(gpu: Device, tmp_path: Path) -> None:
    pytest.importorskip("torch")
    members = [Member(tmp_path, suffix, LARGE, gpu) for suffix in FORMATS]
    check_sharing(members, DeviceInputs(CudaContext(), [members[0].x]), members[0].x)


def test_table_on_the_heap_leaves_its_neighbors_copyable(gpu: Device) -> None:
    check_heap_neighbor()


def test_members_run_concurrently_in_one_process(gpu: Device, tmp_path: Path) -> None:
    """Each member uses its fastest executor, captured in its own thread, with several batches in flight."""
    pytest.importorskip("torch")
    members = [Member(tmp_path, suffix, LARGE, gpu) for suffix in FORMATS]
    x = members[0].x
    uploads, adapters = DeviceInputs(CudaContext(), [x]), [member.adapter(x) for member in members]

    def executor(cell: int) -> BatchExecutor:
        return select_executor(members[cell].member, members[cell].inputs, adapters[cell], LARGEST, uploads)

    bell = os.eventfd(0)
    instance = GpuInstance(dict(enumerate(adapters)), executor, bell)
    rng = random.Random(0)
    for turn in range(100):
        places = sorted(rng.sample(range(ROWS), IN_FLIGHT * LARGEST))
        batches = [places[i::IN_FLIGHT] for i in range(IN_FLIGHT)]
        begun = [
            (cell, rows, instance.begin(cell, rows, request_ids(rows, 1000 * turn + 10 * i)))
            for i, rows in enumerate(batches)
            for cell in range(len(members))
        ]
        for cell, rows, running in begun:
            assert running.result() is None
            members[cell].check(adapters[cell], rows)
            adapters[cell].outputs[0][rows] = np.nan
    os.close(bell)


def test_profiler_times_copies_separately(gpu: Device, suffix: str, tmp_path: Path) -> None:
    member = Member(tmp_path, suffix, LARGE, gpu)

    def mean(compute: object) -> float:
        assert callable(compute)
        begin = time.perf_counter()
        for _ in range(50):
            compute()
        return (time.perf_counter() - begin) / 50

    found = GpuProfiler(member.member, member.model, member.inputs, member.outputs).seconds(LARGEST, mean)
    assert found.keys() in ({"seconds"}, {"seconds", "uploadSeconds", "downloadSeconds"})
    assert all(0 < seconds < 1 for seconds in found.values())
