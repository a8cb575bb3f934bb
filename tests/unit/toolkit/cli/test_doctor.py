"""`ensemblectl doctor`, and the fallback to the CPU when the libraries cannot use a GPU."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from importlib import import_module
from pathlib import Path

import onnx
import pytest
import yaml

from ensemble_runtime.commands.doctor.machine import check_machine
from support.gpu import real_provider, stub_libraries

Run = Callable[..., subprocess.CompletedProcess[str]]
NET = '<ir_version: 9, opset_import: ["" : 17]> net (float[N,4] x) => (float[N,4] y) { y = %s(x) }'
PLUGIN = """
import os
from ensemble_runtime.models.engines.base import Engine

class Wrong(Engine):
    def applies(self, target): return True
    def build(self, target): self.model = target.model; return self
    def predict(self, inputs): return [output[::-1] for output in self.model.predict(inputs)]

class Crashing(Wrong):
    def build(self, target): os.abort()

class Right(Wrong):
    def predict(self, inputs): return self.model.predict(inputs)
"""


def write_manifest(folder: Path, count: int = 1, **spec: object) -> Path:
    members = []
    for i in range(count):
        onnx.save(onnx.parser.parse_model(NET % "Tanh"), folder / f"m{i}.onnx")
        model = {"uri": (folder / f"m{i}.onnx").as_uri(), "format": "ONNX"}
        members.append({"name": f"m{i}", "model": model, "batchSizes": [4]})
    tensor = {"datatype": "FP32", "shape": [4]}
    spec |= {"members": members, "inputs": [{"name": "x", **tensor}], "outputs": [{"name": "y", **tensor}]}
    spec |= {"combination": {"rule": "Mean", "predictions": "Values"}}
    document = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "e"}}
    (folder / "ensemble.yaml").write_text(yaml.safe_dump(document | {"spec": spec}))
    return folder / "ensemble.yaml"


def read_checks(done: subprocess.CompletedProcess[str]) -> dict[str, dict[str, str]]:
    return {check["check"]: check for check in json.loads(done.stdout)["checks"]}


@pytest.fixture
def unusable_gpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give subprocesses a driver that lists a GPU, beside the ONNX Runtime for CPUs."""
    monkeypatch.setenv("LD_LIBRARY_PATH", str(stub_libraries.build_nvml(tmp_path).parent))
    monkeypatch.setenv("STUB_NVML_UUIDS", stub_libraries.UUID)


@pytest.mark.lengthy
@pytest.mark.usefixtures("unusable_gpu")
def test_plan_falls_back_to_the_cpu_with_the_install_command(ensemblectl: Run, tmp_path: Path) -> None:
    done = ensemblectl("plan", write_manifest(tmp_path, devices={"max": 1}))

    assert done.returncode == 0, done.stderr
    assert "cpu0" in done.stdout and "gpu0" not in done.stdout
    assert "running m0 on the CPU" in done.stderr and "[gpu]'" in done.stderr


@pytest.mark.lengthy
@pytest.mark.usefixtures("unusable_gpu")
def test_required_gpu_is_an_error_with_the_command_for_its_driver(
    ensemblectl: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("STUB_NVML_DRIVER", "535.183.01")
    done = ensemblectl("plan", write_manifest(tmp_path, devices={"kinds": ["GPU"]}))

    assert done.returncode == 69
    assert "'m0' requires a GPU" in done.stderr and "[gpu-cuda12]'" in done.stderr


def test_runtime_doctor_prints_each_check_as_json() -> None:
    program = Path(sys.executable).with_name("ensemble-runtime")

    output = subprocess.check_output([program, "doctor"], text=True)

    findings = [json.loads(line) for line in output.splitlines()]
    assert len(findings) > 1
    assert (findings[0]["check"], findings[0]["status"]) == ("platform", "ok")


@pytest.mark.slow
@pytest.mark.usefixtures("unusable_gpu")
def test_doctor_reports_each_framework_that_cannot_use_the_gpu(ensemblectl: Run) -> None:
    done = ensemblectl("doctor")

    assert done.returncode == 1
    assert "NVIDIA driver: 580.82.07" in done.stdout and "compute capability 9.0" in done.stdout
    assert "[gpu]'" in done.stdout and "[gpu,torch]'" in done.stdout


@pytest.mark.extended
def test_doctor_tells_right_wrong_and_crashing_engines_apart(
    ensemblectl: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    plugin = tmp_path / "site" / "faulty-0.dist-info"
    plugin.mkdir(parents=True)
    (plugin / "METADATA").write_text("Metadata-Version: 2.1\nName: faulty\nVersion: 0\n")
    entries = [f"onnx.cpu.{name.lower()} = faulty:{name}" for name in ("Crashing", "Right", "Wrong")]
    (plugin / "entry_points.txt").write_text("\n".join(["[ensembles.engines]", *entries]))
    (plugin.parent / "faulty.py").write_text(PLUGIN)
    monkeypatch.setenv("PYTHONPATH", str(plugin.parent))

    done = ensemblectl("doctor", write_manifest(tmp_path, 2, devices={"kinds": ["CPU"]}), "-o", "json")

    checks = read_checks(done)
    engines = ("reference", "onnx.cpu.crashing", "onnx.cpu.right", "onnx.cpu.wrong")
    assert [checks[f"m0 on cpu-1: {name}"]["status"] for name in engines] == ["ok", "error", "ok", "error"]
    assert "differ" in checks["m1 on cpu-1: onnx.cpu.wrong"]["detail"]
    assert checks["m0+m1 on cpu-1: onnx.fusion.merged"]["status"] == "ok"
    assert done.returncode == 1 and all(x["remedy"] for x in checks.values() if x["status"] == "error")


@pytest.mark.slow
def test_doctor_verifies_the_gpu_engines_over_the_stubs(
    ensemblectl: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in real_provider.environment(tmp_path).items():
        monkeypatch.setenv(name, value)

    done = ensemblectl("doctor", write_manifest(tmp_path, 2, devices={"kinds": ["GPU"]}), "-o", "json")

    passed = {
        name.replace(" on NVIDIA-A100-SXM4-40GB", "") for name, x in read_checks(done).items() if x["status"] == "ok"
    }
    assert done.returncode == 0, done.stdout
    assert {"torch", "ONNX Runtime", "m0: onnx.stream.cuda-graph", "m1: onnx.stream.eager"} <= passed, done.stdout
    assert "m0+m1: onnx.fusion.merged" in passed, done.stdout


def test_macos_is_not_supported(ensemblectl: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    import_module("ensemblectl.cluster.doctor.machine")  # libraries read the platform when they are imported

    monkeypatch.setattr(sys, "platform", "darwin")
    done = ensemblectl("doctor")

    assert done.returncode == 1 and "macOS is not supported" in done.stdout


def test_other_vendors_a_missing_driver_and_small_shared_memory_get_remedies(tmp_path: Path) -> None:
    (tmp_path / "dev/shm").mkdir(parents=True)
    cards = [("0x1002", "0x120000"), ("0x8086", "0x030000"), ("0x10de", "0x030200"), ("0x15b3", "0x020000")]
    for i, (vendor, kind) in enumerate(cards):
        (card := tmp_path / f"sys/bus/pci/devices/0000:0{i}:00.0").mkdir(parents=True)
        (card / "vendor").write_text(f"{vendor}\n")
        (card / "class").write_text(f"{kind}\n")

    problems = {x.check: x for x in check_machine(2**60, tmp_path) if x.status != "ok"}

    assert problems.keys() == {"AMD GPU", "Intel GPU", "NVIDIA driver", "shared memory"}
    assert all(problem.remedy for problem in problems.values())
    assert "not supported" in problems["AMD GPU"].detail and "libnvidia-ml.so.1" in problems["NVIDIA driver"].detail
