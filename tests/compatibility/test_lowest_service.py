"""The README's project is saved, served and pushed beside a service's oldest possible NumPy, pydantic and requests."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from support.diabetes_project import RECORDS, save_diabetes
from support.installations import PYTHON_VERSIONS, install_project, list_requirements
from support.main_job import Workspace, read_json, run
from support.stores import run_registry


@pytest.mark.timeout(900)
def test_project_works_with_the_lower_bounds(wheel: Path, tmp_path: Path) -> None:
    extras = ["notebook", "lightgbm", "sklearn"]
    installation = install_project(tmp_path, wheel, extras, python=PYTHON_VERSIONS[0], resolution="lowest-direct")
    for requirement in list_requirements(["oci"]):
        (bound,) = requirement.specifier
        program = f"import {requirement.name}; print({requirement.name}.__version__)"
        assert installation.run("python", "-c", program).startswith(f"{bound.version}.")

    saved, is_correct = save_diabetes(Workspace(installation.programs / "ensemblectl", installation.folder))

    with saved.serve("ensemble.yaml") as url:
        assert is_correct(read_json(f"{url}/v1/models/diabetes:predict", {"instances": RECORDS})["predictions"])
    with run_registry(tmp_path) as registry:
        command = [saved.ensemblectl, "push", "ensemble.yaml", f"{registry.uri}/diabetes", "--image", "own:1"]
        assert registry.uri in run(*command, cwd=saved.folder, env=os.environ | registry.environment).stdout
