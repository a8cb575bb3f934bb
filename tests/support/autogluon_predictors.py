"""The environment that has AutoGluon, and predictors that it has trained. Both are cached between runs."""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
from functools import cache
from pathlib import Path

from support.environments import provide_environment, provide_old_environment

REQUIREMENT = "autogluon.tabular==1.6.3"
OLDEST = "autogluon.tabular==1.4.0"
TRAINING = Path(__file__).with_name("autogluon_training.py")


@cache
def provide_autogluon(requirement: str = REQUIREMENT) -> Path:
    """Return the `bin` folder of the environment. It uses the project's own torch and boosting libraries."""
    if requirement == OLDEST:  # it does not run on the project's Python
        return provide_old_environment(requirement, "torch")
    return provide_environment(requirement)


def provide_predictor(recipe: str, requirement: str = REQUIREMENT) -> Path:
    """Return the folder with `predictor/`, `rows.csv` and `expected.json`; see `autogluon_training`. Do not edit it."""
    environment = provide_autogluon(requirement)
    key = hashlib.sha256(TRAINING.read_bytes()).hexdigest()[:10]
    parent = environment.parents[1] / f"predictors-{key}"
    parent.mkdir(exist_ok=True)
    folder = parent / recipe
    with (parent / f"{recipe}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "expected.json").exists():
            shutil.rmtree(folder, ignore_errors=True)
            command = [environment / "python", "-P", "-W", "ignore", TRAINING, parent, recipe]
            subprocess.run(command, check=True, env=os.environ | {"OMP_NUM_THREADS": "1"})
    return folder
