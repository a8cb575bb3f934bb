"""Ctrl-C while a plan is searched for, and plans as tables."""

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
from ensemble_operator.cli.local.planning import defer_first_interrupt, find_best_plans
from ensemble_operator.cli.reports.plan import render_plan
from ensemble_operator.inventory.local import build_simulated_devices
from ensemble_operator.manifests.planning_problem import build_problem
from ensemble_operator.planner.problem import Problem
from ensemble_operator.profiles.table import parse_model_profiles


@pytest.fixture
def problem(manifest: Path) -> Problem:
    read = load_manifest(manifest.read_text(), folder="/")
    devices = build_simulated_devices(read.ensemble.spec.devices.simulated)
    return build_problem(
        read.ensemble.spec, {"big": "a" * 64, "small": "b" * 64}, devices, parse_model_profiles(read.profiles)
    )


def test_the_first_ctrl_c_is_noted_the_second_interrupts(capsys: pytest.CaptureFixture[str]) -> None:
    before = signal.getsignal(signal.SIGINT)
    with defer_first_interrupt() as came:
        assert not came()
        signal.raise_signal(signal.SIGINT)
        assert came()
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGINT)
    assert signal.getsignal(signal.SIGINT) is before
    assert "the best plan so far counts" in capsys.readouterr().err


def test_several_plans_come_best_first_and_differ(problem: Problem) -> None:
    plans = find_best_plans(problem, 3)
    assert len({plan.matrix for plan in plans}) == len(plans) > 1
    assert [plan.rate for plan in plans] == sorted((plan.rate for plan in plans), reverse=True)


def test_without_time_to_search_a_plan_is_less_good_but_serves_everybody(draw: Callable[..., Problem]) -> None:
    problem = draw(0, max_devices=8, max_members=12)
    (searched,), (found,) = find_best_plans(problem), find_best_plans(problem, seconds=0)
    assert 0 < found.rate < searched.rate
    assert all(any(batches) for batches in zip(*found.matrix, strict=True))


@pytest.mark.parametrize("width", [40, 200])
def test_a_table_says_who_runs_where_on_any_terminal(problem: Problem, width: int) -> None:
    (plan,) = find_best_plans(problem)
    text = StringIO()
    Console(file=text, width=width).print(render_plan(plan, measured=320))
    words = text.getvalue().split()
    for word in ("sim0", "sim3", "big", "small", "640", "320", "50%", "3.20x"):
        assert word in words


def test_a_cascade_shows_how_many_members_a_row_sees_and_what_that_gains(
    ensemblectl: Callable[..., CompletedProcess[str]], manifest: Path, tmp_path: Path
) -> None:
    """10 and 4 ms a batch of 1 and 40 and 10 ms of 8, on four devices: 640 rows/s where both see all."""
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
    assert "a row sees 1.25 of 2 members" in table and "2.50x over all members for every row" in table
    assert "1.2 of 2" in page.read_text() and "members asked together" in page.read_text()
