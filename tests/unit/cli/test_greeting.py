"""What `ensemblectl up` prints can be pasted."""

from __future__ import annotations

import json
import shlex

import pytest

from ensemble_operator.cli.commands.up import ready_message
from ensemble_runtime.config import RuntimeConfig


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
def test_the_request_is_one_that_is_answered(shape: list[int], datatype: str, row: list[object]) -> None:
    *_, line = ready_message(config(shape, datatype, page=True), "http://127.0.0.1:8000").splitlines()
    program, *_, body = shlex.split(line)
    (tensor,) = json.loads(body)["inputs"]
    assert program == "curl" and tensor["data"] == row and len(tensor["shape"]) == len(shape) + 1


def test_a_long_row_is_not_shown_nor_a_page_that_is_switched_off() -> None:
    told = ready_message(config([3, 224, 224], "FP32", page=False), "http://127.0.0.1:8000")
    assert "curl" not in told and "browser" not in told and "ensemblectl bench" in told
