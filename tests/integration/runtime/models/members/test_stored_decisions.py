"""A second start repeats no trial load, conversion or timing of trees and fused groups."""

from __future__ import annotations

import lightgbm
import numpy as np
import onnx
import pytest
from onnx import TensorProto, helper, numpy_helper

from ensemble_runtime.config import Engines, Member, ModelSource, OutputKind, Predictions
from ensemble_runtime.data.storage import artifacts
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.trees import backend
from ensemble_runtime.models.engines import autotune
from ensemble_runtime.models.engines.fusion.group import FusionGroup
from ensemble_runtime.models.engines.trees import compiled, nodes
from ensemble_runtime.models.engines.trees import onnx as onnx_trees
from ensemble_runtime.models.engines.tuning_cache import CACHE_BYTES, TuningCache
from ensemble_runtime.models.members import loader, postprocess
from ensemble_runtime.models.members.fusion import fuse_members
from ensemble_runtime.models.members.loader import load_member
from ensemble_runtime.server.shm.rings import SharedText
from support.engines import fake_timings

ROWS = np.random.default_rng(0).normal(size=(600, 8)).astype(np.float32)


@pytest.fixture(autouse=True)
def engine_cache(tmp_path, monkeypatch):
    monkeypatch.setenv(artifacts.FOLDER_VARIABLE, str(tmp_path / "cache"))
    monkeypatch.setattr(artifacts, "_MIN_FREE_BYTES", 0)


def create_cache(*, may_postpone: bool = False) -> TuningCache:
    cache = TuningCache(SharedText(memoryview(bytearray(CACHE_BYTES))))
    cache.may_postpone = may_postpone
    return cache


def test_trees_keep_their_engine_for_each_batch_size(tmp_path, core, spec, monkeypatch):
    settings = {"verbose": -1, "num_threads": 1, "min_data_in_leaf": 2}
    booster = lightgbm.train(settings, lightgbm.Dataset(ROWS, np.sin(ROWS).sum(axis=1)), 40)

    def load(name, cache):
        path = tmp_path / name  # a process never repeats the trial load of one path
        booster.save_model(path)
        member = Member(name="m", model=ModelSource(uri=path.as_uri(), format="LightGBM"))
        return load_member(member, path, (spec("input", 8),), (spec("prediction", 1),), core, cache=cache)

    postponed = create_cache(may_postpone=True)
    with monkeypatch.context() as patch:
        patch.setattr(compiled, "load_kernel", lambda: pytest.fail("a compilation would delay the first response"))
        load("postponed.txt", postponed)
    assert postponed.is_postponed()
    assert postponed.list_active() == ["reference"]

    # The kernel wins all four batch sizes, and ONNX Runtime takes the last three from it.
    challenger_seconds = iter([*[0.5, 0.5, 0.5, 0.5], *[2.0, 0.5, 0.5, 0.5]])
    monkeypatch.setattr(nodes, "time_calls", lambda *_: [1.0, next(challenger_seconds)])
    first = create_cache()
    load("first.txt", first)
    assert first.list_active() == ["trees.cpu.numba", "trees.cpu.onnxruntime"]

    monkeypatch.setattr(autotune._Tournament, "run", None)
    monkeypatch.setattr(onnx_trees, "convert_to_onnx", None)
    monkeypatch.setattr(backend, "_try_in_child", None)
    restarted = create_cache(may_postpone=True)
    load("restarted.txt", restarted)
    assert restarted.is_postponed()  # building the stored engines would delay the first response too
    second = create_cache()
    model = load("second.txt", second)
    assert second["engine"] == first["engine"]
    for count in (1, 600):
        np.testing.assert_allclose(model.predict([ROWS[:count]])[0][:, 0], booster.predict(ROWS[:count]), atol=1e-5)


def test_decision_of_a_fused_group_depends_on_all_its_files(tmp_path, core, spec, monkeypatch):
    inputs = (spec("x", 8),)
    outputs = (spec("y", 2**14),)

    def load(seed):
        weights = np.random.default_rng(seed).normal(size=(8, 2**14)).astype(np.float32)
        x = helper.make_tensor_value_info("x", TensorProto.FLOAT, ["rows", 8])
        y = helper.make_tensor_value_info("y", TensorProto.FLOAT, ["rows", 2**14])
        operators = [helper.make_node("MatMul", ["x", "w"], ["y"])]
        graph = helper.make_graph(operators, "linear", [x], [y], [numpy_helper.from_array(weights, "w")])
        path = tmp_path / f"{seed}.onnx"
        onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), path)
        member = Member(name=f"m{seed}", model=ModelSource(uri=path.as_uri(), format="ONNX"))
        member = member.model_copy(update={"engines": Engines(disable=("*.stacked",))})
        return member, load_member(member, path, inputs, outputs, core), path

    def fuse(seeds, cache):
        members, models, paths = zip(*map(load, seeds), strict=True)
        fuse_members(FusionGroup(members, models, paths, inputs, outputs, core), 8, cache)
        return cache

    fake_timings(monkeypatch, lambda: [1.0, 0.5])
    assert fuse([0, 1], create_cache()).list_active() == ["onnx.fusion.merged"]
    monkeypatch.setattr(autotune._Tournament, "run", None)
    assert fuse([0, 1], create_cache(may_postpone=True)).list_active() == ["onnx.fusion.merged"]
    assert fuse([0, 2], create_cache(may_postpone=True)).is_postponed()


def test_large_model_is_probed_once_and_checked_at_each_start(onnx_mlp, core, spec, monkeypatch):
    path = onnx_mlp()
    member = Member(name="m", model=ModelSource(uri=path.as_uri(), format="ONNX"))
    output = spec("y", 3).model_copy(update={"kind": OutputKind.MULTI_CLASS})
    monkeypatch.setattr(loader, "LARGE_MODEL_BYTES", 1)
    probes = []

    def probe(*_):
        probes.append(1)
        return [np.float32([[0.5, 0.5, 7.0]])]

    monkeypatch.setattr(postprocess, "_probe", probe)
    for _ in range(2):
        with pytest.raises(ModelInvalidError, match="expected probabilities"):
            load_member(member, path, (spec("x", 4),), (output,), core, Predictions.PROBABILITIES)
    assert len(probes) == 1
