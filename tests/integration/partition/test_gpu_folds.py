"""Folds on a GPU that is not there: as one model, or side by side as without a fold, with the same answers."""

from __future__ import annotations

import gc
import weakref
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from ensemble_runtime.config import Cell, Combination, Predictions, RuntimeConfig
from ensemble_runtime.engines.cuda import fused as module
from ensemble_runtime.engines.cuda import torch_graphs
from ensemble_runtime.engines.cuda.fused import ConcurrentExecutor
from ensemble_runtime.engines.cuda.streams import padded_sizes
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.profiling.gpu import measure_fused_on_gpu
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.doorbells import Doorbells
from ensemble_runtime.storage.cache import fetch_member
from ensemble_runtime.workers.instances import GpuInstance
from ensemble_runtime.workers.prediction_process import create_instance
from support.gpu.deferred_torch import CORE, DeferredTorchStream
from support.gpu.fake_gpu import DEVICE, AbsentGpu
from support.gpu.member_checks import CLASSES, LARGE, LARGEST, SMALL, Fold, Member, check_fold, numbers, stream_executor

pytestmark = pytest.mark.slow


@pytest.fixture(params=["onnx", "pt"])
def suffix(gpu: AbsentGpu, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> str:
    monkeypatch.setattr(torch_graphs, "TorchStream", partial(DeferredTorchStream, gpu))
    return str(request.param)


def made(folder: Path, suffix: str, width: int) -> Fold:
    return Fold(folder, suffix, width, DEVICE if suffix == "onnx" else CORE)


@pytest.mark.parametrize("width", [SMALL, LARGE], ids=["small rows", "large rows"])
@pytest.mark.parametrize("as_one", [True, False], ids=["as one", "side by side"])
def test_members_answer_as_they_do_alone(
    suffix: str, tmp_path: Path, width: int, as_one: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_MAX_TIME_RATIO", np.inf if as_one else 0)
    fold = made(tmp_path, suffix, width)
    way = fold.way()
    assert isinstance(way, ConcurrentExecutor) is not as_one
    check_fold(fold, way)


def test_rows_cross_once_for_members_that_go_their_own_ways(
    gpu: AbsentGpu, suffix: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_MAX_TIME_RATIO", 0)
    monkeypatch.setattr(module, "select_executor", in_streams)
    fold = made(tmp_path, suffix, LARGE)
    way, x = fold.way(), fold.members[0].x
    gpu.clear()
    way.begin(slice(4, 9), numbers(slice(4, 9)))()()
    fold.check(slice(4, 9))
    assert [(up.host, up.size) for up in gpu.crossed if not up.down] == [(x[4:].ctypes.data, 5 * x[0].nbytes)]


def in_streams(member, inputs, adapter, largest, uploads):
    uploads.cuda.make_current()
    return stream_executor(adapter, uploads, padded_sizes(largest))


@pytest.fixture
def streamed(monkeypatch: pytest.MonkeyPatch) -> None:
    """As one model, whose rows go up and come down in streams."""
    monkeypatch.setattr(module, "_MAX_TIME_RATIO", np.inf)
    monkeypatch.setattr(module, "select_executor", in_streams)


@pytest.mark.usefixtures("streamed")
def test_only_their_sum_comes_down_where_nobody_wants_more(gpu: AbsentGpu, suffix: str, tmp_path: Path) -> None:
    fold, rows = made(tmp_path, suffix, SMALL), slice(4, 9)
    way, size = fold.way(), 5 * CLASSES * 4
    gpu.clear()
    assert way.begin(rows, numbers(rows), individually=False)()() is None
    assert [down for _, down in gpu.down] == [size]
    fold.check_mean(rows)
    assert all(np.isnan(answers).all() for answers in fold.adapter.outputs)
    gpu.clear()
    way.begin(rows, numbers(rows))()()
    assert [down for _, down in gpu.down] == 4 * [size]
    fold.check(rows)


@pytest.mark.usefixtures("streamed")
def test_where_a_sum_is_no_number_each_members_answer_follows(suffix: str, tmp_path: Path) -> None:
    fold, rows = Fold(tmp_path, suffix, SMALL, DEVICE if suffix == "onnx" else CORE, dazzled=1), slice(4, 9)
    way, x = fold.way(), fold.members[0].x
    x[rows] = 0
    x[6] = 255
    bad = way.begin(rows, numbers(rows), individually=False)()()
    assert bad is not None and bad.tolist() == [False, False, True, False, False]
    sound = [np.isfinite(answers[rows]).all(axis=1).tolist() for answers in fold.adapter.outputs]
    assert sound == [[True] * 5, [True, True, False, True, True], [True] * 5]


def test_where_there_is_no_room_for_one_model_more_members_serve_as_before(
    gpu: AbsentGpu, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_MAX_TIME_RATIO", np.inf)
    fold = Fold(tmp_path, "onnx", LARGE, DEVICE, before=lambda: gpu.stub.stub_limit(gpu.stub.stub_held()))
    way = fold.way()
    assert isinstance(way, ConcurrentExecutor)
    check_fold(fold, way)


def test_what_copies_take_is_told_where_they_are_quicker_as_one(
    gpu: AbsentGpu, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = Member(tmp_path, "onnx", SMALL, DEVICE)
    subject = member.member, member.path, member.inputs, member.outputs, DEVICE, LARGEST, 2
    monkeypatch.setattr(module, "_MAX_TIME_RATIO", np.inf)
    costs = measure_fused_on_gpu(*subject)
    assert all(costs(size).keys() == {"seconds", "apartSeconds"} for size in (1, 2, LARGEST))
    monkeypatch.setattr(module, "_MAX_TIME_RATIO", 0)
    with pytest.raises(ModelInvalidError, match="no quicker as one model"):
        measure_fused_on_gpu(*subject)


def test_the_device_holds_their_weights_once(
    gpu: AbsentGpu, suffix: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_MAX_TIME_RATIO", np.inf)
    fold = made(tmp_path, suffix, LARGE)
    own = [weakref.ref(member.model) for member in fold.members]
    for member in fold.members:
        del member.model
    way = fold.way()
    gpu.kept.clear()  # what was queued is done
    gc.collect()
    assert [model() for model in own] == [None] * 3
    check_fold(fold, way)


@pytest.mark.parametrize("as_one", [True, False], ids=["as one", "side by side"])
@pytest.mark.parametrize("count", [2, 3], ids=["beside another", "alone"])
def test_a_cell_of_the_runtime_serves_them(
    gpu: AbsentGpu, tmp_path: Path, as_one: bool, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As a prediction process makes it from its configuration, beside a member that is no fold, or without any."""
    monkeypatch.setattr(module, "_MAX_TIME_RATIO", np.inf if as_one else 0)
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
            instance.begin(cell, batch, numbers(batch, 9 * cell), individually=individually)
            for cell in cells
            for batch in batches
        ]
        assert [batch.result() for batch in begun] == [None] * len(begun)
        if count == len(members):
            mean = np.mean([each.right for each in members], axis=0)
            np.testing.assert_allclose(arena.output_rows(0)[rows], mean[rows], rtol=1e-4, atol=1e-2)
    for i, each in enumerate(members):
        np.testing.assert_allclose(arena.member_rows(i, 0)[rows], each.right[rows], rtol=1e-4, atol=1e-2)
