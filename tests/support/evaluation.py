"""Ensembles without models, for tests on stored outputs."""

from __future__ import annotations

from typing import Any

from ensemble_runtime.config import RuntimeConfig


def make_config(*outputs: dict[str, Any], members: str = "a", **combination: Any) -> RuntimeConfig:
    model = {"uri": "file:///model.onnx", "format": "ONNX"}
    return RuntimeConfig.model_validate(
        {
            "name": "test",
            "members": [{"name": name, "model": model} for name in members],
            "inputs": [{"name": "x", "datatype": "FP32", "shape": [1]}],
            "outputs": [{"name": "y", "datatype": "FP32"} | output for output in outputs],
            "combination": combination,
            "devices": [{"name": "cpu", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1}],
            "cells": [{"device": "cpu", "member": name, "batchSize": 8} for name in members],
        }
    )
