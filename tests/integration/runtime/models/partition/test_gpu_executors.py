"""Stream executors on the CUDA stubs: uploads and downloads overlap with computation."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.commands.profiling.gpu import GpuProfiler
from ensemble_runtime.config import IN_FLIGHT, Engines
from ensemble_runtime.models.devices.cuda import CudaContext
from ensemble_runtime.models.engines.batch_adapter import BatchAdapter
from ensemble_runtime.models.engines.cuda import selection, torch_graphs
from ensemble_runtime.models.engines.cuda.executor import SyncExecutor
from ensemble_runtime.models.engines.cuda.memory import DeviceInputs, contiguous_ranges
from ensemble_runtime.models.engines.cuda.streams import StreamExecutor, padded_sizes
from support.gpu.deferred_torch import CORE, DeferredTorchStream
from support.gpu.fake_gpu import DEVICE, AbsentGpu
from support.gpu.member_checks import CLASSES, LARGE, LARGEST, SMALL, Member, check_batches, check_sharing

pytestmark = pytest.mark.slow


@pytest.fixture(params=["onnx", "pt"])
def suffix(gpu: AbsentGpu, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> str:
    monkeypatch.setattr(torch_graphs, "TorchStream", partial(DeferredTorchStream, gpu))
    monkeypatch.setattr(DeferredTorchStream, "fails_capture", False)
    return str(request.param)


def create_member(folder: Path, suffix: str, width: int = LARGE) -> Member:
    """Create a member. torch members compute on CPU; see `DeferredTorchStream`."""
    return Member(folder, suffix, width, DEVICE if suffix == "onnx" else CORE)


@pytest.fixture
def member(suffix: str, tmp_path: Path) -> Member:
    return create_member(tmp_path, suffix)


@pytest.mark.parametrize("graphs", [True, False], ids=["graphs", "operators"])
@pytest.mark.parametrize("width", [SMALL, LARGE], ids=["small rows", "large rows"])
def test_each_batch_uses_its_own_rows(suffix: str, tmp_path: Path, width: int, graphs: bool) -> None:
    member = create_member(tmp_path, suffix, width)
    adapter = member.adapter()
    check_batches(member, adapter, member.executor(adapter, DeviceInputs(CudaContext(), [member.x]), graphs=graphs))


@pytest.mark.usefixtures("suffix")
def test_members_share_uploaded_rows(gpu: AbsentGpu, tmp_path: Path) -> None:
    members = [create_member(tmp_path, suffix) for suffix in ("onnx", "pt")]
    x = members[0].x
    uploads = DeviceInputs(CudaContext(), [x])
    check_sharing(members, uploads, x)
    first, second = (member.executor(member.adapter(x), uploads, graphs=False) for member in members)
    row = x[0].nbytes
    gpu.clear()
    begun = [first.begin(slice(4, 9), np.arange(5)), second.begin([6, 7, 8, 9, 20], np.array([2, 3, 4, 5, 6]))]
    for finish in [queue() for queue in begun]:
        finish()
    assert [(up.host - x.ctypes.data, up.size) for up in gpu.crossed if not up.down] == [
        (4 * row, 5 * row), (9 * row, row), (20 * row, row)
    ]  # fmt: skip


def test_rows_are_copied_directly_from_pinned_memory(gpu: AbsentGpu, member: Member) -> None:
    adapter = member.adapter()
    executor = member.executor(adapter, DeviceInputs(CudaContext(), [member.x]))
    gpu.clear()
    executor.begin(slice(4, 9), np.arange(5))()()
    up, down = gpu.crossed
    assert (up.host, up.size) == (member.x[4:].ctypes.data, 5 * member.x[0].nbytes), "whole numbers, from their place"
    assert down.size == 5 * CLASSES * 4, "without the rows that filled the batch up"
    assert up.pinned and down.pinned


def test_batches_are_enqueued_while_device_is_busy(gpu: AbsentGpu, tmp_path: Path) -> None:
    """ONNX Runtime synchronizes its stream by default, which would prevent enqueueing further batches."""
    member = create_member(tmp_path, "onnx")
    adapter = member.adapter()
    executor = member.executor(adapter, DeviceInputs(CudaContext(), [member.x]))
    with gpu.held_up():
        batches = [slice(i, i + 3) for i in range(IN_FLIGHT)]
        before = gpu.awaited
        begun = [executor.begin(rows, np.arange(3) + 10 * i) for i, rows in enumerate(batches)]
        finishes = [queue() for queue in begun]
        assert gpu.awaited == before
        gpu.let_go()
        for rows, finish in zip(batches, finishes, strict=True):
            finish()
            member.check(adapter, rows)


def test_unpinnable_memory_is_still_copied(gpu: AbsentGpu, member: Member) -> None:
    gpu.stub.stub_let_pin(0)
    adapter = member.adapter()
    member.executor(adapter, DeviceInputs(CudaContext(), [member.x])).begin(slice(4, 9), np.arange(5))()()
    member.check(adapter, slice(4, 9))


def select_for(member: Member, adapter: BatchAdapter) -> Any:
    return selection.select_executor(
        member.member, member.inputs, adapter, LARGEST, DeviceInputs(CudaContext(), [member.x])
    )


@pytest.fixture
def overlapping_wins(monkeypatch: pytest.MonkeyPatch) -> None:
    """Install a clock on which later measurements are faster. The reference model is measured first."""
    moments = itertools.count(1)
    monkeypatch.setattr(selection.time, "perf_counter", lambda: next(moments) ** 0.5)


@pytest.mark.usefixtures("overlapping_wins")
def test_faster_executor_is_selected_and_model_stays_usable(gpu: AbsentGpu, member: Member) -> None:
    adapter, before = member.adapter(), DeferredTorchStream.captures
    executor = select_for(member, adapter)
    assert isinstance(executor, StreamExecutor)
    captures = gpu.captures + DeferredTorchStream.captures - before
    assert captures == len(padded_sizes(LARGEST))
    executor.begin(slice(0, 5), np.arange(5))()()
    adapter.compute([8, 20])
    member.check(adapter, [0, 1, 2, 3, 4, 8, 20])
    assert gpu.captures + DeferredTorchStream.captures - before == captures, (
        "nothing is captured while others are served"
    )


@pytest.mark.usefixtures("overlapping_wins")
def test_uncapturable_model_runs_eagerly_on_a_stream(
    gpu: AbsentGpu, member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DeferredTorchStream, "fails_capture", True)
    gpu.host_only = {"Conv"}
    adapter, before = member.adapter(), gpu.captures
    executor = select_for(member, adapter)
    assert isinstance(executor, StreamExecutor) and gpu.captures == before
    gpu.host_only = set()
    executor.begin(slice(0, 5), np.arange(5))()()
    member.check(adapter, slice(0, 5))


@pytest.mark.usefixtures("overlapping_wins")
def test_mismatching_executor_falls_back_to_synchronous(gpu: AbsentGpu, member: Member) -> None:
    adapter = member.adapter()
    gpu.stub.stub_let_copies_up(0)
    executor = select_for(member, adapter)
    assert isinstance(executor, SyncExecutor)
    executor.begin(slice(0, 6), np.arange(6))()()
    member.check(adapter, slice(0, 6))


def test_padded_sizes_are_powers_of_two_and_the_maximum() -> None:
    assert padded_sizes(1) == [1]
    assert padded_sizes(6) == [1, 2, 4, 6]
    assert padded_sizes(64) == [1, 2, 4, 8, 16, 32, 64]


@given(st.lists(st.integers(0, 40), min_size=1, unique=True))
def test_contiguous_ranges_cover_rows_in_order(rows: list[int]) -> None:
    found = contiguous_ranges(rows)
    assert [first + i for first, count in found for i in range(count)] == rows
    assert all(a + count != b for (a, count), (b, _) in itertools.pairwise(found)), "no two could cross together"


@pytest.mark.usefixtures("overlapping_wins")
def test_profile_separates_copies_if_streams_are_faster(gpu: AbsentGpu, member: Member) -> None:
    """The timer really runs each function, and returns scripted times."""
    costs, crossed = itertools.cycle([1.0, 0.25, 0.125]), []

    def mean(compute: Callable[[], object]) -> float:
        gpu.clear()
        for _ in range(IN_FLIGHT + 2):
            compute()
        crossed.append((len(gpu.up) > 0, len(gpu.down) > 0))
        return next(costs)

    found = GpuProfiler(member.member, member.model, member.inputs, member.outputs).seconds(4, mean)
    assert found == {"seconds": 1.0, "uploadSeconds": 0.25, "downloadSeconds": 0.125}
    assert crossed[1:3] == [(True, False), (False, True)]
    assert not crossed[0][0], "rows that are there need not cross again"


def test_profile_obeys_disabled_engines(gpu: AbsentGpu, member: Member) -> None:
    disabled = member.member.model_copy(update={"engines": Engines(disable=("*.stream.*",))})
    profiler = GpuProfiler(disabled, member.model, member.inputs, member.outputs)
    assert profiler.seconds(4, lambda _: 0.5) == {"seconds": 0.5}
