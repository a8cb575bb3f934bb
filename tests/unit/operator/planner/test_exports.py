"""The supported API of the planner package."""

from __future__ import annotations

import inspect
import subprocess
import sys

from ensemble_operator import planner


def test_exports_resolve_and_are_not_submodules() -> None:
    assert not [name for name in planner.__all__ if inspect.ismodule(getattr(planner, name))]


def test_importing_plan_does_not_load_numpy_or_scipy() -> None:
    code = "import sys, ensemble_operator.planner; assert not {'numpy', 'scipy'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)
