"""The fused groups of a plan do not depend on what was profiled before."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from hashlib import sha256
from pathlib import Path

import numpy as np
import onnx
import pytest
import yaml
from onnx import TensorProto, helper, numpy_helper

from ensemble_operator.planner.solve import make_plan
from ensemblectl.running.local import profiling
from ensemblectl.running.local.planning import PlanningInput, prepare_planning

COLUMNS = 512
"""A square matrix of this size has the 1 MiB from which a model shares its layers."""
Start = Callable[..., PlanningInput]


def write_net(path: Path, *layers: tuple[int, int]) -> Path:
    """Write a chain of matrix products, given the seed and the width of each."""
    nodes, weights = [], []
    tensor, columns = "x", COLUMNS
    for index, (seed, width) in enumerate(layers):
        matrix = np.random.default_rng(seed).normal(size=(columns, width)) / columns
        weights.append(numpy_helper.from_array(matrix.astype("f4"), f"w{index}"))
        nodes.append(helper.make_node("MatMul", [tensor, f"w{index}"], [f"y{index}"]))
        tensor, columns = f"y{index}", width
    inputs = [helper.make_tensor_value_info("x", TensorProto.FLOAT, ["n", COLUMNS])]
    outputs = [helper.make_tensor_value_info(tensor, TensorProto.FLOAT, ["n", columns])]
    graph = helper.make_graph(nodes, "net", inputs, outputs, weights)
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), path)
    return path


@pytest.fixture
def heads(tmp_path: Path) -> list[Path]:
    """Three networks on one backbone. Their architectures differ, so only their layers can group them."""
    return [write_net(tmp_path / f"m{i}.onnx", (0, COLUMNS), (i + 1, i + 2), (i + 1, 1)) for i in range(3)]


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list:
    """The profiling requests of the latest start."""
    sent, run = [], profiling.run_runtime_command

    def record(command, request):
        sent.append(request)
        return run(command, request)

    monkeypatch.setattr(profiling, "run_runtime_command", record)
    return sent


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, requests: list) -> Start:
    def prepare(paths: Sequence[Path], cache: str = "cache", *, quick: bool = True) -> PlanningInput:
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / cache))
        members = []
        for path in paths:
            model = {"uri": path.as_uri(), "format": "ONNX" if path.suffix == ".onnx" else "LightGBM"}
            model["sha256"] = sha256(path.read_bytes()).hexdigest()
            members.append({"name": path.stem, "model": model, "batchSizes": [1], "engines": {"disable": ["*"]}})
        spec = {
            "members": members,
            "inputs": [{"name": "x", "datatype": "FP32", "shape": [COLUMNS]}],
            "outputs": [{"name": "y", "datatype": "FP32", "shape": [1]}],
            "combination": {"predictions": "Values"},
            "devices": {"kinds": ["CPU"], "max": 1},
        }
        kinds = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "folds"}}
        (tmp_path / "folds.yaml").write_text(yaml.safe_dump({**kinds, "spec": spec}))
        requests.clear()
        return prepare_planning(tmp_path / "folds.yaml", [], quick=quick)

    return prepare


def plan_groups(prepared: PlanningInput) -> tuple[tuple[str, ...], ...]:
    return make_plan(prepared.problem).problem.folded


def test_heads_are_fused_whatever_was_served_before(start: Start, heads: list[Path], requests: list) -> None:
    assert plan_groups(start(heads, "empty")) == (("m0", "m1", "m2"),)

    ((key, alone),) = start(heads[:1]).profiles.profiles.items()
    pair = start(heads[:2])
    assert plan_groups(pair) == (("m0", "m1"),)
    assert pair.profiles.get(*key).points[0].seconds == alone.points[0].seconds, "only the missing part is measured"

    assert plan_groups(start(heads)) == (("m0", "m1", "m2"),)
    assert [member.name for request in requests for member in request.members] == ["m2"]

    assert plan_groups(start(heads)) == (("m0", "m1", "m2"),)
    assert not requests


def test_full_profiles_of_an_earlier_release_get_layers_once(
    start: Start, heads: list[Path], requests: list, tmp_path: Path
) -> None:
    members = [*heads[:2], write_net(tmp_path / "small.onnx", (9, 1))]
    start(members)
    root = tmp_path / "cache" / "ensembles" / "profiles"
    for path in list(root.glob("*/*/*.json")):  # the quick profiles
        stored = json.loads(path.read_text())
        del stored["layers"], stored["hasNoLayers"], stored["architecture"]
        stored["points"] = [{"batchSize": 1, "seconds": 5.0, "memoryBytes": 2**20}]
        path.write_text(json.dumps(stored))
        path.parent.rename(root / path.parent.name)

    assert plan_groups(start(members, quick=False)) == (("m0", "m1"),)
    assert [len(request.known) for request in requests] == [1, 1, 1]

    start(members, quick=False)
    assert not requests


def test_forest_that_was_served_alone_is_fused(start: Start, requests: list, tmp_path: Path) -> None:
    import lightgbm

    rows = np.random.default_rng(0).normal(size=(60, COLUMNS))
    folds = [tmp_path / "m0.txt", tmp_path / "m1.txt"]
    for column, path in enumerate(folds):
        lightgbm.train({"verbose": -1, "num_threads": 1}, lightgbm.Dataset(rows, rows[:, column]), 2).save_model(path)

    start(folds[:1])
    prepared = start(folds)

    assert plan_groups(prepared) == (("m0", "m1"),)
    first, second = (profile.points[0] for profile in prepared.profiles.profiles.values())
    assert first.further_seconds / first.seconds == pytest.approx(second.further_seconds / second.seconds)
    start(folds)
    assert not requests
