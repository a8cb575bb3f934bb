"""Python members are profiled, batched, restarted and preprocessed like any other."""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
from tritonclient.utils import InferenceServerException

CODE = """
import os, time

class Head:
    inputs = {"x": ("FP32", [4])}
    outputs = {"y": ("FP32", [3])}

    def load(self, context):
        print("loading")
        os.system("echo from a subprocess")

    def predict(self, inputs):
        print("batch of", len(inputs["x"]), flush=True)
        if (inputs["x"] == 13).any():
            os._exit(1)
        if (inputs["x"] == 14).any():
            raise ValueError("fourteen")
        time.sleep(0.05 * (inputs["x"] == 15).any())
        return {"y": inputs["x"][:, :3]}
"""
STEPS = """
class Double:
    inputs = {"x": ("FP32", [4])}
    outputs = {"x": ("FP32", [4])}
    factor = 2
    def load(self, context): pass
    def predict(self, inputs): return {"x": self.factor * inputs["x"]}

class Negate(Double):
    factor = -1
"""
ROWS = np.random.default_rng(0).random((5, 4), "f4")


def python_source(path: Path, code: str, name: str) -> dict[str, object]:
    path.write_text(code)
    digest = hashlib.sha256(code.encode()).hexdigest()
    return {"uri": path.as_uri(), "format": "Python", "className": name, "allowCode": True, "sha256": digest}


def test_python_member_is_batched_and_restarted(serve, config, weights, tmp_path: Path) -> None:
    config["members"][1]["model"] = python_source(tmp_path / "head.py", CODE, "Head")
    server, matrix = serve(config), next(iter(weights.values()))
    expected = (ROWS @ matrix + ROWS[:, :3]) / 2
    np.testing.assert_allclose(server.infer(ROWS), expected, rtol=1e-5)

    start = len(server.log.read_text())
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(server.infer, [np.full((1, 4), 15, "f4")] * 24))
    assert server.log.read_text()[start:].count("batch of") < 24

    with pytest.raises(InferenceServerException, match="fourteen") as rejected:
        server.infer(np.full((1, 4), 14, "f4"))
    assert rejected.value.status() == "400"
    before = server.pid("m1@cpu")
    with pytest.raises(InferenceServerException, match="m1"):
        server.infer(np.full((1, 4), 13, "f4"))
    server.until(lambda: server.pid("m1@cpu") not in (None, before) and server.ready()[0])
    np.testing.assert_allclose(server.infer(ROWS), expected, rtol=1e-5)


def test_steps_of_one_file_do_not_share_rows(serve, config, weights, tmp_path: Path) -> None:
    for member, path, name in zip(config["members"], weights, ("Double", "Negate"), strict=True):
        member["model"]["sha256"] = hashlib.sha256(path.read_bytes()).hexdigest()
        member["prepare"] = python_source(tmp_path / "steps.py", STEPS, name)
    first, second = weights.values()
    np.testing.assert_allclose(serve(config).infer(ROWS), (2 * ROWS @ first - ROWS @ second) / 2, atol=1e-5)


@pytest.mark.extended
def test_init_needs_opt_in_and_plan_profiles_printing_member(weights, tmp_path: Path) -> None:
    def ensemblectl(*arguments: object) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "ensemblectl", *map(str, arguments)]
        environment = os.environ | {"XDG_CACHE_HOME": str(tmp_path), "COLUMNS": "200"}
        return subprocess.run(command, capture_output=True, text=True, env=environment, cwd=tmp_path, timeout=200)

    python_source(code := tmp_path / "head.py", CODE, "Head")
    denied = ensemblectl("init", code)
    assert denied.returncode == 68 and "--allow-code" in denied.stderr and not denied.stdout

    written = ensemblectl("init", code, "--allow-code", "--task", "regression")
    assert written.returncode == 0, written.stderr
    manifest = tmp_path / "ensemble.yaml"
    manifest.write_text(written.stdout.replace("      deviceKinds", "      batchSizes: [4]\n      deviceKinds"))
    planned = ensemblectl("plan", manifest, "--output", "json")
    assert planned.returncode == 0, planned.stderr
    assert json.loads(planned.stdout)["rate"] > 0
