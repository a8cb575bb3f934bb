"""Which cells share a process, and how many batches they have in flight."""

from __future__ import annotations

from typing import Any

import pytest

from ensemble_runtime.config import Cascade, Combination, ModelSource, RuntimeConfig, SameAnswer
from ensemble_runtime.config.serving import Quorum
from ensemble_runtime.server.shm.arena import Geometry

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
@pytest.mark.parametrize("length", [4, -1])
def test_members_of_a_gpu_share_a_process(a: dict[str, Any], b: dict[str, Any], length: int) -> None:
    found = geometry(a, b, x=length)
    assert (found.processes, found.in_flight) == (((0, 1),), (3, 3))


@pytest.mark.parametrize(
    "apart",
    [
        {"b": {"precision": "FP32Strict"}},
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


WRITTEN = {"format": "Python", "class_name": "Member", "allow_code": True}
SAVED = {**WRITTEN, "trained_with": ("python==3.11",)}
ESTIMATOR = {"format": "SKLearn"}


def configure_cpu(first: dict[str, Any], second: dict[str, Any], **options: Any) -> RuntimeConfig:
    config = geometry_config(**{"a": {}, "b": {}, "kind": "CPU", **options})
    members = []
    for member, source in zip(config.members, (first, second), strict=True):
        members.append(member.model_copy(update={"model": ModelSource(uri="file:///m", **source)}))
    return config.model_copy(update={"members": tuple(members)})


@pytest.mark.parametrize(
    ("first", "second", "processes"),
    [(SAVED, SAVED, 1), (ESTIMATOR, ESTIMATOR, 1), (SAVED, ESTIMATOR, 2), (SAVED, WRITTEN, 2), (WRITTEN, WRITTEN, 2)],
)
def test_saved_members_and_estimators_share_a_cpu_process(first, second, processes: int) -> None:
    assert len(Geometry.of(configure_cpu(first, second)).processes) == processes


def test_saved_members_stay_apart_if_one_may_fail_alone() -> None:
    config = configure_cpu(SAVED, SAVED)
    serving = config.serving.model_copy(update={"quorum": Quorum(min_members=1, deadline_ms=10)})

    for apart in (
        config.model_copy(update={"serving": serving}),
        configure_cpu(SAVED, SAVED, b={"shadow": True}),
        configure_cpu(SAVED, SAVED, hosting="Isolated"),
    ):
        assert len(Geometry.of(apart).processes) == 2
