"""The example commands that `ensemblectl up` prints."""

from __future__ import annotations

import json
import shlex

import pytest

from ensemble_runtime.config import RuntimeConfig
from ensemblectl.running.up.ready_message import ready_message


def config(shape: list[int], datatype: str, *, page: bool) -> RuntimeConfig:
    model = {"uri": "file:///model.onnx", "format": "ONNX", "sha256": "0" * 64}
    return RuntimeConfig.model_validate(
        {
            "name": "digits",
            "members": [{"name": "a", "model": model}],
            "inputs": [{"name": "x", "datatype": datatype, "shape": shape}],
            "outputs": [{"name": "y", "datatype": "FP32", "shape": [4]}],
            "devices": [{"name": "cpu", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1 << 30, "cores": [0]}],
            "cells": [{"device": "cpu", "member": "a", "batchSize": 8}],
            "serving": {"page": page},
        }
    )


@pytest.mark.parametrize(
    ("shape", "datatype", "row"),
    [([2, 2], "FP32", [0, 0, 0, 0]), ([-1], "INT64", [0, 0, 0, 0]), ([1], "BOOL", [False]), ([], "FP32", [0])],
)
def test_example_request_matches_the_input(shape: list[int], datatype: str, row: list[object]) -> None:
    *_, line = ready_message(config(shape, datatype, page=True), "http://127.0.0.1:8000").splitlines()
    program, *_, body = shlex.split(line)
    (tensor,) = json.loads(body)["inputs"]
    assert program == "curl" and tensor["data"] == row and len(tensor["shape"]) == len(shape) + 1


def test_long_example_and_disabled_web_ui_are_omitted() -> None:
    message = ready_message(config([3, 224, 224], "FP32", page=False), "http://127.0.0.1:8000")
    assert "curl" not in message and "browser" not in message and "ensemblectl bench" in message


def test_wide_table_points_to_the_openapi_document() -> None:
    narrow = config([300], "FP32", page=True)
    table = narrow.inputs[0].model_copy(update={"columns": tuple(f"c{index}" for index in range(300))})
    message = ready_message(narrow.model_copy(update={"inputs": (table,)}), "http://127.0.0.1:8000")
    assert message.endswith("curl -s http://127.0.0.1:8000/openapi.json")
