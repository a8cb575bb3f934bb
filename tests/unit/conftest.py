"""Fixtures: the planner problems of the benchmarks, and a CLI runner."""

from __future__ import annotations

import importlib.util
import subprocess
import sys
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout
from io import StringIO
from pathlib import Path
from types import ModuleType

import pytest

from ensemble_operator.planner import Problem
from ensemblectl.cli.main import main
from support.progress_lines import drop_progress


@pytest.fixture(scope="session")
def cases() -> ModuleType:
    path = Path(__file__).parents[2] / "benchmarks" / "planner" / "planner_cases.py"
    spec = importlib.util.spec_from_file_location("planner_cases", path)
    assert spec and spec.loader
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.fixture(scope="session")
def draw(cases: ModuleType) -> Callable[..., Problem]:
    """Return a function from a seed to a random problem, with keywords max_devices and max_members."""
    random_problem: Callable[..., Problem] = cases.random_problem
    return random_problem


@pytest.fixture
def ensemblectl(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., subprocess.CompletedProcess[str]]:
    """Run `ensemblectl` with an empty cache, in this process to save the start-up time."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("COLUMNS", "200")

    def run(*arguments: object) -> subprocess.CompletedProcess[str]:
        monkeypatch.setattr(sys, "argv", ["ensemblectl", *map(str, arguments)])
        monkeypatch.setattr(sys, "excepthook", sys.excepthook)  # typer replaces it
        with (
            redirect_stdout(StringIO()) as stdout,
            redirect_stderr(StringIO()) as stderr,
            pytest.raises(SystemExit) as exited,
        ):
            main()
        messages = drop_progress(stderr.getvalue())
        return subprocess.CompletedProcess(sys.argv, exited.value.code, stdout.getvalue(), messages)

    return run
