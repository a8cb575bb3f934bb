"""The comparison of two versions on mirrored rows, for each task."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.rollouts.analysis import Analysis, Share, pool
from ensemble_runtime.models.evaluation.live_agreement import MirrorResult, RowComparator, VersionComparator

ROWS = 32
Change = Callable[[np.ndarray], np.ndarray]


def make_config(output: dict[str, Any], **combination: Any) -> RuntimeConfig:
    return RuntimeConfig.model_validate(
        {
            "name": "ensemble",
            "members": [{"name": name, "model": {"uri": "file:///m.onnx", "format": "ONNX"}} for name in "ab"],
            "inputs": [{"name": "x", "datatype": "FP32", "shape": [4]}],
            "outputs": [{"name": "y", "datatype": "FP32", **output}],
            "combination": combination,
            "devices": [{"name": "cpu", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1}],
            "cells": [{"device": "cpu", "member": name, "batchSize": 8} for name in "ab"],
        }
    )


def scores(random: np.random.Generator, *shape: int) -> np.ndarray:
    return 0.05 + 0.8 * np.eye(4, dtype="f4")[random.integers(4, size=(ROWS, *shape))]


def boxes(random: np.random.Generator) -> np.ndarray:
    corners = random.uniform(0, 500, (ROWS, 3, 2)) + 1000 * np.arange(3)[:, None]
    return np.concatenate([corners, corners + 100, np.broadcast_to([0.9, 1], corners.shape)], axis=-1, dtype="f4")


def permute(values: np.ndarray) -> np.ndarray:
    return np.roll(values, 1, axis=-1)


TASKS: dict[str, tuple[dict[str, Any], Callable[[np.random.Generator], np.ndarray], Change]] = {
    "classes": ({"shape": [4]}, scores, permute),
    "binary": ({"kind": "Binary", "shape": [1]}, lambda r: scores(r)[:, :1], lambda y: 1 - y),
    "labels": ({"kind": "MultiLabel", "shape": [4]}, scores, permute),
    "values": ({"kind": "Regression", "shape": [2]}, lambda r: r.normal(0, [1, 1e4], (ROWS, 2)), lambda y: y + 0.5),
    "series": ({"kind": "Regression", "shape": [-1]}, lambda r: r.random((ROWS, r.integers(1, 9))), lambda y: y + 1),
    "embeddings": ({"kind": "Embedding", "shape": [64]}, lambda r: r.normal(size=(ROWS, 64)), permute),
    "tokens": ({"kind": "MultiClass", "shape": [-1, 4]}, lambda r: scores(r, r.integers(1, 9)), permute),
    "masks": ({"kind": "Segmentation", "shape": [8, 8, 4], "axis": -1}, lambda r: scores(r, 8, 8), permute),
    "boxes": ({"kind": "Detection", "shape": [3, 6]}, boxes, lambda y: y + np.float32([80, 0, 80, 0, 0, 0])),
}  # fmt: skip


@pytest.mark.parametrize("task", TASKS)
def test_small_differences_agree_and_wrong_outputs_do_not(task: str) -> None:
    output, make, spoil = TASKS[task]
    comparator, random = RowComparator(make_config(output), 0.1), np.random.default_rng(0)
    for _ in range(4):  # values need these rows for their scale
        comparator.compare(*[[make(random)]] * 2)
    expected = make(random)
    close = np.where(expected == 1, 1, expected * 1.005)  # 1 is the class of a box
    assert comparator.compare([expected], [close]) == Share(total=ROWS, passed=ROWS)
    close[:5] = spoil(expected[:5])
    assert comparator.compare([expected], [close]) == Share(total=ROWS, passed=ROWS - 5)


def test_output_of_another_length_disagrees() -> None:
    tokens = scores(np.random.default_rng(0), 5)
    assert RowComparator(make_config(TASKS["tokens"][0]), 0.1).compare([tokens], [tokens[:, 1:]]) == Share(total=ROWS)


def result(a: np.ndarray, b: np.ndarray, b_seconds: float = 1.0) -> MirrorResult:
    return MirrorResult([0.9 * a + 0.1 * b], {"a": [a], "b": [b]}, {"a": 1.0, "b": b_seconds})


def test_only_nan_that_the_candidate_adds_is_a_failure() -> None:
    config, good = make_config({"shape": [4]}), scores(np.random.default_rng(0))
    before, after = good.copy(), good.copy()
    before[:2] = after[:5] = np.nan
    sums = VersionComparator(config, config, Analysis(), ["b"]).compare(result(good, before), result(good, after))
    assert (sums.failed_rows, sums.rows) == (3, Share(total=ROWS - 2, passed=ROWS - 5))


def test_member_of_small_weight_is_compared_with_its_previous_model() -> None:
    config, good = make_config({"shape": [4]}), scores(np.random.default_rng(0))
    comparator = VersionComparator(config, config, Analysis(max_slowdown=1.9), ["b"])
    sums = comparator.compare(result(good, good), result(good, permute(good), 3.0))
    assert (sums.rows.passed, sums.members, sums.timings) == (ROWS, {"b": Share(total=ROWS)}, Share(total=1))
    assert sums.log_slowdown == pytest.approx(np.log(2))


def test_cascade_is_replayed_with_the_thresholds_of_each_version() -> None:
    def cascade(threshold: float) -> RuntimeConfig:
        return make_config({"shape": [4]}, cascade={"agreement": 0.9, "stages": [["a"]], "thresholds": [threshold]})

    confident = scores(np.random.default_rng(0))
    both = result(0.125 + confident / 2, permute(confident), 9.0)
    comparator = VersionComparator(cascade(0.01), cascade(0.99), Analysis(), [])
    sums = pool([comparator.compare(both, both)])
    assert sums.rows == Share(total=ROWS)
    assert sums.log_slowdown == pytest.approx(np.log(10))
