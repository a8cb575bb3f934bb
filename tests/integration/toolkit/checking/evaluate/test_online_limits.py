"""`evaluate` is offline work, to which the limits for online clients do not apply."""

import json
import sys
from pathlib import Path

import numpy as np
import pytest
import yaml

from support.fixed_profiles import pin_plan
from support.main_job import Workspace

MEMBER = """
import time

class Model:
    inputs = {{"x": ("FP32", [1])}}
    outputs = {{"y": ("FP32", [1])}}

    def load(self, context):
        pass

    def predict(self, inputs):
        time.sleep(0.02)
        return {{"y": inputs["x"] + {offset}}}
"""


def test_timeout_and_quorum_do_not_apply(tmp_path: Path) -> None:
    workspace = Workspace(Path(sys.executable).with_name("ensemblectl"), tmp_path)
    for name, offset in (("low", -1), ("high", 2)):
        (tmp_path / f"{name}.py").write_text(MEMBER.format(offset=offset))
    np.save(tmp_path / "rows.npy", np.arange(20, dtype="f4")[:, None])
    ensemble = yaml.safe_load(workspace.run("init", "low.py", "high.py", "--allow-code", "--task", "regression").stdout)
    ensemble["spec"]["serving"] = {"timeoutMs": 50, "quorum": {"minMembers": 1, "deadlineMs": 1}}
    (tmp_path / "ensemble.yaml").write_text(yaml.safe_dump(ensemble))

    manifest = pin_plan(tmp_path / "ensemble.yaml")
    report = json.loads(
        workspace.run("evaluate", manifest, "--data", "rows.npy", "--labels", "rows.npy", "-o", "json").stdout
    )

    assert report["rows"] == 20
    assert report["ensemble"]["score"] == pytest.approx(0.5)
