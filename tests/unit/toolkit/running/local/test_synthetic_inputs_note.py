"""The advice to profile on real rows."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

import pytest
import yaml

from ensemble_operator.inventory.device import Device
from ensemble_runtime.config import DeviceKind
from ensemblectl.running.local import planning, profiling


@pytest.mark.parametrize(
    ("datatype", "shape", "is_advised"),
    [
        pytest.param("FP32", [30], True, id="table"),
        pytest.param("BYTES", [1, 1], True, id="text"),
        pytest.param("UINT8", [32, 32, 3], False, id="photo"),
        pytest.param("FP32", [1, 16, 16, 16], False, id="scan"),
    ],
)
def test_only_possible_trees_and_text_get_the_advice(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    datatype: str,
    shape: list[int],
    is_advised: bool,
) -> None:
    def profile(command: Any, request: Any) -> list[dict[str, Any]]:
        return [{"batchSize": 1, "seconds": 0.1, "memoryBytes": 1}]

    core = Device("cpu0", "local", DeviceKind.CPU, "cpu-1", 2**30, (0,))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(planning, "discover_local_devices", lambda *_, **__: (core,))
    monkeypatch.setattr(profiling, "run_runtime_command", profile)
    monkeypatch.setattr(logging.getLogger("ensemble_operator.messages"), "handlers", [caplog.handler])
    caplog.set_level(logging.INFO, "ensemble_operator.messages")
    model = {"uri": "file:///m.onnx", "format": "ONNX", "sha256": "a" * 64}
    spec = {
        "members": [{"name": "m", "model": model, "batchSizes": [1]}],
        "inputs": [{"name": "x", "datatype": datatype, "shape": shape}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [2]}],
    }
    header = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "e"}}
    (tmp_path / "e.yaml").write_text(yaml.safe_dump(header | {"spec": spec}))

    prepared = planning.prepare_planning(tmp_path / "e.yaml", [])
    assert "synthetic" not in caplog.text, "the commands that show no speed also prepare a plan"
    planning.advise_real_rows(prepared)

    assert ("profile --data" in caplog.text) == is_advised
