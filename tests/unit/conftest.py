"""Makes the planner problems of the benchmarks available to the tests."""

from __future__ import annotations

import importlib.util
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import pytest

from ensemble_operator.planner import Problem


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
