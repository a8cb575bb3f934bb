"""Fixed timings for commands in other processes, so that their choices do not depend on the machine's speed."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

HIDE_CPU_FLAGS_VARIABLE = "ENSEMBLES_TEST_HIDE_CPU_FLAGS"
"""If it is set, those processes also see a CPU without optional instructions."""


def add_fixed_timings(environment: Mapping[str, str]) -> dict[str, str]:
    """Return an environment in which each Python process first runs `site/sitecustomize.py`."""
    paths = [str(Path(__file__).parent / "site"), environment.get("PYTHONPATH", "")]
    return {**environment, "PYTHONPATH": os.pathsep.join(filter(None, paths))}
