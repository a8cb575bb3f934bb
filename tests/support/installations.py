"""Real installations of the project's wheel, with the lowest or the newest versions of its dependencies.

Unlike those of `environments.py`, they share no package with this environment, and they need a package index.
"""

from __future__ import annotations

import os
import shutil
import sys
import sysconfig
import tomllib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from packaging.requirements import Requirement

from ensemblectl.running.local.training.requirements import substitute_cpu_build
from support.doc_examples import ROOT
from support.environments import UV
from support.main_job import run
from support.testbed.pythons import can_run, provide_standalone_python

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
PYTHON_VERSIONS = [
    classifier.rpartition(" ")[2]
    for classifier in PROJECT["classifiers"]
    if classifier.startswith("Programming Language :: Python :: ")
]
"""The declared versions, from the oldest to the newest."""


@dataclass(frozen=True)
class Installation:
    """An environment's `bin` folder, and a folder outside the checkout in which its commands run."""

    programs: Path
    folder: Path

    @property
    def options(self) -> dict[str, Any]:
        """The options of `subprocess` that hide the checkout, and the caches of other runs."""
        variables = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
        variables["XDG_CACHE_HOME"] = str(self.folder / "cache")
        variables["COLUMNS"] = "200"  # narrow terminals shorten the names of options
        return {"cwd": self.folder, "env": variables}

    def run(self, program: str, *arguments: object) -> str:
        """Run a command that must succeed, and return its output."""
        return run(self.programs / program, *arguments, **self.options).stdout


def list_requirements(extras: Iterable[str]) -> list[Requirement]:
    """Return the project's third-party requirements with these extras, and with the extras that they include."""
    requirements = [Requirement(line) for line in PROJECT["dependencies"]]
    for extra in extras:
        for line in PROJECT["optional-dependencies"][extra]:
            requirement = Requirement(line)
            if requirement.name == PROJECT["name"]:
                requirements += list_requirements(sorted(requirement.extras))
            else:
                requirements.append(requirement)
    return list(dict.fromkeys(requirements))


def list_cpu_requirements(extras: Iterable[str]) -> list[str]:
    """Return the same requirements with the small CPU build of XGBoost."""
    return [substitute_cpu_build(str(requirement)) for requirement in list_requirements(extras)]


def install_project(folder: Path, wheel: Path, extras: Sequence[str], *, python: str, resolution: str) -> Installation:
    """Install the wheel into a new environment in a folder.

    Args:
        python: A version, such as `3.14`.
        resolution: uv's strategy, `lowest-direct` or `highest`.
    """
    programs = folder / "venv" / "bin"
    run(UV, "venv", "--no-project", "--python", provide_python(python), programs.parent)

    # uv counts only what the command names as direct, and would give the wheel's requirements their newest versions.
    requirements = [f"{wheel}[{','.join(extras)}]", *list_cpu_requirements(extras)]
    options = ["--python", programs / "python", "--resolution", resolution, "--only-binary", ":all:"]
    options += ["--overrides", ROOT / "requirements" / "cpu-builds.overrides"]
    run(UV, "pip", "install", *options, *requirements, cwd=folder)

    work = folder / "work"
    work.mkdir()
    return Installation(programs, work)


def provide_python(version: str) -> Path:
    """Return an interpreter of this version: the running one, or one from the PATH, from conda-forge, or from uv."""
    if version == sysconfig.get_python_version():  # CI has chosen the fastest build, which the PATH may not have
        return Path(sys.executable).resolve()
    name = f"python{version}"
    on_path = shutil.which(name)
    if on_path and can_run(on_path, "--version"):  # pyenv has shims for versions that are not active
        return Path(on_path)
    return provide_standalone_python(version)
