"""The README's project, as docs/start/own-code.md lists it."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import numpy as np

from support.main_job import Workspace, run
from support.manual.editing import read_listing
from support.manual.pages import Page

RECORDS = [{"bmi": 31.5, "bp": 98}, {"bmi": 22.1, "bp": 80}]
_PREDICT = f"import infer, json; print(json.dumps([infer.predict(record)['estimate'] for record in {RECORDS}]))"


def save_diabetes(project: Workspace) -> tuple[Workspace, Callable[[Any], bool]]:
    """Train and save in an empty folder. Return the saved folder, and the check of its predictions for `RECORDS`."""
    for name in ("train.py", "infer.py"):
        (project.folder / name).write_text(read_listing(Page("docs/start/own-code.md"), f"# {name}"))
    python = project.ensemblectl.with_name("python")
    run(python, "train.py", cwd=project.folder)
    expected = json.loads(run(python, "-c", _PREDICT, cwd=project.folder).stdout)
    project.run(*Page("README.md").find("ensemblectl save").text.split()[1:])

    def is_correct(predictions: Any) -> bool:
        return np.allclose([prediction["estimate"] for prediction in predictions], expected, rtol=1e-9)

    return Workspace(project.ensemblectl, project.folder / "diabetes"), is_correct
