"""A saved `predict` keeps its GPU and its precision. It runs on the stub driver, which shows no speed."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import requests

import ensemblectl
from support.gpu import stub_libraries
from support.notebooks import run_notebook
from support.saving import post_record, read_spec, serve, sum_metric
from support.testbed.processes import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]  # the stub computes each operator twice, in Python

PROJECT = """
import torch

torch.manual_seed(0)
network = torch.nn.Linear(2, 64).cuda().eval()
spare = torch.empty(2**25, device="cuda")  # 128 MiB, which no record reads


@torch.no_grad()
def predict(record):
    with torch.autocast("cuda", torch.bfloat16):
        return network(torch.tensor(record["x"]).cuda()).float().tolist()
"""


@pytest.fixture(scope="module")
def gpu_variables(tmp_path_factory):
    return stub_libraries.environment(tmp_path_factory.mktemp("stubs"))


@pytest.fixture(scope="module")
def folder(tmp_path_factory, gpu_variables):
    folder = tmp_path_factory.mktemp("notebook")
    run_notebook(Path(__file__).with_name("notebooks") / "gpu_predict.py", folder, variables=gpu_variables)
    return folder


@pytest.fixture(scope="module")
def outcome(folder):
    return json.loads((folder / "outcome.json").read_text())


def read_gpu_option(saved):
    return read_spec(saved / "ensemble.yaml")["transforms"][0]["options"].get("gpu")


def test_members_alone_get_cells(folder, outcome):
    names = ["parallel", "moved", "half", "brain", "inside", "full"]
    assert read_spec(folder / "split/ensemble.yaml")["transforms"][0]["options"]["modules"] == names

    report = outcome["split"]
    assert report["formats"] == dict.fromkeys(names, "torch module")
    assert read_gpu_option(folder / "split") is None
    assert report["placement"].startswith("the workers run on CPUs")
    assert [text for text in report["warnings"] if re.search("mean.*from the GPU to the CPU", text)]


@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("saved", "does not name"),
        ("thread", "does not name"),
        ("opaque", "cannot be observed"),
        ("volume", "values of a record"),
        ("gradients", "gradients"),
    ],
)
def test_gpu_work_outside_the_members_keeps_the_workers_on_gpus(folder, outcome, name, cause):
    assert read_gpu_option(folder / name) is not None
    assert outcome[name]["placement"].startswith("the workers run on GPUs")
    assert cause in outcome[name]["placement"]


def test_gpu_memory_covers_the_weights_of_another_branch_but_not_of_another_function(folder):
    assert read_gpu_option(folder / "saved")["memoryMib"] > 128 + 64
    assert read_gpu_option(folder / "volume")["memoryMib"] < read_gpu_option(folder / "saved")["memoryMib"] - 64


def test_function_leaves_its_gpu_only_with_a_warning(folder, outcome):
    assert read_gpu_option(folder / "only-cpus") is None
    assert outcome["only-cpus"]["formats"] == {"fold": "ONNX"}
    assert [text for text in outcome["only-cpus"]["warnings"] if "allows no GPU" in text]

    assert read_gpu_option(folder / "no-gpu") is None
    assert not outcome["no-gpu"]["placement"]


@pytest.mark.parametrize("name", ["split", "saved"])
def test_folder_serves_without_a_gpu(folder, outcome, name, capfd):
    with ensemblectl.Ensemble.load(folder / name / "ensemble.yaml") as ensemble:
        served = ensemble.predict(outcome["records"])["prediction"]
    np.testing.assert_allclose(served.tolist(), outcome[name]["results"], atol=1e-2)
    assert "may be far slower" in capfd.readouterr().err


def test_cells_keep_the_precision_of_each_fold(folder, outcome, gpu_variables, monkeypatch, new_interpreters):
    for name, value in gpu_variables.items():
        monkeypatch.setenv(name, value)
    with serve(folder / "split/ensemble.yaml") as (url, _):
        response = requests.post(f"{url}/v1/models/split:predict", json={"instances": outcome["records"]}, timeout=300)
        served = response.json()["predictions"]
        assert sum_metric(url, "ensemble_model_calls_total", path="cell") == 6 * len(served)
    np.testing.assert_allclose(served, outcome["split"]["results"], atol=1e-6)


def test_flips_of_a_large_photo_do_not_cost_the_cells(outcome):
    assert outcome["flips"]["placement"].startswith("the workers run on CPUs")


def wait_for_restarts(url, count):
    def are_replaced():
        restarts = sum_metric(url, "ensemble_transform_restarts_total")
        return restarts == count and sum_metric(url, "ensemble_transform_ready") == 2

    wait_for(are_replaced, f"{count} restarts")


def test_workers_compute_on_their_gpu_and_are_replaced_if_they_lose_it(
    folder, outcome, gpu_variables, tmp_path, monkeypatch, new_interpreters
):
    assert outcome["saved"]["devices"][0].startswith("GPU")
    log = tmp_path / "devices"
    variables = gpu_variables | {"DEVICE_LOG": str(log), "STUB_CUDA_FAULT": str(tmp_path / "fault")}
    for name, value in variables.items():
        monkeypatch.setenv(name, value)

    with serve(folder / "saved/ensemble.yaml") as (url, _):
        log.write_text("")
        # With integers, the function would fail before its kernel, and leave the stub's fault to the next record.
        for _ in range(2):  # once for each worker
            assert post_record(url, {"x": [101.0, 0.0, 0.0, 0.0]}).status_code == 500
        wait_for_restarts(url, 2)
        for _ in range(2):  # the function catches this error
            assert post_record(url, {"x": [201.0, 0.0, 0.0, 0.0]}).json()["predictions"] == [[0, 0, 0]]
        wait_for_restarts(url, 4)
        served = [post_record(url, record).json()["predictions"][0] for record in outcome["records"]]
    np.testing.assert_allclose(served, outcome["saved"]["results"], atol=1e-6)
    assert set(log.read_text().splitlines()) == {"cuda torch.float16"}


def test_project_keeps_its_gpu_and_also_verifies_on_a_cpu(tmp_path, gpu_variables):
    project = tmp_path / "project"
    project.mkdir()
    (project / "infer.py").write_text(PROJECT)
    (project / "records.jsonl").write_text("".join(f'{{"x": [{x / 7}, 1.3]}}\n' for x in range(1, 4)))

    def run(variables, *arguments):
        command = [sys.executable, "-m", "ensemblectl", *arguments]
        done = subprocess.run(command, cwd=project, env=os.environ | variables, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return done.stdout

    # The check of `save` would hide the stub's Python files, as it does all that a project has imported.
    run(gpu_variables, "save", "../saved", "--predict", "infer:predict", "--data", "records.jsonl", "--no-verify")
    assert read_gpu_option(tmp_path / "saved")["memoryMib"] > 128 + 64
    for variables, kind in ((gpu_variables, "GPU"), ({}, "CPU")):
        report = json.loads(run(variables, "verify", "../saved/ensemble.yaml", "--output", "json"))
        assert report["devices"][0].startswith(kind)
