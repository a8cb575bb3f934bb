"""Plan search, its interruption, and plan tables."""

from __future__ import annotations

import json
import signal
from collections.abc import Callable
from io import StringIO
from pathlib import Path
from subprocess import CompletedProcess

import pytest
from rich.console import Console

from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.inventory.simulated import build_simulated_devices
from ensemble_operator.manifests.planning_problem import build_problem
from ensemble_operator.planner import Problem
from ensemble_operator.profiles.table import parse_model_profiles
from ensemblectl.running.local.planning import defer_first_interrupt, find_best_plans
from ensemblectl.util.reports.plan_tables import render_plan


@pytest.fixture
def problem(manifest: Path) -> Problem:
    read = load_manifest(manifest.read_text(), folder="/")
    devices = build_simulated_devices(read.ensemble.spec.devices.simulated)
    return build_problem(
        read.ensemble.spec, {"big": "a" * 64, "small": "b" * 64}, devices, parse_model_profiles(read.profiles)
    )


@pytest.mark.lengthy
def test_first_ctrl_c_is_deferred_and_second_interrupts(capsys: pytest.CaptureFixture[str]) -> None:
    before = signal.getsignal(signal.SIGINT)
    with defer_first_interrupt() as interrupted:
        assert not interrupted()
        signal.raise_signal(signal.SIGINT)
        assert interrupted()
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGINT)
    assert signal.getsignal(signal.SIGINT) is before
    assert "best plan so far" in capsys.readouterr().err


def test_plans_are_distinct_and_sorted_by_rate(problem: Problem) -> None:
    plans = find_best_plans(problem, 3)
    assert len({plan.matrix for plan in plans}) == len(plans) > 1
    assert [plan.rate for plan in plans] == sorted((plan.rate for plan in plans), reverse=True)


def test_zero_time_limit_still_places_every_member(draw: Callable[..., Problem]) -> None:
    problem = draw(0, max_devices=8, max_members=12)
    (searched,), (found,) = find_best_plans(problem), find_best_plans(problem, seconds=0)
    assert 0 < found.rate < searched.rate
    assert all(any(batches) for batches in zip(*found.matrix, strict=True))


@pytest.mark.parametrize("width", [40, 200])
def test_plan_table_is_complete_at_any_width(problem: Problem, width: int) -> None:
    (plan,) = find_best_plans(problem)
    text = StringIO()
    Console(file=text, width=width).print(render_plan(plan, measured=320))
    words = text.getvalue().split()
    for word in ("sim0", "sim3", "big", "small", "640", "320", "50%", "3.20x"):
        assert word in words


def test_cascade_plan_reports_members_per_row_and_gain(
    ensemblectl: Callable[..., CompletedProcess[str]], manifest: Path, tmp_path: Path
) -> None:
    """Without a cascade, the fixture's four devices serve 640 rows/s."""
    plain = ensemblectl("plan", manifest, "-o", "json")
    assert "cascade" not in json.loads(plain.stdout)
    stages = "{sameAnswer: Always, stages: [[small], [big]], reached: [1, 0.25]}"
    manifest.write_text(
        manifest.read_text().replace("  devices:", f"  combination: {{cascade: {stages}}}\n  devices:", 1)
    )
    page = tmp_path / "plan.html"
    found = json.loads(ensemblectl("plan", manifest, "-o", "json", "--html", page).stdout)
    cascade = found["cascade"]
    assert (cascade["membersPerRow"], cascade["members"], cascade["withoutCascade"]) == (1.25, 2, pytest.approx(640))
    assert cascade["stages"] == [{"reached": 1.0, "members": ["small"]}, {"reached": 0.25, "members": ["big"]}]
    assert cascade["gain"] == pytest.approx(found["rate"] / 640) and found["rate"] == pytest.approx(1600)
    table = ensemblectl("plan", manifest).stdout
    assert "1.25 of 2 members" in table and "2.50x" in table
    assert "1.2 of 2" in page.read_text() and "Cascade" in page.read_text()
