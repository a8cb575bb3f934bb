"""Device binding. It is irreversible, so each case runs in a subprocess."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from ensemble_runtime.config import Device
from ensemble_runtime.models.devices import binding

UUID = "GPU-c1c1c1c1-0000-0000-0000-000000000000"
CORE = min(os.sched_getaffinity(0))


def code(device: dict, before: str = "") -> str:
    return f"""
import json, os, sys
{before}
from ensemble_runtime.config import Device
from ensemble_runtime.models.devices.binding import bind, thread_count
from ensemble_runtime.errors import EnsembleError
device = Device.model_validate_json({json.dumps(json.dumps(device))})
try:
    observed = bind(device)
except EnsembleError as error:
    sys.exit(f"{{error.exit_code}} {{error}}")
affinity = sorted(os.sched_getaffinity(0))
print(json.dumps([observed, thread_count(device), affinity, dict(os.environ), "torch" in sys.modules]))
"""


def gpu(uuid: str | None = UUID) -> dict:
    return {"name": "gpu0", "kind": "GPU", "type": "x", "memoryBytes": 1, "uuid": uuid}


def cpu(*cores: int) -> dict:
    return {"name": "cpu0", "kind": "CPU", "type": f"cpu-{len(cores)}", "memoryBytes": 1, "cores": cores}


def bound(text: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", text], capture_output=True, text=True, timeout=60, check=False)


def test_gpu_binding_sets_visible_devices_without_importing_torch(with_stub):
    observed, count, _, environment, torch_imported = json.loads(with_stub(code(gpu())).stdout)
    assert observed == f"{UUID} 00000000:C1:00.0"
    assert count == 1
    assert environment["CUDA_VISIBLE_DEVICES"] == UUID
    assert environment["CUDA_DEVICE_ORDER"] == "PCI_BUS_ID"
    assert environment["TORCH_DISABLE_NATIVE_JIT"] == "1"
    assert not torch_imported


def test_mig_instance_is_bound_by_its_uuid(with_stub):
    uuid = "MIG-11111111-0000-0000-0000-000000000003"
    observed, _, _, environment, _ = json.loads(with_stub(code(gpu(uuid)), mig="1").stdout)
    assert environment["CUDA_VISIBLE_DEVICES"] == uuid
    assert observed == f"{uuid} 00000000:CA:00.0"


def test_missing_gpu_is_named_in_error(with_stub):
    finished = with_stub(code(gpu("GPU-planned")))
    assert finished.stderr.startswith("69 GPU GPU-planned is not on this machine; found GPU-")


def test_gpu_binding_fails_after_torch_import(with_stub):
    finished = with_stub(code(gpu(), before="import types; sys.modules['torch'] = types.ModuleType('torch')"))
    assert finished.stderr.startswith("69 gpu0: torch is already imported")


def test_gpu_without_uuid_is_rejected(with_stub):
    assert with_stub(code(gpu(None))).stderr.startswith("69 gpu0: a GPU needs its `uuid`")


def test_cpu_set_pins_process_and_sets_thread_count():
    observed, count, affinity, environment, _ = json.loads(bound(code(cpu(CORE))).stdout)
    assert observed == f"cores {CORE}"
    assert affinity == [CORE]
    assert count == 1
    assert environment["OMP_NUM_THREADS"] == "1"


@pytest.mark.parametrize("cores", [(100_000,), (CORE, 1000)], ids=["none is there", "one of two is there"])
def test_unavailable_cores_are_named_in_error(cores):
    finished = bound(code(cpu(*cores)))
    assert finished.stderr.startswith("69 cpu0:")
    assert str(max(cores)) in finished.stderr


def test_unpinned_cpu_device_only_sets_thread_count():
    before = sorted(os.sched_getaffinity(0))
    device = cpu() | {"type": "cpu-3"}
    observed, count, affinity, environment, _ = json.loads(bound(code(device)).stdout)
    assert observed == "any 3 cores"
    assert count == 3
    assert environment["OMP_NUM_THREADS"] == "3"
    assert affinity == before


def test_simulated_device_leaves_affinity_unchanged():
    before = sorted(os.sched_getaffinity(0))
    device = {"name": "s0", "kind": "Simulated", "type": "sim", "memoryBytes": 1}
    observed, _, affinity, _, _ = json.loads(bound(code(device)).stdout)
    assert observed == "simulated sim"
    assert affinity == before


LEAVING = """
import json, os, sys, threading
from ensemble_runtime.config import Device
from ensemble_runtime.models.devices.binding import release_cores, reclaim_cores
first, second = map(Device.model_validate, json.loads(sys.argv[1]))
asked, found = threading.Event(), []
seen = [sorted(os.sched_getaffinity(0))]
left = release_cores(first, second)
seen.append(sorted(os.sched_getaffinity(0)))
thread = threading.Thread(target=lambda: (asked.wait(), found.append(sorted(os.sched_getaffinity(0)))))
thread.start()
seen.append(sorted(os.sched_getaffinity(thread.native_id)))
reclaim_cores(left)
asked.set()
thread.join()
print(json.dumps([*seen, *found]))
"""


def affinities(first: dict, second: dict) -> list[list[int]]:
    """Return the affinity initially, after releasing cores, of a new thread, and after reclaiming the cores."""
    command = [sys.executable, "-c", LEAVING, json.dumps([first, second])]
    found: list[list[int]] = json.loads(subprocess.run(command, capture_output=True, check=True, timeout=60).stdout)
    return found


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="needs a core besides")
def test_gpu_worker_releases_and_reclaims_second_device_cores():
    before, left, threads, taken = affinities(gpu(), cpu(CORE))
    assert left == threads == [core for core in before if core != CORE]
    assert taken == before


@pytest.mark.parametrize("first", [gpu(), cpu(CORE)], ids=["nowhere else to run", "bound to cores"])
def test_affinity_is_unchanged_if_pinned_or_no_core_is_left(first):
    second = cpu(*os.sched_getaffinity(0)) if first == gpu() else cpu(CORE)
    before, *others = affinities(first, second)
    assert others == [before] * 3


@pytest.mark.parametrize(
    ("near", "allowed", "left"),
    [
        ({2: "2,6", 3: "3,7"}, range(8), {2, 3, 6, 7}),
        ({2: "2-3", 3: "2-3"}, range(8), {2, 3}),
        ({2: "2,6", 3: "3,7"}, (2, 3, 6, 7), {2, 3}),  # keep the SMT siblings if nothing else is left
        ({}, range(8), {2, 3}),  # no topology information
        ({2: "2,6", 3: "3,7"}, (2, 3), set()),
    ],
)
def test_gpu_worker_also_releases_smt_siblings(near, allowed, left, tmp_path, monkeypatch):
    for core, siblings in near.items():
        (tmp_path / f"cpu{core}" / "topology").mkdir(parents=True)
        (tmp_path / f"cpu{core}" / "topology" / "thread_siblings_list").write_text(f"{siblings}\n")
    stays: list[set[int]] = []
    monkeypatch.setattr(binding, "_TOPOLOGY", tmp_path)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(allowed))
    monkeypatch.setattr(os, "sched_setaffinity", lambda _, cores: stays.append(cores))
    found = binding.release_cores(*map(Device.model_validate, (gpu(), cpu(2, 3))))
    assert found == left
    assert stays == ([set(allowed) - left] if left else [])
