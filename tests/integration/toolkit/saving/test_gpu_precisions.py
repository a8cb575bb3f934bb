"""`optimize` chooses the precisions of a program's own modules on the stub GPU, with fixed timings."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from support.gpu import stub_libraries
from support.saving import predict_concurrently, read_spec, serve

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]  # the stub computes each operator twice, in Python

FIXED_TIMINGS = """

def _fix_timings(_):
    def measure_batch(runner, batch):
        _, memory_bytes = measure(runner, batch)
        full_seconds = 0.7 if all(runner.convention.tf32_flags) else 1.0
        return {"float16": 0.4, "bfloat16": 0.39}.get(runner.convention.autocast, full_seconds), memory_bytes

    module = sys.modules["ensemblectl.checking.optimize.program_runner"]
    measure, module.measure_batch = module.measure_batch, measure_batch


sys.meta_path.insert(0, _PostImportHooks({"ensemblectl.checking.optimize.program_runner": _fix_timings}))
"""
PROJECT = """
import os
import uuid

import torch
from torch import nn

device = torch.device("cuda" if torch.cuda.is_available() else "cpu")


class Fold(nn.Conv2d):
    def forward(self, images):
        maps = super().forward(images)
        if "CALL_LOG" in os.environ:
            with open(os.environ["CALL_LOG"], "a") as log:
                print(maps.dtype, images.is_contiguous(), file=log)
        return maps.mean((2, 3))


class Fragile(nn.Linear):
    def forward(self, rows):  # its inputs overflow in FP16
        return super().forward(rows * 1e6).float() / 1e6


torch.manual_seed(0)
folds = [Fold(2, 2, 1).to(device).eval() for _ in range(2)]
fragile = Fragile(8, 2).to(device).eval()


@torch.no_grad()
def predict(record):
    rows = torch.tensor([record["values"]], device=device)
    # OWN GPU CODE
    scores = fragile(rows) / 10 + sum(fold(rows.view(1, 2, 2, 2)) for fold in folds)
    return {"scores": scores[0].cpu().numpy().tolist(), "kind": "scores", "id": uuid.uuid4().hex}
"""
RECORDS = [{"values": row} for row in np.random.default_rng(0).normal(size=(48, 8)).tolist()]
MANIFEST = "saved/ensemble.yaml"
FASTEST = {"folds-0": "FP16", "folds-1": "FP16", "fragile": "BF16"}
OPTIMIZE = "optimize", f"../{MANIFEST}", "--data", "records.jsonl", "--agreement", "0.8", "--tolerance", "0.05"


@pytest.fixture(scope="module")
def gpu_variables(tmp_path_factory):
    variables = stub_libraries.install_environment(tmp_path_factory.mktemp("stubs"))
    with Path(variables["PYTHONPATH"], "sitecustomize.py").open("a") as file:
        file.write(FIXED_TIMINGS)
    return variables


@pytest.fixture(scope="module")
def original(tmp_path_factory, gpu_variables):
    """The folder of a project and of its saved copy."""
    return save_project(tmp_path_factory.mktemp("original"), PROJECT, os.environ | gpu_variables)


@pytest.fixture
def use_gpu(gpu_variables, monkeypatch, new_interpreters):
    for name, value in gpu_variables.items():
        monkeypatch.setenv(name, value)


def run_toolkit(folder, *arguments, variables=None):
    command = [sys.executable, "-m", "ensemblectl", *arguments]
    done = subprocess.run(command, cwd=folder / "project", env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def save_project(folder, source, variables):
    project = folder / "project"
    project.mkdir()
    (project / "infer.py").write_text(source)
    for name, records in (("sample.jsonl", RECORDS[:6]), ("records.jsonl", RECORDS)):
        (project / name).write_text("".join(json.dumps(record) + "\n" for record in records))
    run_toolkit(folder, "save", "../saved", "--predict", "infer:predict", "--data", "sample.jsonl", variables=variables)
    return folder


def read_precisions(manifest):
    return {member["name"]: member.get("precision", "FP32") for member in read_spec(manifest)["members"]}


def test_each_architecture_gets_its_fastest_precision_and_nothing_is_written(original, use_gpu):
    saved_text = (original / MANIFEST).read_text()

    report = json.loads(run_toolkit(original, *OPTIMIZE, "-o", "json"))

    assert {member["name"]: member["precision"] for member in report["members"]} == FASTEST
    assert report["speedup"] == pytest.approx(3 / (0.4 + 0.4 + 0.39))
    assert report["rows"] == {"given": 48, "calibration": 0, "search": 32, "test": 16}
    assert (original / MANIFEST).read_text() == saved_text


def test_precision_that_changes_the_results_is_rejected(original, use_gpu):
    report = json.loads(run_toolkit(original, *OPTIMIZE, "--tolerance", "1e-6", "-o", "json"))

    # By default, torch already has TF32 in convolutions, so the folds do not change.
    assert [member["precision"] for member in report["members"]] == ["TF32", "TF32", "FP32"], report
    assert report["candidates"][report["chosen"] + 1]["verdict"] == "disagrees"


def test_machine_without_a_gpu_is_rejected(original):
    with pytest.raises(AssertionError, match="on a machine with one"):
        run_toolkit(original, *OPTIMIZE)


def test_written_precisions_verify_and_serve(original, use_gpu, tmp_path, monkeypatch):
    folder = Path(shutil.copytree(original, tmp_path / "copy"))
    run_toolkit(folder, *OPTIMIZE, "--write")
    assert read_precisions(folder / MANIFEST) == FASTEST
    run_toolkit(folder, "verify", folder / MANIFEST)
    check_served_precisions(folder, monkeypatch)


def check_served_precisions(folder, monkeypatch):
    log = folder / "calls"
    monkeypatch.setenv("CALL_LOG", str(log))
    with serve(folder / MANIFEST) as (url, _):
        assert "torch.float16 False" in log.read_text()
        options = "--port", url.rpartition(":")[2], "--own-code", "--processes", "1", "-c", "2", "-s", "3", "-o", "json"
        own_code = json.loads(run_toolkit(folder, "bench", folder / MANIFEST, *options))["ownCode"]
    assert 1e-6 < own_code["largestDifference"] < 1e-2
    assert (own_code["comparedRecords"], own_code["unequalRecords"]) == (6, 0)


def test_program_with_own_gpu_code_gets_one_precision_for_all_modules(use_gpu, tmp_path, monkeypatch):
    source = PROJECT.replace("# OWN GPU CODE", "torch.ones(2**21, device=device).sum()")
    folder = save_project(tmp_path, source, os.environ)
    run_toolkit(folder, *OPTIMIZE, "--write")
    assert read_precisions(folder / MANIFEST) == {"predict": "BF16"}

    log = folder / "calls"
    monkeypatch.setenv("CALL_LOG", str(log))
    with serve(folder / MANIFEST) as (url, _):
        served = predict_concurrently(url, RECORDS[:4])
    assert "torch.bfloat16 False" in log.read_text()
    assert np.isfinite([result["scores"] for result in served]).all()
