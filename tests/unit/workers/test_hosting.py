"""Which cells share a process, and how many batches they have in flight."""

from __future__ import annotations

from typing import Any

import pytest

from ensemble_runtime.config import Cascade, Combination, RuntimeConfig, SameAnswer
from ensemble_runtime.shm.arena import Geometry

SCRIPT, EXPORT, ONNX = "TorchScript", "TorchExport", "ONNX"


def geometry(a: dict[str, Any], b: dict[str, Any], kind: str = "GPU", hosting: str = "PerCell", x: int = 4) -> Geometry:
    """Return the geometry of two members on one device."""
    return Geometry.of(geometry_config(a, b, kind, hosting, x))


def geometry_config(
    a: dict[str, Any], b: dict[str, Any], kind: str = "GPU", hosting: str = "PerCell", x: int = 4
) -> RuntimeConfig:
    """Return the configuration of two members on one device."""
    members = {"a": {"format": SCRIPT, **a}, "b": {"format": SCRIPT, **b}}
    return RuntimeConfig.model_validate(
        {
            "name": "e",
            "members": [
                {"name": name, "model": {"uri": "file:///m", "format": fields.pop("format")}, **fields}
                for name, fields in members.items()
            ],
            "inputs": [{"name": "x", "datatype": "FP32", "shape": [x]}],
            "outputs": [{"name": "y", "datatype": "FP32", "shape": [4]}],
            "devices": [{"name": "d", "kind": kind, "type": "cpu-1", "memoryBytes": 1}],
            "cells": [{"device": "d", "member": name, "batchSize": 4} for name in members],
            "serving": {"hosting": hosting},
        }
    )


@pytest.mark.parametrize(
    ("a", "b"),
    [
        ({}, {}),
        ({}, {"format": ONNX}),
        ({}, {"format": EXPORT}),
        ({"precision": "FP32Strict"}, {"format": ONNX}),
        ({}, {"precision": "FP16"}),
    ],
)
def test_members_of_a_gpu_share_a_process(a: dict[str, Any], b: dict[str, Any]) -> None:
    found = geometry(a, b)
    assert (found.processes, found.in_flight) == (((0, 1),), (3, 3))


@pytest.mark.parametrize(
    "apart",
    [
        {"b": {"precision": "FP32Strict"}},
        {"x": -1},
        {"kind": "CPU"},
        {"hosting": "Isolated"},
    ],
    ids=str,
)
def test_other_cells_have_own_process_and_one_batch_in_flight(apart: dict[str, Any]) -> None:
    found = geometry(**{"a": {}, "b": {}, **apart})
    assert (found.processes, found.in_flight) == (((0,), (1,)), (1, 1))


@pytest.mark.parametrize(("kind", "processes"), [("CPU", 1), ("GPU", 2)])
def test_cascade_members_share_a_process_on_cpu(kind: str, processes: int) -> None:
    """On a GPU, members with different precision cannot share a process."""
    config = geometry_config({}, {"precision": "FP32Strict"}, kind)
    staged = Combination(cascade=Cascade(same_answer=SameAnswer.ALWAYS))
    assert len(Geometry.of(config.model_copy(update={"combination": staged})).processes) == processes
