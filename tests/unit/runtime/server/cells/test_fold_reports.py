"""A NaN in a fused group's output is attributed to the member that produced it."""

from __future__ import annotations

import numpy as np

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.server.cells.runner import split_reports_by_member
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.codes import ARRIVED, CODE, MEMBER_SHIFT, NOT_FINITE

MODEL = {"uri": "file:///model.onnx", "format": "ONNX"}
TEXTS = {
    "name": "e",
    "members": [{"name": name, "model": MODEL} for name in ("a", "b")],
    "inputs": [{"name": "said", "datatype": "BYTES", "shape": [1], "maxBytes": 8}],
    "outputs": [{"name": "y", "datatype": "FP32", "shape": [2]}],
    "devices": [{"name": "cpu", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1 << 30, "cores": [0]}],
    "cells": [{"device": "cpu", "member": name, "batchSize": 4} for name in ("a", "b")],
    "folds": [["a", "b"]],
}


def test_only_faulty_member_fails_with_text_inputs() -> None:
    arena = Arena.create(RuntimeConfig.model_validate(TEXTS))
    arena.requests.row_count[0] = 1
    arena.input_rows(0)[0] = b"hello"
    arena.member_rows(1, 0)[0] = np.nan
    reports, spoilt = split_reports_by_member(arena, [0, 1], np.array([[0, 0, 1, NOT_FINITE]], np.uint32))
    assert spoilt == {0: 0, 1: 1}
    assert reports[:, CODE].tolist() == [ARRIVED | 1 << MEMBER_SHIFT, NOT_FINITE | 2 << MEMBER_SHIFT]
