"""Installs the baselines: mosec, which is the fastest of the other servers, and its libraries."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from unittest.mock import patch

LOCK = Path(__file__).parents[2] / "requirements" / "mosec.lock"
ONEDAL = ("scikit-learn-intelex==2026.2.0", "daal==2026.2.0", "tbb==2023.2.0")
"""The first of these packages contains daal4py."""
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


@contextlib.contextmanager
def add_onedal(installation: Mapping[str, str]) -> Iterator[dict[str, str]]:
    """Install the pinned daal4py in a temporary folder, and yield the variables of `install_mosec` with it."""
    with tempfile.TemporaryDirectory() as folder:
        install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--disable-pip-version-check"]
        # `--target` would drop the shared libraries, which are outside site-packages.
        subprocess.run([*install, "--ignore-installed", "--no-compile", "--prefix", folder, *ONEDAL], check=True)
        (packages,) = Path(folder).glob("lib/*/site-packages")
        yield {**installation, "PYTHONPATH": os.pathsep.join((installation["PYTHONPATH"], str(packages)))}
