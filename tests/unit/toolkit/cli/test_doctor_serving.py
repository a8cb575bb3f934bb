"""`ensemblectl doctor --serve`, which the chart's GPU test runs on each GPU type."""

from __future__ import annotations

import hashlib
import json
import subprocess
from collections.abc import Callable, Iterable
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
import yaml

from ensemble_runtime.commands.doctor.builtin_ensemble import write_ensemble
from ensemble_runtime.commands.messages.profiling import BuiltinEnsemble, BuiltinEnsembleRequest
from ensemble_runtime.config import Device, DeviceKind
from ensemble_runtime.config.capacity.gpu_support import Finding
from ensemblectl.clients.gateway.load_generator import LoadOptions
from ensemblectl.clients.gateway.server import get_json
from ensemblectl.cluster.doctor import serving
from ensemblectl.running.local.offline_plans import plan_declared_batches
from ensemblectl.running.local.private_server import OfflineServer, read_offline_manifest
from support.gpu import real_provider, stub_libraries

pytestmark = pytest.mark.lengthy

Run = Callable[..., subprocess.CompletedProcess[str]]
GPU = "NVIDIA-A100-SXM4-40GB"
ONNX_WORKS = [Finding(f"ONNX Runtime on {GPU}", "ok", "computed a convolution")]


@pytest.fixture(autouse=True)
def _short_load(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serving, "_LOAD", LoadOptions(connections=1, rows=16, seconds=0.5))


@pytest.fixture
def gpu(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in real_provider.environment(tmp_path, getattr(request, "param", "full")).items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def ensemble(tmp_path: Path) -> BuiltinEnsemble:
    return write_ensemble(BuiltinEnsembleRequest(folder=tmp_path, frameworks=("onnx",)))


def list_errors(findings: Iterable[Finding]) -> list[Finding]:
    return [finding for finding in findings if finding.status == "error"]


def test_missing_driver_is_an_error(ensemblectl: Run) -> None:
    done = ensemblectl("doctor", "--serve")

    assert done.returncode == 1
    assert "error   serving: found no working GPU" in done.stdout and "libnvidia-ml.so.1" in done.stdout


def test_gpu_without_free_memory_is_an_error() -> None:
    (finding,) = serving.check_serving(ONNX_WORKS)  # discovery omits such a GPU, and this machine has none

    assert (finding.check, finding.status) == (f"serving on {GPU}", "error")


@pytest.mark.usefixtures("gpu")
def test_working_gpu_reports_results_throughput_and_engines() -> None:
    findings = list(serving.check_serving(ONNX_WORKS))

    checks = {finding.check.removesuffix(f" on {GPU}"): finding for finding in findings}
    assert not list_errors(findings)
    assert checks["results"].status == "ok" and "rows/s" in checks["throughput"].detail
    assert {"engines of onnx", "engines of onnx-fused-1", "engines of onnx-fused-2"} <= checks.keys()
    assert real_provider.count_events().captures


@pytest.mark.usefixtures("gpu")
def test_faulty_kernel_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(stub_libraries.FAULTY_KERNEL, "Relu=Abs")

    findings = list(serving.check_serving(ONNX_WORKS))

    assert "does not match its outputs on a CPU" in list_errors(findings)[-1].detail
    assert not [finding for finding in findings if finding.status == "ok"]


def test_one_wrong_response_is_an_error_although_the_server_passed_its_own_check(ensemble: BuiltinEnsemble) -> None:
    samples = dict(np.load(ensemble.samples))
    samples["scores"][-1] *= 1.05
    np.savez(ensemble.samples, **samples)
    cpu = Device(name="cpu0", kind=DeviceKind.CPU, type="cpu-1", memory_bytes=2**28)

    (error,) = list_errors(serving.serve_ensemble(ensemble, cpu))

    assert error.check == "results on cpu-1"


@pytest.mark.slow
@pytest.mark.parametrize("gpu", ["cuda12"], indirect=True)
@pytest.mark.usefixtures("gpu")
def test_fallback_is_a_warning_with_its_reason() -> None:
    findings = list(serving.check_serving(ONNX_WORKS))

    (engines,) = (finding for finding in findings if finding.check == f"engines of onnx on {GPU}")
    assert not list_errors(findings)
    assert engines.status == "warning" and "no CUDA graphs: the installed libraries" in engines.detail


@pytest.mark.slow
@pytest.mark.usefixtures("gpu")
def test_command_serves_onnx_and_torch_members(ensemblectl: Run) -> None:
    done = ensemblectl("doctor", "--serve", "-o", "json")

    checks = {check["check"].removesuffix(f" on {GPU}"): check for check in json.loads(done.stdout)["checks"]}
    assert done.returncode == 0, done.stdout
    assert {"NVIDIA driver", "results", "throughput", "engines of onnx", "engines of torch"} <= checks.keys()


@pytest.mark.slow
@pytest.mark.usefixtures("gpu")
def test_disable_engines_keeps_profiling_and_serving_off_the_fast_paths(
    ensemble: BuiltinEnsemble, tmp_path: Path
) -> None:
    members = []
    for member in ensemble.members[1:]:
        digest = hashlib.sha256((tmp_path / member.name).read_bytes()).hexdigest()
        model = {"uri": member.model.uri, "format": "ONNX", "sha256": digest}
        pins = {"pin": ["onnx.stream.cuda-graph", "onnx.fusion.merged"]}
        members.append({"name": member.name, "model": model, "batchSizes": [4], "engines": pins})
    spec = {
        "disableEngines": True,
        "members": members,
        "inputs": [{"name": "image", "datatype": "FP32", "shape": [3, 32, 32]}],
        "outputs": [{"name": "scores", "datatype": "FP32", "shape": [10]}],
        "combination": {"rule": "Mean", "predictions": "Values"},
        "devices": {"kinds": ["GPU"]},
    }
    document = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "plain"}}
    (tmp_path / "ensemble.yaml").write_text(yaml.safe_dump(document | {"spec": spec}))

    manifest = read_offline_manifest(tmp_path / "ensemble.yaml")
    with closing(OfflineServer(manifest, [], make_plan=plan_declared_batches)) as server:
        cells = get_json(server.model.base, "/v2/models/stats")["model_stats"][0]["cells"]

    assert [cell["engines"] for cell in cells] == [["reference"], ["reference"]]
    assert real_provider.count_events().captures == 0
