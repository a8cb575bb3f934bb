"""An ensemble from a notebook with real CUDA tensors on the stub driver serves with and without a GPU."""

from __future__ import annotations

import json
import os
from pathlib import Path

import numpy as np
import pytest
import yaml

import ensemblectl
from support.gpu import stub_libraries
from support.notebooks import run_notebook
from support.saving import read_spec

pytestmark = pytest.mark.timeout(900)  # the stub computes each operator twice, in Python

NOTEBOOKS = Path(__file__).with_name("notebooks")
EAGER = ["sorting", "from-cpu", "callable", "wrappers", "autocast"]


@pytest.fixture(scope="module")
def gpu_variables(tmp_path_factory):
    return stub_libraries.environment(tmp_path_factory.mktemp("stubs"))


@pytest.fixture(scope="module")
def folder(tmp_path_factory, gpu_variables):
    folder = tmp_path_factory.mktemp("notebook")
    run_notebook(NOTEBOOKS / "gpu.py", folder, variables=gpu_variables)
    return folder


def read_outcome(folder):
    return json.loads((folder / "outcome.json").read_text())


def read_precisions(saved):
    members = read_spec(saved / "ensemble.yaml")["members"]
    return {member["name"]: member["precision"] for member in members if "precision" in member}


def assert_serves_like_the_notebook(folder, on_gpu=()):
    document = yaml.safe_load((folder / "saved/ensemble.yaml").read_text())
    document["spec"]["disableEngines"] = True
    for member in document["spec"]["members"]:
        member |= {"batchSizes": [4], "deviceKinds": ["GPU" if member["name"] in on_gpu else "CPU"]}
    manifest = folder / "saved/placed.yaml"
    manifest.write_text(yaml.safe_dump(document))

    outcome = read_outcome(folder)
    with ensemblectl.Ensemble.load(manifest) as ensemble:
        served = ensemble.predict([{"x": np.float32(row)} for row in outcome["records"]])
    for name in outcome["formats"]:
        expected = [result[name] for result in outcome["results"]]
        np.testing.assert_allclose(served[name], expected, atol=1e-2, err_msg=name)  # FP16 and TF32 round


def test_gpu_idioms_are_saved_and_computed_on_either_device(folder, gpu_variables):
    outcome = read_outcome(folder)
    assert outcome["formats"] == {"recurrent": "ONNX", "half": "ONNX"} | dict.fromkeys(EAGER, "Python")
    assert not [member for member in read_spec(folder / "saved/ensemble.yaml")["members"] if "deviceKinds" in member]
    assert [text for text in outcome["warnings"] if text.startswith("sorting") and "gpu.py:39 reads" in text]
    assert [text for text in outcome["warnings"] if text.startswith("the functions use a GPU")]
    assert not [text for text in outcome["warnings"] if "because" in text]  # each was compared on its own device
    assert "member 'branching': on the CPU" in outcome["rejection"]
    assert read_precisions(folder / "saved") == {"autocast": "BF16", "half": "FP16", "callable": "FP16"}
    assert read_precisions(folder / "strict") == {"recurrent": "FP32Strict"}

    run_notebook(NOTEBOOKS / "gpu_cell.py", folder, variables=gpu_variables)


@pytest.mark.slow
def test_ensemble_serves_without_a_gpu(folder):
    assert_serves_like_the_notebook(folder)


@pytest.mark.slow
def test_eager_members_serve_on_a_gpu(folder, gpu_variables, monkeypatch, new_interpreters):
    for name, value in gpu_variables.items():
        monkeypatch.setenv(name, value)
    assert_serves_like_the_notebook(folder, on_gpu=EAGER)


@pytest.mark.slow
def test_pipeline_runs_in_a_function_and_cuda_code_is_planned_on_gpus(tmp_path, gpu_variables):
    run_notebook(NOTEBOOKS / "gpu_only.py", tmp_path, variables=gpu_variables)
    assert read_spec(tmp_path / "saved/ensemble.yaml")["members"][0]["deviceKinds"] == ["GPU"]


@pytest.mark.slow
def test_keras_models_from_a_gpu(tmp_path, gpu_variables):
    run_notebook(NOTEBOOKS / "keras_3.py", tmp_path, variables=gpu_variables | {"KERAS_BACKEND": "torch"})


def test_functions_and_cpu_cells_see_no_gpu(tmp_path, gpu_variables, monkeypatch, new_interpreters):
    def count_gpus():
        import ctypes

        count = ctypes.c_int()
        if "STUB_OF_CUDA" in os.environ:
            ctypes.CDLL(os.environ["STUB_OF_CUDA"]).cudaGetDeviceCount(ctypes.byref(count))
        return count.value

    members = {"m": (lambda rows: rows + count_gpus(), lambda record: record["x"][None] + count_gpus())}
    records = [{"x": np.float32([value])} for value in (1, 2)]
    report = ensemblectl.save(tmp_path / "counts", members, lambda y, _: y["m"][0], data=records, verify=False)
    for name, value in gpu_variables.items():
        monkeypatch.setenv(name, value)

    with ensemblectl.Ensemble.load(report.manifest) as ensemble:
        assert ensemble.predict(records)["prediction"].tolist() == [[1], [2]]
