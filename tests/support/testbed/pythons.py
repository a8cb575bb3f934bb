"""The versions of Python that the images have, and interpreters of any version. This needs no virtual environment."""

from __future__ import annotations

import fcntl
import shutil
import subprocess
import sys
from pathlib import Path

from support.testbed.binaries import locate_cache

IMAGE_PYTHON = (Path(__file__).parents[3] / ".python-version").read_text().strip()
OLDEST_PYTHON = "3.11"
"""That of the images up to release 0.10.0, and so of the stored pickles."""


def find_uv() -> str | None:
    """Return the uv of this environment, or else that on the PATH."""
    return shutil.which("uv", path=Path(sys.executable).parent) or shutil.which("uv")


def has_python_installer() -> bool:
    """Return whether `provide_standalone_python` has a program to install with."""
    return shutil.which("micromamba") is not None or find_uv() is not None


def provide_standalone_python(version: str) -> Path:
    """Return an interpreter from conda-forge or uv, whose folder also works in a container.

    Raises:
        RuntimeError: Neither has this version.
    """
    prefix = locate_cache() / "python" / version
    from_conda = prefix / "bin" / f"python{version}"
    prefix.parent.mkdir(parents=True, exist_ok=True)
    with (prefix.parent / f"{version}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not can_run(from_conda, "--version"):
            channel = ["--override-channels", "--channel", "conda-forge"]
            can_run("micromamba", "create", "--yes", "--prefix", prefix, *channel, f"python={version}")
    if from_conda.exists():
        return from_conda

    uv = find_uv()
    if uv is None or not can_run(uv, "python", "install", "--no-bin", version):
        raise RuntimeError(f"neither micromamba nor uv can install Python {version}")
    command = [uv, "python", "find", "--managed-python", "--no-project", version]
    return Path(subprocess.check_output(command, text=True).strip())


def can_run(*command: str | Path) -> bool:
    """Return whether a program exists and succeeds."""
    try:
        return subprocess.run(command, capture_output=True).returncode == 0
    except FileNotFoundError:
        return False
