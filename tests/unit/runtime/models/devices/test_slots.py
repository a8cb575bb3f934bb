"""Resolution of device slots to GPUs and cores."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest

from ensemble_operator.inventory.node import compute_usable_bytes
from ensemble_runtime.config import Device, RuntimeConfig
from ensemble_runtime.errors import DeviceUnavailableError
from ensemble_runtime.models.devices.discovery import required_memory, resolve_slots

FIRST = "GPU-c1c1c1c1-0000-0000-0000-000000000000"
CODE = """
import json, sys
from ensemble_runtime.config import Device
from ensemble_runtime.models.devices.discovery import resolve_slots
from ensemble_runtime.errors import EnsembleError
devices, needs = DEVICES, NEEDS
try:
    print(json.dumps([d.model_dump(mode="json") for d in resolve_slots(devices, needs)]))
except EnsembleError as error:
    sys.exit(f"{error.exit_code} {error}")
"""

Bound = Callable[..., Any]


def gpu(name: str, product: str = "NVIDIA-A100-SXM4-40GB", mib: int = 300, uuid: str | None = None) -> dict[str, Any]:
    return {"name": name, "kind": "GPU", "type": product, "memoryBytes": mib * 2**20, "uuid": uuid}


def cpu(name: str, cores: int, memory: int = 1) -> Device:
    return Device(name=name, kind="CPU", type=f"cpu-{cores}", memory_bytes=memory)


@pytest.fixture
def with_gpus(with_stub: Callable[..., Any]) -> Bound:
    def run(*devices: dict[str, Any], needs: dict[str, int] | None = None, **settings: str) -> Any:
        code = CODE.replace(
            "DEVICES", f"[Device.model_validate(d) for d in json.loads({json.dumps(json.dumps(devices))})]"
        )
        finished = with_stub(code.replace("NEEDS", repr(needs or {})), **settings)
        return json.loads(finished.stdout) if finished.returncode == 0 else finished.stderr.strip()

    return run


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    def make(cores: set[int], quota: float = float("inf"), memory: int = 2**40) -> None:
        monkeypatch.setattr("os.sched_getaffinity", lambda _: cores)
        monkeypatch.setattr("ensemble_runtime.models.devices.resources.core_quota", lambda: quota)
        monkeypatch.setattr("ensemble_runtime.models.devices.resources.available_memory", lambda: memory)

    return make


def test_gpu_slots_are_filled_in_bus_order(with_gpus: Bound) -> None:
    found = with_gpus(gpu("gpu3"), gpu("gpu7"))
    assert [(d["name"], d["pci_bus_id"]) for d in found] == [("gpu3", "00000000:65:00.0"), ("gpu7", "00000000:C1:00.0")]
    assert found[1]["uuid"] == FIRST


def test_slot_prefers_gpu_of_its_type(with_gpus: Bound) -> None:
    found = with_gpus(gpu("a", "NVIDIA-H100-80GB-HBM3"), gpu("b"))
    assert [d["pci_bus_id"] for d in found] == ["00000000:CA:00.0", "00000000:65:00.0"]


def test_gpu_named_by_uuid_takes_precedence(with_gpus: Bound) -> None:
    found = with_gpus(gpu("any", mib=1), gpu("named", uuid="GPU-65656565-0000-0000-0000-000000000001"))
    assert [d["uuid"] for d in found] == [FIRST, "GPU-65656565-0000-0000-0000-000000000001"]


@pytest.mark.lengthy
def test_too_few_gpus_is_an_error(with_gpus: Bound) -> None:
    assert with_gpus(gpu("gpu0"), gpu("gpu1"), gpus="1") == (
        f"69 gpu1: planned 2 GPUs, got {FIRST} (NVIDIA-A100-SXM4-40GB)"
    )
    assert with_gpus(gpu("gpu0"), gpus="0") == "69 gpu0: planned 1 GPUs, got no GPU"


def test_missing_planned_gpu_is_an_error(with_gpus: Bound) -> None:
    message = with_gpus(gpu("gpu0", uuid="GPU-planned"), gpus="1")
    assert message == f"69 gpu0: planned GPU-planned, got {FIRST} (NVIDIA-A100-SXM4-40GB)"


def test_gpu_with_too_little_memory_is_an_error(with_gpus: Bound) -> None:
    message = with_gpus(gpu("gpu0", mib=500))
    assert message.startswith("69 gpu0: planned with 500 MiB of memory, got GPU-65656565")
    assert message.endswith("with 400 MiB free")


@pytest.mark.parametrize(
    ("product", "total", "free"), [("NVIDIA-H200", 143_771, 143_072), ("NVIDIA-A100-SXM4-80GB", 81_920, 81_158)]
)
def test_idle_gpu_has_all_planned_memory_free(with_gpus: Bound, product: str, total: int, free: int) -> None:
    """The sizes are published `nvidia-smi -q` figures for idle GPUs; 600 MiB is the operator's reserve."""
    planned = compute_usable_bytes(total * 2**20, 600 * 2**20) // 2**20
    assert isinstance(with_gpus(gpu("gpu0", product, planned), mib=f"{total}/{free}"), list)


@pytest.mark.lengthy
def test_cell_memory_is_checked_against_free_memory(with_gpus: Bound) -> None:
    slot = gpu("gpu0", mib=40_360)
    fits, lacks = (with_gpus(slot, needs={"gpu0": size * 2**20}) for size in (400, 401))
    assert fits[0]["pci_bus_id"] == "00000000:65:00.0"
    assert lacks.startswith("69 gpu0: planned with 401 MiB of memory, got GPU-65656565")


def test_required_memory_omits_devices_with_unsized_cells() -> None:
    def cell(device: str, member: str, size: int | None) -> dict[str, Any]:
        return {"device": device, "member": member, "batchSize": 1, "scarceBytes": size}

    cells = [cell("a", "m", 3), cell("a", "n", 4), cell("b", "m", 5), cell("b", "n", None), cell("c", "m", 0)]
    model = {"uri": "file:///none", "format": "ONNX"}
    tensor = {"name": "x", "datatype": "FP32", "shape": [4]}
    config = RuntimeConfig.model_validate(
        {
            "name": "e",
            "members": [{"name": name, "model": model} for name in "mn"],
            "inputs": [tensor],
            "outputs": [tensor],
            "devices": [gpu(name) for name in "abc"],
            "cells": cells,
        }
    )
    assert required_memory(config) == {"a": 7, "c": 0}


def test_exclusive_compute_mode_is_recorded(with_gpus: Bound) -> None:
    first, second = with_gpus(gpu("gpu0"), gpu("gpu1"), mode="3")
    assert (first["exclusive"], second["exclusive"]) == (False, True)


def test_gpu_of_other_type_is_accepted(with_gpus: Bound) -> None:
    assert with_gpus(gpu("gpu0", "Tesla-T4"))[0]["pci_bus_id"] == "00000000:65:00.0"


def test_exclusive_cores_are_assigned_in_order(machine: Callable[..., None]) -> None:
    machine({4, 5, 8, 9, 10}, quota=5)
    assert [d.cores for d in resolve_slots([cpu("a", 2), cpu("b", 1), cpu("c", 2)])] == [(4, 5), (8,), (9, 10)]


def test_shared_cores_are_not_pinned(machine: Callable[..., None]) -> None:
    machine(set(range(64)), quota=3)
    slots = (cpu("a", 2), cpu("b", 1))
    assert resolve_slots(slots) == slots


@pytest.mark.parametrize(("cores", "quota"), [({1, 2}, float("inf")), (set(range(64)), 2.5)])
def test_too_few_cores_is_an_error(machine: Callable[..., None], cores: set[int], quota: float) -> None:
    machine(cores, quota)
    with pytest.raises(DeviceUnavailableError, match=r"^a, b: planned 3 cores, got 2"):
        resolve_slots([cpu("a", 2), cpu("b", 1)])


def test_too_little_host_memory_is_an_error(machine: Callable[..., None]) -> None:
    machine({0, 1}, memory=2**30)
    with pytest.raises(DeviceUnavailableError, match=r"^a, b: planned with 1200 MiB of memory, got 1024 MiB"):
        resolve_slots([cpu("a", 1, 600 * 2**20), cpu("b", 1, 600 * 2**20)])


def test_devices_with_identity_are_unchanged() -> None:
    devices = (
        Device(name="c", kind="CPU", type="cpu-1", memory_bytes=2**60, cores=(99,)),
        Device(name="s", kind="Simulated", type="x", memory_bytes=1),
    )
    assert resolve_slots(devices) == devices
