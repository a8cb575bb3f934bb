"""Profiles that lack fusion costs are completed once, by the next planning run."""

from __future__ import annotations

from contextlib import redirect_stdout
from dataclasses import replace
from hashlib import sha256
from io import StringIO
from pathlib import Path

import numpy as np
import onnx
import pytest
import yaml
from onnx import TensorProto, helper, numpy_helper
from rich.console import Console

from ensemble_operator.planner.solve import make_plan
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_operator.profiles.table import build_table
from ensemble_runtime.commands.messages.profiling import ProfileRequest
from ensemble_runtime.commands.profiling.profiler import profile
from ensemble_runtime.config import DeviceKind
from ensemblectl.cli.commands.profile import show_profiles
from ensemblectl.cli.output import OutputFormat
from ensemblectl.running.local import planning
from ensemblectl.running.local.devices import discover_local_devices
from ensemblectl.running.local.measured_plans import MeasuredPlan, load_measured_plan, save_measured_plan
from ensemblectl.running.local.planning import PlanningInput, prepare_planning
from ensemblectl.running.local.profile_store import ProfileStore, get_default_root, read_cpu_model
from ensemblectl.util.reports.plan_tables import render_plan

SECONDS = {1: 1e-4, 8: 2e-4}


def net(path: Path, seed: int) -> Path:
    weights = np.random.default_rng(seed).normal(size=(4, 3)).astype("f4")
    graph = helper.make_graph(
        [helper.make_node("MatMul", ["x", "w"], ["y"])],
        "net",
        [helper.make_tensor_value_info("x", TensorProto.FLOAT, ["n", 4])],
        [helper.make_tensor_value_info("y", TensorProto.FLOAT, ["n", 3])],
        [numpy_helper.from_array(weights, "w")],
    )
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), path)
    return path


@pytest.fixture
def manifest(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Write three folds, with profiles in the format of the first release."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    paths = [net(tmp_path / f"{i}.onnx", i) for i in range(3)]
    tensor = {"datatype": "FP32"}
    spec = {
        "members": [
            {"name": path.stem, "model": {"uri": path.as_uri(), "format": "ONNX"}, "batchSizes": list(SECONDS)}
            for path in paths
        ],
        "inputs": [{"name": "x", "shape": [4], **tensor}],
        "outputs": [{"name": "y", "shape": [3], **tensor}],
        "combination": {"predictions": "Values"},
        "devices": {"kinds": ["CPU"]},
    }
    kinds = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "folds"}}
    file = tmp_path / "folds.yaml"
    file.write_text(yaml.safe_dump({**kinds, "spec": spec}))
    device = next(device for device in discover_local_devices(1) if device.kind is DeviceKind.CPU)
    for path in paths:
        points = tuple(Point(size, seconds, 2**20) for size, seconds in SECONDS.items())
        known = Profile(sha256(path.read_bytes()).hexdigest(), device.type, "FP32", points)
        ProfileStore(get_default_root(), read_cpu_model()).save(known)
    return file


def points(prepared: PlanningInput) -> list[Point]:
    return [point for profile in prepared.profiles.profiles.values() for point in profile.points]


@pytest.mark.extended
def test_only_missing_fusion_costs_are_measured_once(manifest: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = prepare_planning(manifest, [])
    assert make_plan(first.problem).problem.folded == (("0", "1", "2"),)
    assert all(point.further_seconds > 0 and point.seconds == SECONDS[point.batch_size] for point in points(first))

    check_reports_show_fusion(manifest, first)

    monkeypatch.setattr(planning.Profiler, "measure", lambda *_, **__: pytest.fail("profiled again"))
    assert points(prepare_planning(manifest, [])) == points(first)
    check_measured_plan_is_kept(first)


def check_reports_show_fusion(manifest: Path, known: PlanningInput) -> None:
    text = StringIO()
    Console(file=text, width=120).print(render_plan(make_plan(known.problem)))
    assert "0, 1, 2: 3 members" in text.getvalue()
    shown = StringIO()
    with redirect_stdout(shown):
        show_profiles(manifest, [], refresh=False, pairs=False, output=OutputFormat.TABLE)
    assert "time per fused member" in shown.getvalue()


@pytest.mark.slow
def test_added_batch_size_gets_a_fusion_cost(manifest: Path) -> None:
    """The size may come from another ensemble's profile, or from an interrupted measurement."""
    prepare_planning(manifest, [])
    digest = sha256((manifest.parent / "0.onnx").read_bytes()).hexdigest()
    store = ProfileStore(get_default_root(), read_cpu_model(), row_bytes=16)
    device = next(device for device in discover_local_devices(1) if device.kind is DeviceKind.CPU)
    store.save(Profile(digest, device.type, "FP32", (Point(64, 4e-4, 2**20),)))
    wanted = yaml.safe_load(manifest.read_text())
    for member in wanted["spec"]["members"]:
        member["batchSizes"] = [1, 8, 64]
    manifest.write_text(yaml.safe_dump(wanted))
    after = prepare_planning(manifest, [])
    assert sorted(point.batch_size for point in points(after)) == [1] * 3 + [8] * 3 + [64] * 3
    assert all(point.further_seconds > 0 for point in points(after))


def check_measured_plan_is_kept(known: PlanningInput) -> None:
    """Check that a plan from the first release's `plan --measure` is still used."""
    bare = (
        replace(profile, architecture=None, points=tuple(replace(p, further_seconds=0.0) for p in profile.points))
        for profile in known.profiles.profiles.values()
    )
    before = replace(known, profiles=build_table(bare))
    for plan in (make_plan(before.problem), make_plan(known.problem)):
        assert save_measured_plan(before, MeasuredPlan(plan, 5.0))
        found = load_measured_plan(known)
        assert found is not None and found.plan.matrix == plan.matrix
        assert found.plan.problem.folded == plan.problem.folded


@pytest.mark.extended
def test_only_changed_or_added_members_are_profiled(manifest: Path, capsys: pytest.CaptureFixture[str]) -> None:
    prepare_planning(manifest, [])
    wanted = yaml.safe_load(manifest.read_text())
    members = wanted["spec"]["members"]
    added = net(manifest.parent / "3.onnx", 3)
    members.append(members[0] | {"name": "3", "model": members[0]["model"] | {"uri": added.as_uri()}})
    manifest.write_text(yaml.safe_dump(wanted))
    net(manifest.parent / "1.onnx", 4)
    capsys.readouterr()
    after = prepare_planning(manifest, [])
    assert [line.split()[1] for line in capsys.readouterr().err.splitlines() if "profiled" in line] == ["1", "3"]
    assert make_plan(after.problem).problem.folded == (("0", "1", "2", "3"),)


def test_missing_model_is_planned_from_its_stored_profile(
    manifest: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(planning, "check_members", lambda *_: None)  # it passed the check while it existed
    text = manifest.read_text()
    for path in manifest.parent.glob("*.onnx"):
        digest = sha256(path.read_bytes()).hexdigest()
        text = text.replace(f"uri: {path.as_uri()}", f"sha256: {digest}\n      uri: {path.as_uri()}")
        path.unlink()
    manifest.write_text(text)
    assert {point.further_seconds for point in points(prepare_planning(manifest, []))} == {0.0}
    assert "without this profile" in capsys.readouterr().err


@pytest.mark.parametrize(("seconds", "is_fusable"), [(0.03, True), (18.0, False)])
def test_large_outputs_get_a_fusion_cost_without_a_measurement(
    tmp_path: Path, seconds: float, is_fusable: bool
) -> None:
    """The model does not have these tensors, so running it would fail."""
    model = {"uri": net(tmp_path / "fold.onnx", 0).as_uri(), "format": "ONNX"}
    request = {
        "members": [{"name": "fold", "model": model}],
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 128, 128, 128]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [14, 128, 128, 128]}],
        "devices": [{"name": "cpu0", "kind": "CPU", "type": "cpu-1", "memoryBytes": 2**30, "cores": [0]}],
        "batchSizes": [1],
        "known": [{"batchSize": 1, "seconds": seconds, "memoryBytes": 2**20}],
        "folds": True,
    }
    records = profile(ProfileRequest.model_validate(request), tmp_path / "cache")
    costs = [record["furtherSeconds"] for record in records if record.get("architecture")]
    assert costs == ([seconds] if is_fusable else [])
