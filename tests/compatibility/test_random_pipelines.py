"""The pipeline engine has the library's matrices with the oldest and the newest scikit-learn and pandas."""

from __future__ import annotations

import os

import pytest

from support.doc_examples import ROOT
from support.environments import UV
from support.installations import PYTHON_VERSIONS, provide_python
from support.main_job import run
from support.seeds import SEED_VARIABLE

pytestmark = pytest.mark.timeout(900)

VERSIONS = {
    "oldest": (PYTHON_VERSIONS[0], "scikit-learn==1.3.2,pandas==2.0.3,scipy==1.11.4"),
    "newest": (PYTHON_VERSIONS[-1], "scikit-learn,pandas"),
}


@pytest.mark.parametrize("count", [20, pytest.param(500, marks=pytest.mark.hub)])
@pytest.mark.parametrize("versions", VERSIONS)
def test_random_pipelines_have_identical_matrices(versions: str, count: int) -> None:
    python, packages = VERSIONS[versions]
    environment = ["--no-project", "--isolated", "--python", provide_python(python), "--with", packages]
    environment += ["--with", "pydantic,urllib3"]
    variables = os.environ | {"PYTHONPATH": f"{ROOT / 'runtime'}:{ROOT / 'tests'}"}
    first_seed = os.environ.get(SEED_VARIABLE) or "0"

    run(UV, "run", *environment, "python", "-m", "support.random_pipelines", first_seed, count, env=variables)
