"""Counting the cores of this machine starts no second discovery process."""

from __future__ import annotations

import pytest

from ensemble_runtime.models.devices.discovery import discover, usable_cores
from ensemblectl.running.local import devices as local


@pytest.mark.parametrize(("cores_per_device", "expected_sizes"), [(1, [1]), (2, [2, 1])])
def test_count_reuses_only_a_discovery_of_single_cores(
    monkeypatch: pytest.MonkeyPatch, cores_per_device: int, expected_sizes: list[int]
) -> None:
    sizes = []

    def run_in_process(_command: object, _request: None, _option: str, size: str, **_: object) -> list[object]:
        sizes.append(int(size))
        return [discover(int(size))]

    monkeypatch.setattr(local, "run_runtime_command", run_in_process)
    monkeypatch.setattr(local, "_core_count", None)

    local.discover_local_devices(cores_per_device)

    assert local.count_local_cores() == len(usable_cores())
    assert sizes == expected_sizes
