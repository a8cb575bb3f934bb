"""The main job works under gVisor, whose /proc and file systems lack features of Linux.

The test runs this file as a script in the sandbox, which has a loopback interface and no other network.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest

from support.main_job import Workspace, read_json, run

ROWS = np.random.default_rng(0).standard_normal((200, 4), np.float32)
CAN_RUN = os.geteuid() == 0 and shutil.which("runsc") is not None


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.skipif(not CAN_RUN and "CI" not in os.environ, reason="needs root and runsc")
def test_ensemble_is_profiled_and_served_under_gvisor(tmp_path: Path) -> None:
    import lightgbm

    expected = []
    for fold in range(2):
        model = lightgbm.LGBMClassifier(n_estimators=5, n_jobs=1, verbose=-1).fit(ROWS, ROWS[:, fold] > 0)
        model.booster_.save_model(tmp_path / f"fold{fold}.txt")
        expected.append(model.booster_.predict(ROWS))
    workspace = create_workspace(tmp_path)
    manifest = workspace.run("init", "fold0.txt", "fold1.txt", "--name", "folds").stdout
    (tmp_path / "ensemble.yaml").write_text(manifest)

    sandbox = ["runsc", "--root", tmp_path / "state", "--network=none", "--ignore-cgroups", "do"]
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[4])}
    output = run(*sandbox, sys.executable, __file__, tmp_path, env=environment, input="").stdout

    predictions = np.array(json.loads(output.splitlines()[-1]))
    np.testing.assert_allclose(predictions[:, 1], np.mean(expected, axis=0), atol=1e-6)


def create_workspace(folder: Path) -> Workspace:
    return Workspace(Path(sys.executable).with_name("ensemblectl"), folder)


def print_predictions(folder: Path) -> None:
    with create_workspace(folder).serve("ensemble.yaml") as url:
        response = read_json(f"{url}/v1/models/folds:predict", {"instances": ROWS.tolist()})
    print(json.dumps(response["predictions"]))


if __name__ == "__main__":
    print_predictions(Path(sys.argv[1]))
