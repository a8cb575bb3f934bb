"""A project's own modules run in the process of the stub GPU, whether `save` has had that GPU or not."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from support.gpu import stub_libraries
from support.notebooks import run_notebook
from support.saving import post_record, predict_concurrently, read_spec, serve, sum_metric

pytestmark = pytest.mark.timeout(900)  # the stub computes each operator twice, in Python

STORED = Path(__file__).parents[3] / "unit/stored/bc5b4e5c/gpu"
PROJECT = """
import os

import torch
from torch import nn

device = torch.device("cuda" if torch.cuda.is_available() else "cpu")


class Fold(nn.Module):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(8, 4)
        self.head = nn.Linear(4, 3)

    def forward(self, ids, *, spare_bytes):
        if "CALL_LOG" in os.environ:
            with open(os.environ["CALL_LOG"], "a") as log:
                print(ids.device.type, self.head.weight.dtype, file=log)
        if spare_bytes:
            torch.empty(spare_bytes, dtype=torch.uint8, device=ids.device)
        hidden = self.table(ids).mean(1)
        return {"logits": self.head(hidden), "hidden": (hidden,)}


torch.manual_seed(0)
folds = [Fold().to(device).eval() for _ in range(2)]
if device.type == "cuda":
    folds = [fold.half() for fold in folds]


@torch.inference_mode()
def predict(record):
    ids = torch.tensor([record["ids"]], device=device)
    outputs = [fold(ids, spare_bytes=record["spare"]) for fold in folds]
    return sum(output["logits"].float() + output["hidden"][0][:, :3].float() for output in outputs)[0].tolist()
"""
RECORDS = [{"ids": [number % 8, number // 8, 3], "spare": 0} for number in range(24)]


@pytest.fixture(scope="module")
def gpu_variables(tmp_path_factory):
    return stub_libraries.install_environment(tmp_path_factory.mktemp("stubs"))


@pytest.fixture
def use_gpu(gpu_variables, monkeypatch, new_interpreters):
    for name, value in gpu_variables.items():
        monkeypatch.setenv(name, value)


def run_python(folder, variables, *arguments):
    done = subprocess.run([sys.executable, *arguments], cwd=folder, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done


def save_project(folder, variables):
    project = folder / "project"
    project.mkdir()
    (project / "infer.py").write_text(PROJECT)
    (project / "records.jsonl").write_text("".join(json.dumps(record) + "\n" for record in RECORDS[::4]))
    arguments = ["../saved", "--predict", "infer:predict", "--data", "records.jsonl"]
    return run_python(project, variables, "-m", "ensemblectl", "save", *arguments).stderr


def compute_own_results(project):
    script = f"import infer; print([infer.predict(record) for record in {RECORDS}])"
    return json.loads(run_python(project, os.environ, "-c", script).stdout)


def count_calls(url, **labels):
    return sum_metric(url, "ensemble_model_calls_total", **labels)


def test_captures(tmp_path):
    variables = stub_libraries.environment(tmp_path)
    run_notebook(Path(__file__).with_name("notebooks") / "gpu_graphs.py", tmp_path, variables=variables)


@pytest.mark.slow
@pytest.mark.parametrize("has_saved_on_gpu", [True, False])
def test_folds_get_cells_and_a_faulty_request_fails_alone(
    tmp_path, gpu_variables, use_gpu, monkeypatch, has_saved_on_gpu
):
    without_gpu = {name: value for name, value in os.environ.items() if name not in gpu_variables}
    report = save_project(tmp_path, os.environ if has_saved_on_gpu else without_gpu)
    manifest = tmp_path / "saved/ensemble.yaml"
    assert read_spec(manifest)["transforms"][0]["options"]["modules"] == ["folds-0", "folds-1"]
    assert ("members: 2 torch module" in report) == has_saved_on_gpu
    expected = compute_own_results(tmp_path / "project")

    log = tmp_path / "calls"
    monkeypatch.setenv("CALL_LOG", str(log))
    with serve(manifest) as (url, _):
        log.write_text("")
        np.testing.assert_allclose(predict_concurrently(url, RECORDS), expected, atol=4e-3)
        assert count_calls(url, path="cell") == count_calls(url) >= 2 * len(RECORDS)
        eager_calls = log.read_text().splitlines()
        assert set(eager_calls) <= {"cuda torch.float16"}
        assert len(eager_calls) < len(RECORDS)  # a replay logs nothing

        for fault in ({"spare": 2**50}, {"ids": [99, 0, 0]}):  # the second one is an assertion on the device
            with ThreadPoolExecutor(8) as clients:
                faulty, *others = clients.map(partial(post_record, url), [RECORDS[0] | fault, *RECORDS])
            assert faulty.status_code >= 400
            assert [response.text for response in others if not response.ok] == []
            served = [response.json()["predictions"][0] for response in others]
            np.testing.assert_allclose(served, expected, atol=4e-3)


@pytest.mark.slow
def test_folder_from_a_gpu_also_serves_on_cpus(tmp_path, gpu_variables):
    save_project(tmp_path, os.environ | gpu_variables)
    with serve(tmp_path / "saved/ensemble.yaml") as (url, _):
        served = predict_concurrently(url, RECORDS)
    np.testing.assert_allclose(served, compute_own_results(tmp_path / "project"), atol=1e-5)


def test_project_that_release_10_has_saved_on_a_gpu_keeps_its_results(tmp_path):
    folder = Path(shutil.copytree(STORED / "saved", tmp_path / "saved"))
    records, expected = (json.loads((STORED / name).read_text()) for name in ("records.json", "expected.json"))
    with serve(folder / "ensemble.yaml") as (url, _):
        served = predict_concurrently(url, records)
    for result, own in zip(served, expected, strict=True):
        np.testing.assert_allclose(result["probabilities"], own["probabilities"], atol=1e-5)
