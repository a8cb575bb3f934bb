"""Runs a script that stands for a user's notebook, in an interpreter with other libraries or with a stub GPU."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

_TESTS = Path(__file__).parents[1]


def run_notebook(
    script: Path, folder: Path, *, python: Path | str = sys.executable, variables: Mapping[str, str] | None = None
) -> None:
    """Run a script in a folder, and fail with its output if it fails. It can import `support`."""
    environment = {**os.environ, "PYTHONPATH": str(_TESTS), **(variables or {})}
    done = subprocess.run([python, script], cwd=folder, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
