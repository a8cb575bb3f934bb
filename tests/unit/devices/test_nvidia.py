"""GPUs and MIG instances, through the real pynvml over the stub library."""

from __future__ import annotations

import json

import pytest

from ensemble_runtime.devices.discovery import GPU_RESERVE_BYTES
from ensemble_runtime.devices.resources import available_memory

MIB = 2**20
FIND = "from ensemble_runtime.devices import nvidia; nvidia.find('GPU-none')"


def gpus_of(devices):
    return [device for device in devices if device["kind"] == "GPU"]


def test_gpus_come_by_pci_bus_id_with_their_free_memory_less_the_reserve(discovered):
    first, second = gpus_of(discovered())
    # gpu0 at 65:00.0, first on the bus, has less free memory than the reserve and is left out; names stay.
    assert {name: value for name, value in first.items() if value} == {
        "name": "gpu1",
        "kind": "GPU",
        "type": "NVIDIA-A100-SXM4-40GB",
        "memory_bytes": 40000 * MIB - GPU_RESERVE_BYTES,
        "uuid": "GPU-c1c1c1c1-0000-0000-0000-000000000000",
    }
    assert (second["name"], second["type"]) == ("gpu2", "NVIDIA-H100-80GB-HBM3")


def test_a_gpu_that_others_have_filled_is_named(with_stub):
    """Such as a notebook that was left open: whoever expects the GPU would wonder why cores do all the work."""
    finished = with_stub("from ensemble_runtime.__main__ import main; exit(main(['devices']))")
    assert finished.returncode == 0
    (line,) = finished.stderr.strip().splitlines()
    assert "GPU-65656565-0000-0000-0000-000000000001 is left out: " in line and "MiB of its memory are free" in line


def test_who_plans_is_told_why_a_gpu_is_missing(with_stub, tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    tensor = {"name": "x", "datatype": "FP32", "shape": [1]}
    (tmp_path / "model").write_bytes(b"")
    model = {"uri": (tmp_path / "model").as_uri(), "format": "ONNX"}
    spec = {"members": [{"name": "m", "model": model}], "inputs": [tensor], "outputs": [tensor]}
    kinds = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "e"}}
    manifest = tmp_path / "e.yaml"
    manifest.write_text(json.dumps(kinds | {"spec": spec | {"devices": {"kinds": ["GPU"]}}}))
    code = (
        f"import sys; from ensemble_operator.cli.main import main; sys.argv[1:] = ['plan', {str(manifest)!r}]; main()"
    )
    finished = with_stub(code)
    assert finished.returncode
    assert "GPU-65656565-0000-0000-0000-000000000001 is left out: 400 MiB" in finished.stderr


def test_a_gpu_in_mig_mode_counts_as_its_instances(discovered):
    instances = [device for device in gpus_of(discovered(mig="1")) if device["uuid"].startswith("MIG-")]
    assert [(device["uuid"][:12], device["type"]) for device in instances] == [
        ("MIG-11111111", "NVIDIA-H100-80GB-HBM3-MIG-1g.10gb"),
        ("MIG-22222222", "NVIDIA-H100-80GB-HBM3-MIG-3g.40gb"),
    ]
    assert instances[1]["memory_bytes"] == 40000 * MIB - GPU_RESERVE_BYTES


def test_the_parents_bus_id_is_told_for_an_instance(with_stub):
    code = (
        "from ensemble_runtime.devices import nvidia;"
        "print(nvidia.find('MIG-22222222-0000-0000-0000-000000000004').pci_bus_id)"
    )
    assert with_stub(code, mig="1").stdout.strip() == "00000000:CA:00.0"


def test_gpus_in_order_of_their_bus_id(with_stub):
    code = "from ensemble_runtime.devices import nvidia; print(*[g.pci_bus_id for g in nvidia.gpus()])"
    assert with_stub(code).stdout.split() == ["00000000:65:00.0", "00000000:C1:00.0", "00000000:CA:00.0"]


@pytest.mark.parametrize("code", ["9", "12"], ids=["driver not loaded", "library not found"])
def test_no_driver_means_no_gpu(discovered, code):
    devices = discovered(fail=f"nvmlInitWithFlags={code}")
    assert not gpus_of(devices)
    assert devices  # the cores are still there


@pytest.mark.parametrize("function", ["nvmlInitWithFlags", "nvmlDeviceGetCount_v2", "nvmlDeviceGetMemoryInfo"])
def test_a_broken_driver_is_an_error_and_not_a_machine_without_gpus(with_stub, function):
    finished = with_stub("from ensemble_runtime.__main__ import main; exit(main(['devices']))", fail=f"{function}=18")
    assert finished.returncode == 69
    (line,) = finished.stderr.strip().splitlines()
    assert line.startswith("ensemble-runtime: NVML")
    assert "nvidia-smi" in line


def test_a_lost_gpu_leaves_the_others(discovered):
    devices = gpus_of(discovered(fail="nvmlDeviceGetHandleByIndex_v2=15"))
    assert [device["type"] for device in devices] == ["NVIDIA-H100-80GB-HBM3"]


def test_an_unknown_uuid_is_named_with_those_that_are_there(with_stub):
    finished = with_stub(FIND)
    assert "GPU GPU-none is not on this machine" in finished.stderr
    assert "GPU-c1c1c1c1-0000-0000-0000-000000000000" in finished.stderr


def test_no_gpu_at_all_is_said(with_stub):
    assert "found no GPU" in with_stub(FIND, gpus="0").stderr


H100 = "GPU-ca0ca0ca-0000-0000-0000-000000000002"


@pytest.mark.parametrize("code", ["15", "999"], ids=["lost", "unknown"])
def test_a_gpu_that_fails_concerns_itself_alone(discovered, code):
    devices = discovered(fail=f"nvmlDeviceGetMemoryInfo@{H100}={code}")
    assert [device["type"] for device in gpus_of(devices)] == ["NVIDIA-A100-SXM4-40GB"]
    assert len(devices) > 1  # the cores are there


def test_a_gpu_without_memory_of_its_own_shares_that_of_the_cores(discovered):
    """As a GB10 does, of which NVML says that it does not support the question."""
    devices = discovered(fail=f"nvmlDeviceGetMemoryInfo@{H100}=3")
    (shared,) = (device for device in gpus_of(devices) if device["type"] == "NVIDIA-H100-80GB-HBM3")
    cores = [device["memory_bytes"] for device in devices if device["kind"] == "CPU"]
    assert sum(cores) == pytest.approx(shared["memory_bytes"], rel=0.01)
    assert sum(cores) + shared["memory_bytes"] < available_memory()


def test_members_of_a_gpu_that_admits_one_process_are_not_measured_side_by_side(with_stub, tmp_path):
    """They cannot be: the second process would find the GPU busy."""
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
def test_a_gpu_that_admits_no_process_is_left_out(discovered, mode, used, names):
    assert len(gpus_of(discovered(mode=mode, used=used))) == names
