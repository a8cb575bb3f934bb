"""The size of CPU sets under the Latency objective."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from ensemble_operator.inventory.device import Device
from ensemble_runtime.config import DeviceKind
from ensemblectl.running.local import planning, profiling

LATENCY = {"objective": {"goal": "Latency", "rate": 0.1}}


@pytest.mark.parametrize(
    ("settings", "seconds", "expected"),
    [
        pytest.param(LATENCY, {1: 0.4, 2: 0.2, 4: 0.1, 6: 0.07}, [(0, 1, 2, 3, 4, 5)], id="scales"),
        pytest.param(LATENCY, {1: 0.4, 2: 0.2, 4: 0.2}, [(0, 1), (2, 3), (4, 5)], id="stops scaling"),
        pytest.param({}, {1: 0.4}, [(core,) for core in range(6)], id="throughput"),
        pytest.param(LATENCY | {"devices": {"cpuCoresPerDevice": 1}}, {1: 0.4}, [(c,) for c in range(6)], id="set"),
    ],
)
def test_latency_objective_chooses_the_size_of_cpu_sets(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    settings: dict[str, Any],
    seconds: dict[int, float],
    expected: list[tuple[int, ...]],
) -> None:
    """Profiling a size that `seconds` lacks fails the test."""

    def profile(command: Any, request: Any) -> list[dict[str, Any]]:
        return [{"batchSize": 1, "seconds": seconds[len(request.devices[0].cores)], "memoryBytes": 1}]

    cores = tuple(Device(f"cpu{i}", "local", DeviceKind.CPU, "cpu-1", 2**30, (i,)) for i in range(6))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(planning, "discover_local_devices", lambda *_, **__: cores)
    monkeypatch.setattr(profiling, "run_runtime_command", profile)
    model = {"uri": "file:///m.onnx", "format": "ONNX", "sha256": "a" * 64}
    spec = {
        "members": [{"name": "m", "model": model, "batchSizes": [1]}],
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [1]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [1]}],
        "combination": {"predictions": "Values"},
    }
    header = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "e"}}
    (tmp_path / "e.yaml").write_text(yaml.safe_dump(header | {"spec": spec | settings}))
    assert [device.cores for device in planning.prepare_planning(tmp_path / "e.yaml", []).devices] == expected
