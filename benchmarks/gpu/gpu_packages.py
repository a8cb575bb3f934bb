"""Provides the packages that gpu.py needs on a machine without network access.

`python -m benchmarks.gpu.gpu_packages 3.12` downloads the wheels of requirements/bench-gpu.lock for that Python
version on x86-64 Linux into benchmarks/wheels. gpu.py installs those that are missing where it runs.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tomllib
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

WHEELS = Path(__file__).parents[1] / "wheels"
ROOT = Path(__file__).parents[2]
LOCK = ROOT / "requirements" / "bench-gpu.lock"
_OLDEST, _NEWEST = 17, 39
"""The range of glibc minor versions that wheels may require."""


def fill(python: str) -> None:
    """Fetch the wheels for a version of Python."""
    tags = [f"manylinux_2_{minor}_x86_64" for minor in range(_NEWEST, _OLDEST - 1, -1)]
    platforms = [part for tag in [*tags, "manylinux2014_x86_64", "manylinux1_x86_64"] for part in ("--platform", tag)]
    subprocess.run(
        [sys.executable, "-m", "pip", "download", "--quiet", "--require-hashes", "--no-deps", "--only-binary=:all:",
         "--implementation", "cp", "--python-version", python, *platforms, "--dest", str(WHEELS), "-r", str(LOCK)],
        check=True,
    )  # fmt: skip


def provide(folder: Path) -> dict[str, str]:
    """Install the missing packages from the wheels into a folder.

    Returns:
        The environment in which programs find these packages, and this checkout's benchmarks and runtime.

    Raises:
        RuntimeError: pip failed, for example because the wheels are for another Python version.
    """
    missing = sorted({name for name in (wheel.name.split("-")[0] for wheel in WHEELS.glob("*.whl")) if _lacks(name)})
    if missing:
        done = subprocess.run(
            [sys.executable, "-m", "pip", "install", "--quiet", "--no-index", "--find-links", str(WHEELS), "--no-deps",
             "--no-compile", "--disable-pip-version-check", "--target", str(folder), *missing],
            capture_output=True, text=True,
        )  # fmt: skip
        if done.returncode:
            raise RuntimeError(f"{WHEELS} cannot be used: {done.stderr.strip().splitlines()[-1]}")
    _register_checkout(folder)
    paths = (str(folder), str(ROOT), str(ROOT / "runtime"), os.environ.get("PYTHONPATH", ""))
    programs = {"PYTHONUSERBASE": str(folder)} if "mosec" in missing else {}  # mosec looks for its binary there
    return {"PYTHONPATH": os.pathsep.join(filter(None, paths)), **programs}


def _register_checkout(folder: Path) -> None:
    """Publish the checkout's entry points in a folder, so that built-in backends, engines and rules are found."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    metadata = folder / f"{project['name'].replace('-', '_')}-0.dist-info"
    metadata.mkdir(parents=True, exist_ok=True)
    release = project.get("version", "0")
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {project['name']}\nVersion: {release}\n")
    lines = []
    for group, entries in project["entry-points"].items():
        lines += [f"[{group}]", *(f"{name} = {target}" for name, target in entries.items())]
    (metadata / "entry_points.txt").write_text("\n".join(lines) + "\n")


def _lacks(package: str) -> bool:
    try:
        return not version(package)
    except PackageNotFoundError:
        return True


if __name__ == "__main__":
    fill(sys.argv[1] if len(sys.argv) > 1 else f"{sys.version_info.major}.{sys.version_info.minor}")
