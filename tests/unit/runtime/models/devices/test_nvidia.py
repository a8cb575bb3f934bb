"""Discovery of GPUs and MIG instances, using the real pynvml and a stub library."""

from __future__ import annotations

import json

import pytest

from ensemble_runtime.models.devices.discovery import GPU_RESERVE_BYTES
from ensemble_runtime.models.devices.resources import available_memory

MIB = 2**20
FIND = "from ensemble_runtime.models.devices import nvidia; nvidia.find_gpu('GPU-none')"


def gpus_of(devices):
    return [device for device in devices if device["kind"] == "GPU"]


def test_gpus_are_listed_by_bus_id_with_free_memory_minus_reserve(discovered):
    first, second = gpus_of(discovered())
    # gpu0 (65:00.0) has less free memory than the reserve and is skipped. The others keep their names.
    assert {name: value for name, value in first.items() if value} == {
        "name": "gpu1",
        "kind": "GPU",
        "type": "NVIDIA-A100-SXM4-40GB",
        "memory_bytes": 40000 * MIB - GPU_RESERVE_BYTES,
        "uuid": "GPU-c1c1c1c1-0000-0000-0000-000000000000",
    }
    assert (second["name"], second["type"]) == ("gpu2", "NVIDIA-H100-80GB-HBM3")


def test_full_gpu_is_logged(with_stub):
    """Without the warning, a user would not know why everything runs on CPU."""
    finished = with_stub("from ensemble_runtime.__main__ import main; exit(main(['devices']))")
    assert finished.returncode == 0
    (line,) = finished.stderr.strip().splitlines()
    assert "skipping GPU-65656565-0000-0000-0000-000000000001: " in line and "MiB of its memory are free" in line


@pytest.mark.lengthy
def test_plan_command_reports_skipped_gpu(with_stub, tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    tensor = {"name": "x", "datatype": "FP32", "shape": [1]}
    (tmp_path / "model").write_bytes(b"")
    model = {"uri": (tmp_path / "model").as_uri(), "format": "ONNX"}
    spec = {"members": [{"name": "m", "model": model}], "inputs": [tensor], "outputs": [tensor]}
    kinds = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "e"}}
    manifest = tmp_path / "e.yaml"
    manifest.write_text(json.dumps(kinds | {"spec": spec | {"devices": {"kinds": ["GPU"]}}}))
    code = f"import sys; from ensemblectl.cli.main import main; sys.argv[1:] = ['plan', {str(manifest)!r}]; main()"
    finished = with_stub(code)
    assert finished.returncode
    assert "skipping GPU-65656565-0000-0000-0000-000000000001: 400 MiB" in finished.stderr


def test_mig_gpu_is_listed_as_its_instances(discovered):
    instances = [device for device in gpus_of(discovered(mig="1")) if device["uuid"].startswith("MIG-")]
    assert [(device["uuid"][:12], device["type"]) for device in instances] == [
        ("MIG-11111111", "NVIDIA-H100-80GB-HBM3-MIG-1g.10gb"),
        ("MIG-22222222", "NVIDIA-H100-80GB-HBM3-MIG-3g.40gb"),
    ]
    assert instances[1]["memory_bytes"] == 40000 * MIB - GPU_RESERVE_BYTES


def test_mig_instance_has_parent_bus_id(with_stub):
    code = (
        "from ensemble_runtime.models.devices import nvidia;"
        "print(nvidia.find_gpu('MIG-22222222-0000-0000-0000-000000000004').pci_bus_id)"
    )
    assert with_stub(code, mig="1").stdout.strip() == "00000000:CA:00.0"


def test_gpus_are_sorted_by_bus_id(with_stub):
    code = "from ensemble_runtime.models.devices import nvidia; print(*[g.pci_bus_id for g in nvidia.gpus()])"
    assert with_stub(code).stdout.split() == ["00000000:65:00.0", "00000000:C1:00.0", "00000000:CA:00.0"]


@pytest.mark.parametrize("code", ["9", "12"], ids=["driver not loaded", "library not found"])
def test_no_driver_means_no_gpu(discovered, code):
    devices = discovered(fail=f"nvmlInitWithFlags={code}")
    assert not gpus_of(devices)
    assert devices  # CPU devices remain


@pytest.mark.parametrize("function", ["nvmlInitWithFlags", "nvmlDeviceGetCount_v2", "nvmlDeviceGetMemoryInfo"])
def test_broken_driver_is_an_error(with_stub, function):
    finished = with_stub("from ensemble_runtime.__main__ import main; exit(main(['devices']))", fail=f"{function}=18")
    assert finished.returncode == 69
    (line,) = finished.stderr.strip().splitlines()
    assert line.startswith("ensemble-runtime: NVML")
    assert "nvidia-smi" in line


def test_lost_gpu_does_not_hide_others(discovered):
    devices = gpus_of(discovered(fail="nvmlDeviceGetHandleByIndex_v2=15"))
    assert [device["type"] for device in devices] == ["NVIDIA-H100-80GB-HBM3"]


def test_unknown_uuid_error_lists_visible_gpus(with_stub):
    finished = with_stub(FIND)
    assert "GPU GPU-none is not on this machine" in finished.stderr
    assert "GPU-c1c1c1c1-0000-0000-0000-000000000000" in finished.stderr


def test_error_reports_absence_of_gpus(with_stub):
    assert "found no GPU" in with_stub(FIND, gpus="0").stderr


H100 = "GPU-ca0ca0ca-0000-0000-0000-000000000002"


@pytest.mark.parametrize("code", ["15", "999"], ids=["lost", "unknown"])
def test_gpu_with_failing_query_is_skipped(discovered, code):
    devices = discovered(fail=f"nvmlDeviceGetMemoryInfo@{H100}={code}")
    assert [device["type"] for device in gpus_of(devices)] == ["NVIDIA-A100-SXM4-40GB"]
    assert len(devices) > 1  # CPU devices remain


def test_integrated_gpu_shares_host_memory(discovered):
    """On a GB10, NVML reports the memory query as unsupported."""
    devices = discovered(fail=f"nvmlDeviceGetMemoryInfo@{H100}=3")
    (shared,) = (device for device in gpus_of(devices) if device["type"] == "NVIDIA-H100-80GB-HBM3")
    cores = [device["memory_bytes"] for device in devices if device["kind"] == "CPU"]
    assert sum(cores) == pytest.approx(shared["memory_bytes"], rel=0.01)
    assert sum(cores) + shared["memory_bytes"] < available_memory()


@pytest.mark.lengthy
def test_interference_is_not_measured_on_exclusive_gpu(with_stub, tmp_path):
    """The second process would find the GPU busy."""
    (tmp_path / "model").write_bytes(b"")
    members = [{"name": n, "model": {"uri": (tmp_path / "model").as_uri(), "format": "ONNX"}} for n in "ab"]
    tensor = {"name": "x", "datatype": "FP32", "shape": [1]}
    uuid = "GPU-c1c1c1c1-0000-0000-0000-000000000000"
    request = {
        "members": members,
        "inputs": [tensor],
        "outputs": [tensor],
        "device": {"name": "gpu0", "kind": "GPU", "type": "x", "memoryBytes": 1, "uuid": uuid},
        "batchSizes": {"a": 1, "b": 1},
        "pairs": [["a", "b"]],
    }
    (tmp_path / "request.json").write_text(json.dumps(request))
    command = ["interference", str(tmp_path / "request.json"), "--cache", str(tmp_path)]
    finished = with_stub(f"from ensemble_runtime.__main__ import main; exit(main({command}))", mode="3")
    assert json.loads(finished.stdout)["factor"] == 1, finished.stderr


@pytest.mark.parametrize(
    ("mode", "used", "names"),
    [("0", "1", 2), ("3", "0", 2), ("3", "1", 1), ("2", "0", 1)],
    ids=["default", "exclusive", "exclusive and taken", "prohibited"],
)
def test_gpu_that_accepts_no_process_is_skipped(discovered, mode, used, names):
    assert len(gpus_of(discovered(mode=mode, used=used))) == names
