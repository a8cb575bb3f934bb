"""Fusion groups on the CUDA stubs, fused or on separate streams."""

from __future__ import annotations

import gc
import weakref
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from ensemble_runtime.commands.profiling.gpu import measure_fused_on_gpu
from ensemble_runtime.config import Cell, Combination, Predictions, RuntimeConfig
from ensemble_runtime.data.storage.cache import fetch_member
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.engines.cuda import fused as module
from ensemble_runtime.models.engines.cuda import torch_graphs
from ensemble_runtime.models.engines.cuda.fused import ConcurrentExecutor
from ensemble_runtime.models.engines.cuda.streams import padded_sizes
from ensemble_runtime.server.cells.instances import GpuInstance
from ensemble_runtime.server.cells.prediction_process import create_instance
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.doorbells import Doorbells
from support.gpu.deferred_torch import CORE, DeferredTorchStream
from support.gpu.fake_gpu import DEVICE, AbsentGpu
from support.gpu.member_checks import (
    CLASSES,
    LARGE,
    LARGEST,
    SMALL,
    GpuGroup,
    Member,
    check_group,
    request_ids,
    stream_executor,
)

pytestmark = pytest.mark.slow


@pytest.fixture(params=["onnx", "pt"])
def suffix(gpu: AbsentGpu, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> str:
    monkeypatch.setattr(torch_graphs, "TorchStream", partial(DeferredTorchStream, gpu))
    return str(request.param)


def create_group(folder: Path, suffix: str, width: int) -> GpuGroup:
    return GpuGroup(folder, suffix, width, DEVICE if suffix == "onnx" else CORE)


@pytest.mark.parametrize("width", [SMALL, LARGE], ids=["small rows", "large rows"])
@pytest.mark.parametrize("is_fused", [True, False], ids=["fused", "separate streams"])
def test_group_outputs_match_members(
    suffix: str, tmp_path: Path, width: int, is_fused: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_MAX_TIME_RATIO", np.inf if is_fused else 0)
    group = create_group(tmp_path, suffix, width)
    executor = group.executor()
    assert isinstance(executor, ConcurrentExecutor) is not is_fused
    check_group(group, executor)


def test_unfused_members_share_one_upload(
    gpu: AbsentGpu, suffix: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_MAX_TIME_RATIO", 0)
    monkeypatch.setattr(module, "select_executor", in_streams)
    group = create_group(tmp_path, suffix, LARGE)
    executor, x = group.executor(), group.members[0].x
    gpu.clear()
    executor.begin(slice(4, 9), request_ids(slice(4, 9)))()()
    group.check(slice(4, 9))
    assert [(up.host, up.size) for up in gpu.crossed if not up.down] == [(x[4:].ctypes.data, 5 * x[0].nbytes)]


def in_streams(member, inputs, adapter, largest, uploads, cache):
    uploads.cuda.make_current()
    return stream_executor(adapter, uploads, padded_sizes(largest))


@pytest.fixture
def streamed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Force the fused model, with a stream executor."""
    monkeypatch.setattr(module, "_MAX_TIME_RATIO", np.inf)
    monkeypatch.setattr(module, "select_executor", in_streams)


@pytest.mark.usefixtures("streamed")
def test_only_the_sum_is_downloaded_unless_members_are_requested(gpu: AbsentGpu, suffix: str, tmp_path: Path) -> None:
    group, rows = create_group(tmp_path, suffix, SMALL), slice(4, 9)
    executor, size = group.executor(), 5 * CLASSES * 4
    gpu.clear()
    assert executor.begin(rows, request_ids(rows), individually=False)()() is None
    assert [down for _, down in gpu.down] == [size]
    group.check_mean(rows)
    assert all(np.isnan(outputs).all() for outputs in group.adapter.outputs)
    gpu.clear()
    executor.begin(rows, request_ids(rows))()()
    assert [down for _, down in gpu.down] == 4 * [size]
    group.check(rows)


@pytest.mark.usefixtures("streamed")
def test_non_finite_sum_downloads_member_outputs(suffix: str, tmp_path: Path) -> None:
    group, rows = GpuGroup(tmp_path, suffix, SMALL, DEVICE if suffix == "onnx" else CORE, overflowing=1), slice(4, 9)
    executor, x = group.executor(), group.members[0].x
    x[rows] = 0
    x[6] = 255
    bad = executor.begin(rows, request_ids(rows), individually=False)()()
    assert bad is not None and bad.tolist() == [False, False, True, False, False]
    is_finite = [np.isfinite(outputs[rows]).all(axis=1).tolist() for outputs in group.adapter.outputs]
    assert is_finite == [[True] * 5, [True, True, False, True, True], [True] * 5]


def test_members_stay_unfused_if_fused_model_does_not_fit(
    gpu: AbsentGpu, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_MAX_TIME_RATIO", np.inf)
    group = GpuGroup(tmp_path, "onnx", LARGE, DEVICE, before=lambda: gpu.stub.stub_limit(gpu.stub.stub_held()))
    executor = group.executor()
    assert isinstance(executor, ConcurrentExecutor)
    check_group(group, executor)


def test_fusion_cost_is_reported_only_if_fusion_is_faster(
    gpu: AbsentGpu, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = Member(tmp_path, "onnx", SMALL, DEVICE)
    subject = member.member, member.path, member.inputs, member.outputs, DEVICE, LARGEST, 2
    monkeypatch.setattr(module, "_MAX_TIME_RATIO", np.inf)
    costs = measure_fused_on_gpu(*subject)
    assert all(costs(size).keys() == {"seconds", "apartSeconds"} for size in (1, 2, LARGEST))
    monkeypatch.setattr(module, "_MAX_TIME_RATIO", 0)
    with pytest.raises(ModelInvalidError, match="not faster when fused"):
        measure_fused_on_gpu(*subject)


def test_members_of_a_large_group_are_released_after_fusion(
    gpu: AbsentGpu, suffix: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_MAX_TIME_RATIO", np.inf)
    group = GpuGroup(tmp_path, suffix, LARGE, DEVICE if suffix == "onnx" else CORE, keep_members=False)
    own = [weakref.ref(member.model) for member in group.members]
    for member in group.members:
        del member.model
    executor = group.executor()
    gpu.kept.clear()  # the enqueued work has finished
    gc.collect()
    assert [model() for model in own] == [None] * 3
    check_group(group, executor)


@pytest.mark.parametrize("is_fused", [True, False], ids=["fused", "separate streams"])
@pytest.mark.parametrize("count", [2, 3], ids=["beside another", "alone"])
def test_prediction_process_serves_group(
    gpu: AbsentGpu, tmp_path: Path, is_fused: bool, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The instance is created from a configuration, with or without an additional unfused member."""
    monkeypatch.setattr(module, "_MAX_TIME_RATIO", np.inf if is_fused else 0)
    members = [Member(tmp_path, "onnx", SMALL, DEVICE, seed) for seed in range(3)]
    names = [each.member.name for each in members]
    arena = Arena.create(
        RuntimeConfig(
            name="e",
            members=tuple(each.member for each in members),
            inputs=members[0].inputs,
            outputs=members[0].outputs,
            devices=(DEVICE,),
            cells=tuple(Cell(device="gpu0", member=name, batch_size=LARGEST) for name in names),
            folds=(tuple(names[:count]),),
            combination=Combination(predictions=Predictions.VALUES),
        )
    )
    bells = Doorbells.create(1, polling=[0])
    models = {each.member.name: fetch_member(each.member, tmp_path) for each in members}
    instance = create_instance(arena, (0, 1, 2), DEVICE, models, bells)
    assert isinstance(instance, GpuInstance)
    x = members[0].x
    arena.input_rows(0)[: len(x)] = x
    cells, batches, rows = (0, 2)[: 4 - count], (slice(0, 5), [7, 9]), [0, 1, 2, 3, 4, 7, 9]
    for individually in (False, True):
        begun = [
            instance.begin(cell, batch, request_ids(batch, 9 * cell), individually=individually)
            for cell in cells
            for batch in batches
        ]
        assert [batch.result() for batch in begun] == [None] * len(begun)
        if count == len(members):
            mean = np.mean([each.expected for each in members], axis=0)
            np.testing.assert_allclose(arena.output_rows(0)[rows], mean[rows], rtol=1e-4, atol=1e-2)
    for i, each in enumerate(members):
        np.testing.assert_allclose(arena.member_rows(i, 0)[rows], each.expected[rows], rtol=1e-4, atol=1e-2)
