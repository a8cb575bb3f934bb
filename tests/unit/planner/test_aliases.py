"""The planner's released paths and names. The surface test checks that all of them exist, with their signatures."""

from __future__ import annotations

import ast
import importlib
import pickle
import pkgutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from ensemble_operator import planner
from ensemble_operator.planner import Problem, Saving
from ensemble_operator.planner._aliases import ALIASES

ROOT = Path(__file__).parents[3]
PLANNER = "ensemble_operator.planner"


def list_imports(path: Path) -> Iterator[str]:
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


@pytest.mark.lengthy
def test_every_form_of_import_works_in_a_new_process() -> None:
    code = f"""
import sys
import {PLANNER}.plan
assert not {{'numpy', 'ensemble_operator.controller', 'ensemblectl.reports'}} & set(sys.modules)
import {PLANNER}.mend
from {PLANNER} import way_in
from {PLANNER}.mend import mend
from {PLANNER}.search import Budget
assert {PLANNER}.mend.mend is mend
assert way_in.carried(1, 1) == way_in.GATEWAY_REQUESTS
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


@pytest.mark.parametrize("module", sorted(ALIASES))
def test_every_alias_resolves(module: str) -> None:
    for name in ALIASES[module]:
        assert pkgutil.resolve_name(f"{PLANNER}.{module}:{name}") is not None
    assert not hasattr(importlib.import_module(f"{PLANNER}.{module}"), "missing")


def test_released_keywords_reach_the_renamed_parameters(draw: Callable[..., Problem]) -> None:
    from ensemble_operator.planner.instance import build
    from ensemble_operator.planner.pack import worst_fit

    instance = build(draw(3))
    assert worst_fit(instance, level=0).max() == 1
    assert worst_fit(instance=instance, level=1).max() == 2


def test_released_methods_and_properties_work() -> None:
    from ensemble_operator.planner.search import Budget

    budget = Budget(1)
    assert budget.left()
    budget.spend()
    assert not budget.left()
    saving = Saving(1.5, 3, (), "rows/s", 2468.0, 1234.0, 2.0)
    assert saving.told == saving.summary
    assert "1,230 rows/s" in saving.told


def test_pickle_finds_a_class_by_its_released_path() -> None:
    assert pickle.loads(f"c{PLANNER}.plan\nPlan\n.".encode()) is planner.Plan


@pytest.mark.lengthy
def test_the_project_does_not_use_the_aliases() -> None:
    current_modules = {module.name for module in pkgutil.iter_modules(planner.__path__)}
    released = {f"{PLANNER}.{module}" for module in ALIASES.keys() - current_modules}
    released |= {f"{PLANNER}.{module}.{name}" for module in current_modules for name in ALIASES.get(module, ())}
    paths = [path for folder in ("operator", "tests", "benchmarks") for path in (ROOT / folder).rglob("*.py")]
    uses = [
        f"{path.relative_to(ROOT)}: {name}"
        for path in paths
        if path.name != Path(__file__).name and "planner" in path.read_text()
        for name in list_imports(path)
        if name in released or name.rpartition(".")[0] in released
    ]
    assert not uses
