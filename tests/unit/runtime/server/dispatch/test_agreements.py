"""Agreement counters between members' predictions and the ensemble's output."""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest

from ensemble_runtime.server.dispatch.leases import RowLease, TensorViews
from ensemble_runtime.server.dispatch.monitoring import AgreementTracker
from ensemble_runtime.server.dispatch.port import Agreement
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.codes import ARRIVED, SKIPPED
from support.stepped_pipeline import arena_of, make_config

A, SHADE = range(2)
MEMBERS = ["a", {"name": "shade", "shadow": True}]


class Scene:
    """One combined member and one shadow, with requests written to the arena as if they had completed."""

    def __init__(self, arena: Arena) -> None:
        self.arena = arena
        self._tensors = TensorViews(arena)
        self.shadows = AgreementTracker(arena, shadows=True)

    def answer(self, answer: list[Any], shade: list[Any], status: int = ARRIVED) -> None:
        rows = slice(3, 3 + len(answer))
        self.arena.output_rows(0)[rows] = answer
        self.arena.member_rows(SHADE, 0)[rows] = shade
        self.arena.status[SHADE, rows] = status
        self.shadows.compare(RowLease(self._tensors, 0, 3, len(answer), ()))


@pytest.fixture
def play() -> Iterator[Callable[..., Scene]]:
    arenas = []

    def begin(predictions: str, shape: list[int], output: dict[str, Any] | None = None, **changes: Any) -> Scene:
        arena = arena_of(
            make_config(
                **{"members": MEMBERS, "cells": [("s0", "a", 4), ("s1", "shade", 4)]} | changes,
                outputs=[{"name": "y", "datatype": "FP32", "shape": shape, **(output or {})}],
                combination={"rule": "Mean", "predictions": predictions},
            )
        )
        arenas.append(arena)
        return Scene(arena.__enter__()[0])

    yield begin
    for arena in arenas:
        arena.__exit__(None, None, None)


def test_rows_of_the_same_class_agree(play: Callable[..., Scene]) -> None:
    scene = play("Probabilities", [3])
    scene.answer([[0.2, 0.5, 0.3], [0.6, 0.2, 0.2]], [[0.3, 0.4, 0.3], [0.1, 0.2, 0.7]])
    scene.answer([[0.0, 0.0, 1.0]], [[0.2, 0.2, 0.6]])
    assert scene.shadows.read() == (Agreement("shade", 3, agreeing=2.0, distance_sum=None),)


def test_row_with_several_positions_agrees_fractionally(play: Callable[..., Scene]) -> None:
    scene = play("Logits", [2, 2])
    scene.answer([[[0.1, 0.9], [0.8, 0.2]]], [[[-3.0, 2.0], [-1.0, 4.0]]])
    assert scene.shadows.read() == (Agreement("shade", 1, agreeing=0.5, distance_sum=None),)


@pytest.mark.parametrize(("predictions", "shape"), [("Values", [2]), ("Probabilities", [1])])
def test_numeric_outputs_sum_their_distance(play: Callable[..., Scene], predictions: str, shape: list[int]) -> None:
    scene = play(predictions, shape)
    scene.answer([[1.0] * shape[0], [5.0] * shape[0]], [[3.0] * shape[0], [4.5] * shape[0]])
    assert scene.shadows.read() == (Agreement("shade", 2, agreeing=None, distance_sum=2.5),)


def test_request_partly_skipped_by_shadow_is_not_counted(play: Callable[..., Scene]) -> None:
    scene = play("Values", [2])
    scene.answer([[1.0, 1.0]], [[9.0, 9.0]], status=SKIPPED)
    assert scene.shadows.read() == (Agreement("shade", 0, agreeing=None, distance_sum=0.0),)


def test_without_shadows_nothing_is_counted(play: Callable[..., Scene]) -> None:
    scene = play("Values", [2], members=["a"], cells=[("s0", "a", 4)])
    assert len(scene.shadows) == 0
    assert scene.shadows.read() == ()


def test_combined_members_are_compared_on_limited_rows(play: Callable[..., Scene]) -> None:
    scene = play("Probabilities", [2])
    members = AgreementTracker(scene.arena, shadows=False)
    rows = slice(0, 100)
    scene.arena.output_rows(0)[rows] = [0.4, 0.6]
    scene.arena.member_rows(A, 0)[rows] = [0.1, 0.9]
    scene.arena.member_rows(A, 0)[:16] = [0.9, 0.1]
    scene.arena.status[A, rows] = ARRIVED
    members.compare(RowLease(TensorViews(scene.arena), 0, 0, 100, ()))
    assert members.read() == (Agreement("a", 64, agreeing=48.0, distance_sum=None),)


@pytest.mark.parametrize(
    ("predictions", "output", "class_axis"),
    [("Probabilities", {"kind": "Segmentation"}, 0), ("Probabilities", {}, 2), ("Values", {}, 0)],
    ids=["classes first", "classes last", "values"],
)
def test_large_output_is_estimated_from_few_values(
    play: Callable[..., Scene], predictions: str, output: dict[str, Any], class_axis: int
) -> None:
    combined = np.zeros((4, 1024, 512), "f4")
    combined[1] = 1
    shade = combined.copy()
    shade[:, :, ::4] = np.roll(combined, 1, axis=0)[:, :, ::4]  # a constant stride would find all of these, or none
    combined = np.moveaxis(combined, 0, class_axis)
    shade = np.moveaxis(shade, 0, class_axis)
    scene = play(predictions, list(combined.shape), output, serving={"queueRows": 4})

    tracemalloc.start()
    try:
        scene.answer(combined[None], shade[None])
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    (agreement,) = scene.shadows.read()
    assert peak_bytes < combined.nbytes / 3
    assert agreement.rows == 1
    if predictions == "Values":
        assert agreement.distance_sum == pytest.approx(0.125, abs=0.01)
    else:
        assert agreement.agreeing == pytest.approx(0.75, abs=0.01)
