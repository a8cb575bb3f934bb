"""Installs the baselines: mosec, which is the fastest of the other servers, and its libraries."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

LOCK = Path(__file__).parents[2] / "requirements" / "mosec.lock"
ONE_THREAD = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}
"""The variables of a peer that runs one process on each core."""


@contextlib.contextmanager
def install_mosec() -> Iterator[dict[str, str]]:
    """Install the pinned mosec in a temporary folder, and yield the environment variables that find it."""
    with tempfile.TemporaryDirectory() as folder:
        pinned = re.findall(r"^(?:defspec|mosec|msgspec|offapi)==[\w.]+", LOCK.read_text(), re.MULTILINE)
        install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--disable-pip-version-check"]
        subprocess.run([*install, "--target", folder, *pinned], check=True)
        # mosec searches for its executable in the user base.
        yield {"PYTHONPATH": _prepend_path(folder), "PYTHONUSERBASE": folder}


@contextlib.contextmanager
def install_for_all_sides(requirement: str) -> Iterator[None]:
    """Install a package in a temporary folder, for this process and for all that it starts."""
    with tempfile.TemporaryDirectory() as folder:
        install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--disable-pip-version-check"]
        subprocess.run([*install, "--target", folder, requirement], check=True)
        with patch.dict(os.environ, PYTHONPATH=_prepend_path(folder)), patch.object(sys, "path", [*sys.path, folder]):
            yield


def _prepend_path(folder: str) -> str:
    return os.pathsep.join(filter(None, (folder, os.environ.get("PYTHONPATH"))))
