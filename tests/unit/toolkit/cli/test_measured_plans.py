"""The plan cache of `plan --measure`: hits for the same input, misses after any change."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from ensemble_operator.inventory.device import Device
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_operator.profiles.table import build_table
from ensemble_runtime.config import DeviceKind
from ensemblectl.running.local.measured_plans import MeasuredPlan, load_measured_plan, save_measured_plan
from ensemblectl.running.local.planning import PlanningInput, find_best_plans, prepare_planning
from ensemblectl.util.manifests.files import read_manifest


@pytest.fixture
def prepared(manifest: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> PlanningInput:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return prepare_planning(manifest, [])


def test_measured_plan_overrides_predicted_best(
    prepared: PlanningInput, manifest: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert load_measured_plan(prepared) is None
    first, second = find_best_plans(prepared.problem, 2)
    assert save_measured_plan(prepared, MeasuredPlan(second, 123.4))
    found = load_measured_plan(prepare_planning(manifest, []))
    assert found == MeasuredPlan(second, 123.4) and found.plan.digest != first.digest
    assert "plan --measure" in capsys.readouterr().err
    assert save_measured_plan(prepared, MeasuredPlan(first, 234.5))
    assert load_measured_plan(prepared) == MeasuredPlan(first, 234.5)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("seconds: 0.04", "seconds: 0.05"),
        ("a" * 64, "c" * 64),
        ("count: 4", "count: 5"),
        ("shape: [4]", "shape: [5]"),
        ("devices: {", "serving: {hosting: PerDevice}, devices: {"),
    ],
    ids=["profile", "model", "devices", "input", "serving"],
)
def test_changed_input_invalidates_measured_plan(prepared: PlanningInput, manifest: Path, old: str, new: str) -> None:
    assert save_measured_plan(prepared, MeasuredPlan(find_best_plans(prepared.problem)[0], 1.0))
    manifest.write_text(manifest.read_text().replace(old, new).replace("}, devices: {", "}\n  devices: {"))
    assert load_measured_plan(prepare_planning(manifest, [])) is None


def test_partitioned_plan_round_trips(prepared: PlanningInput, manifest: Path) -> None:
    manifest.write_text(
        manifest.read_text().replace("name: small, model", "name: small, partition: {objective: Latency}, model", 1)
    )
    ensemble = read_manifest(manifest).ensemble
    split = ensemble.spec.members[1].partition
    devices = (
        Device("gpu0", "local", DeviceKind.SIMULATED, "A100", 650 << 20),
        Device("cpu0", "local", DeviceKind.CPU, "cpu-1", 1000 << 20, cores=(0,)),
    )
    on_both = Profile("b" * 64, "A100:cpu-1", "FP32", (Point(1, 0.01, 50 << 20, 100 << 20),), split)
    partitionable = replace(
        prepared, ensemble=ensemble, devices=devices, profiles=prepared.profiles.merge(build_table([on_both]))
    )
    (plan,) = find_best_plans(partitionable.problem)
    assert plan.problem.split == {"small"}
    assert save_measured_plan(partitionable, MeasuredPlan(plan, 1.0))
    found = load_measured_plan(partitionable)
    assert found is not None and found.plan.digest == plan.digest
    assert found.plan.problem == plan.problem


@pytest.mark.lengthy
def test_plan_is_not_cached_for_latency_objective(prepared: PlanningInput, manifest: Path) -> None:
    objective = "  objective: {goal: Latency, rate: 10}\n  devices:"
    manifest.write_text(manifest.read_text().replace("  devices:", objective))
    latency_input = prepare_planning(manifest, [])
    assert not save_measured_plan(latency_input, MeasuredPlan(find_best_plans(latency_input.problem)[0], 1.0))
    assert load_measured_plan(latency_input) is None


def test_corrupt_cache_file_is_reported_and_ignored(
    prepared: PlanningInput, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert save_measured_plan(prepared, MeasuredPlan(find_best_plans(prepared.problem)[0], 1.0))
    (file,) = (tmp_path / "cache" / "ensembles" / "plans").iterdir()
    file.write_text(file.read_text()[:-9])
    assert load_measured_plan(prepared) is None
    assert str(file) in capsys.readouterr().err


def test_unwritable_cache_is_reported(
    prepared: PlanningInput, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "cache").write_text("")
    assert not save_measured_plan(prepared, MeasuredPlan(find_best_plans(prepared.problem)[0], 1.0))
    assert "cannot save" in capsys.readouterr().err
