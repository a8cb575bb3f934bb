"""Discovery of this machine's CPU devices."""

from __future__ import annotations

import pytest

from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import DeviceUnavailableError
from ensemble_runtime.models.devices.binding import bind
from ensemble_runtime.models.devices.discovery import discover, usable_cores
from ensemble_runtime.models.devices.resources import available_memory


def core_sets(size):
    return [device for device in discover(size) if device.kind is DeviceKind.CPU]


def test_single_core_devices_share_memory():
    devices = core_sets(1)
    assert [device.cores for device in devices] == [(core,) for core in usable_cores()]
    assert [device.name for device in devices] == [f"cpu{i}" for i in range(len(devices))]
    assert {device.type for device in devices} == {"cpu-1"}
    assert sum(device.memory_bytes for device in devices) < available_memory()


@pytest.mark.parametrize("size", [None, 10_000])
def test_default_or_oversized_device_has_all_cores(size):
    (device,) = core_sets(size)
    assert device.cores == tuple(usable_cores())
    assert device.type == f"cpu-{len(device.cores)}"


def test_leftover_cores_form_no_device(monkeypatch):
    monkeypatch.setattr("os.sched_getaffinity", lambda _: {9, 3, 4, 7, 8})
    monkeypatch.setattr("ensemble_runtime.models.devices.resources.core_quota", lambda: float("inf"))
    assert [device.cores for device in core_sets(2)] == [(3, 4), (7, 8)]


def test_cpu_quota_limits_core_count(monkeypatch):
    monkeypatch.setattr("os.sched_getaffinity", lambda _: set(range(64)))
    monkeypatch.setattr("ensemble_runtime.models.devices.resources.core_quota", lambda: 2.5)
    assert [device.cores for device in core_sets(1)] == [(0,), (1,)]


def test_fractional_quota_gives_one_core(monkeypatch):
    monkeypatch.setattr("ensemble_runtime.models.devices.resources.core_quota", lambda: 0.1)
    assert len(core_sets(1)) == 1


def test_zero_cores_per_device_is_rejected():
    with pytest.raises(DeviceUnavailableError, match="at least 1"):
        discover(0)


def test_worker_is_not_pinned_under_a_cpu_quota(monkeypatch):
    monkeypatch.setattr("os.environ", {})
    monkeypatch.setattr("os.sched_getaffinity", lambda _: set(range(64)))
    monkeypatch.setattr("os.sched_setaffinity", lambda *_: pytest.fail("all pods of a node would share core 0"))
    monkeypatch.setattr("ensemble_runtime.models.devices.resources.core_quota", lambda: 2.0)
    assert bind(core_sets(1)[0]) == "any 1 cores"
