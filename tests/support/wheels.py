"""Builds the project's wheel, and installs it outside the checkout."""

from __future__ import annotations

import shutil
import sys
import sysconfig
import venv
from pathlib import Path

from support.doc_examples import ROOT
from support.environments import UV
from support.main_job import run


def build_wheel(folder: Path, checkout: Path = ROOT) -> Path:
    """Build the wheel in a folder, and return its path."""
    # setuptools writes into the source tree, which other tests read at the same time.
    source = folder / "source"
    for name in ("operator", "runtime"):
        shutil.copytree(checkout / name, source / name, ignore=shutil.ignore_patterns("__pycache__", "*.egg-info"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(checkout / name, source)

    run(sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", folder, source)
    shutil.rmtree(source)
    (wheel,) = folder.glob("*.whl")
    return wheel


def install_wheel(folder: Path) -> Path:
    """Install the wheel into a new environment in a folder, and return the path of its `ensemblectl`.

    The environment borrows the third-party packages of this one, so it needs no network.
    """
    wheel = build_wheel(folder)
    environment = folder / "venv"
    venv.create(environment, symlinks=True)
    options = ["--no-deps", "--offline", "--no-cache", "--compile-bytecode"]
    run(UV, "pip", "install", *options, "--python", environment / "bin" / "python", wheel)

    # Python reads no `.pth` files in a folder that is added this way, so the editable checkout stays invisible.
    (packages,) = environment.glob("lib/*/site-packages")
    (packages / "borrowed.pth").write_text(sysconfig.get_path("purelib"))
    return environment / "bin" / "ensemblectl"
