"""`plan` and `profile` measure an ensemble's transforms in a real process, and cache the result."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml
from typer.testing import CliRunner

from ensemblectl.cli.main import app

CODE = """
import time
from pathlib import Path
from ensemble_runtime.plugins import Split, Transform

class Elements(Split):
    def __init__(self, values): self.values, self.count = values, len(values)
    def parts(self):
        for value in self.values:
            until = time.thread_time() + 0.002
            while time.thread_time() < until: pass
            yield {"x": [value] * 4}
    def add(self, index, outputs): self.outputs = outputs
    def finish(self): return self.outputs

class Slow(Transform):
    def __init__(self, options, context):
        super().__init__(options, context)
        with open(options.parameters["log"], "a") as log: log.write("loaded\\n")
        print("transforms may print")
    def split(self, item, wanted): return Elements(item["values"])
"""
Run = Callable[..., Any]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Run a command on an ensemble whose transform takes 2 ms for each element of an item, and return its JSON."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (tmp_path / "slow.py").write_text(CODE)
    header = {"apiVersion": "ensembles.dev/v1alpha1", "metadata": {"name": "e"}}
    points = [{"batchSize": 1, "seconds": 1e-6, "memoryMib": 1}]
    member_profile = {"model": {"sha256": "a" * 64}, "deviceType": "sim", "points": points}

    def run_command(command: str, *arguments: str, item: dict[str, Any] | None = None) -> Any:
        options = {
            "className": "Slow",
            "inputs": [{"name": "values", "datatype": "FP32", "shape": [-1]} | (item or {})],
            "parameters": {"log": str(tmp_path / "log")},
        }
        files = {"code": {"uri": (tmp_path / "slow.py").as_uri()}}
        model = {"uri": "file:///m.onnx", "format": "ONNX", "sha256": "a" * 64}
        spec = {
            "transforms": [{"type": "Python", "options": options, "files": files, "allowCode": True}],
            "members": [{"name": "m", "model": model, "batchSizes": [1]}],
            "inputs": [{"name": "x", "datatype": "FP32", "shape": [4]}],
            "outputs": [{"name": "y", "datatype": "FP32", "shape": [3]}],
            "devices": {"simulated": [{"type": "sim", "count": 1, "memoryMib": 1024}]},
            "objective": {"itemShape": [5]},
        }
        documents = [
            header | {"kind": "InferenceEnsemble", "spec": spec},
            header | {"kind": "ModelProfile", "spec": member_profile},
        ]
        (tmp_path / "ensemble.yaml").write_text(yaml.safe_dump_all(documents))
        line = [command, str(tmp_path / "ensemble.yaml"), "-o", "json", *arguments]
        result = CliRunner().invoke(app, line, catch_exceptions=False)
        assert result.exit_code == 0, result.stderr
        return json.loads(result.stdout)

    return run_command


def test_transform_is_profiled_once_and_named_as_the_bottleneck(run: Run, tmp_path: Path) -> None:
    plan = run("plan")
    transform = plan["transform"]
    assert (plan["unit"], plan["bottleneck"]["transform"], transform["rowsPerItem"]) == ("items", "Python", 5)
    assert 0.010 <= transform["cpuSecondsPerItem"] < 0.02 and "[5]" in transform["item"]
    assert plan["rate"] == pytest.approx(transform["cores"] / transform["cpuSecondsPerItem"])
    assert run("profile")[-1]["spec"]["transform"]["rowsPerItem"] == 5
    assert (tmp_path / "log").read_text() == "loaded\n"

    (tmp_path / "slow.py").write_text(CODE.replace("0.002", "0.004"))
    assert run("plan")["transform"]["cpuSecondsPerItem"] >= 0.020


def test_items_of_data_replace_the_synthetic_one(run: Run, tmp_path: Path) -> None:
    np.save(tmp_path / "items.npy", np.ones((3, 2), np.float32))
    transform = run("plan", "--data", str(tmp_path / "items.npy"))["transform"]
    assert transform["rowsPerItem"] == 2 and "3 items" in transform["item"]
    assert run("plan")["transform"] == transform


def test_file_input_without_an_example_is_not_counted(run: Run) -> None:
    plan = run("plan", item={"datatype": "BYTES", "shape": [], "mediaTypes": ["application/gzip"]})
    assert plan["unit"] == "rows" and "cpuSecondsPerItem" not in plan["transform"]
