"""The examples of a property test depend on `ENSEMBLES_SEED`, and on nothing else."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.tiers import ROOT

pytestmark = pytest.mark.lengthy

PROPERTY_TEST = """
import importlib, os
from hypothesis import given, settings, strategies

importlib.import_module(os.environ.get("ALSO_IMPORT", "os"))

def test_property():
    print("\\nexample", settings().database, settings().suppress_health_check)
    draw()

@given(strategies.text(), strategies.integers())
def draw(text, number):
    print("example", ascii(text), number)
"""


def run_property_test(folder: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run a test with the project's conftest.py, in an environment that has no sign of CI."""
    (folder / "conftest.py").write_text("from settings import pytest_configure, pytest_terminal_summary")
    (folder / "settings.py").write_text((ROOT / "tests" / "conftest.py").read_text())
    (folder / "test_property.py").write_text(PROPERTY_TEST)
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT / "tests"), **variables}
    command = [sys.executable, "-m", "pytest", "--quiet", "--capture=no"]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)


def list_examples(run: subprocess.CompletedProcess[str]) -> list[str]:
    assert run.returncode == 0, run.stdout + run.stderr
    return re.findall(r"^example .*", run.stdout, re.MULTILINE)


@pytest.fixture(scope="module")
def default_examples(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    return list_examples(run_property_test(tmp_path_factory.mktemp("default")))


def test_neither_ci_nor_other_imports_change_the_examples(tmp_path: Path, default_examples: list[str]) -> None:
    run = run_property_test(tmp_path, CI="true", ALSO_IMPORT="ensemble_operator.planner")

    assert len(default_examples) > 100
    assert list_examples(run) == default_examples


def test_printed_seed_replays_other_examples(tmp_path: Path, default_examples: list[str]) -> None:
    first = run_property_test(tmp_path, ENSEMBLES_SEED="7")
    replay = run_property_test(tmp_path, ENSEMBLES_SEED="7", CI="true")

    assert "ENSEMBLES_SEED=7" in first.stdout
    assert list_examples(first) != default_examples
    assert list_examples(replay) == list_examples(first)


def test_seed_must_be_an_integer(tmp_path: Path) -> None:
    run = run_property_test(tmp_path, ENSEMBLES_SEED="new")

    assert run.returncode == pytest.ExitCode.USAGE_ERROR
    assert "ENSEMBLES_SEED: got 'new'" in run.stderr
