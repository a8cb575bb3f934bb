"""Patches on which the first member is confident skip the other members and the flips."""

from __future__ import annotations

from collections import Counter
from typing import Any

import numpy as np
import pytest
from pydantic import ValidationError

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.programs.transforms.base import Tensors
from ensemble_runtime.programs.transforms.patch_cascade import find_lowest_confidence
from ensemble_runtime.programs.transforms.registry import load_chain

WINDOWS = {"type": "SlidingWindows", "options": {"overlap": 0, "blending": "Constant", "channels": "First"}}
CASCADE = {"type": "PatchCascade", "options": {"threshold": 0.9}}
FLIPS = {"type": "Flips", "options": {"axes": [0, 1, 2], "channels": "First"}}


def declare(*transforms: dict[str, Any], kind: str = "Regression") -> EnsembleSpec:
    members = [{"name": name, "model": {"uri": f"file:///{name}.onnx", "format": "ONNX"}} for name in "ab"]
    return EnsembleSpec.model_validate(
        {
            "transforms": transforms,
            "members": members,
            "inputs": [{"name": "patch", "datatype": "FP32", "shape": [1, 4, 4, 4]}],
            "outputs": [{"name": "logits", "datatype": "FP32", "shape": [2, 4, 4, 4], "kind": kind}],
        }
    )


def test_only_the_patch_with_an_uncertain_voxel_reaches_the_ensemble() -> None:
    rows: Counter[str | None] = Counter()

    def predict(inputs: Tensors, member: str | None = None) -> Tensors:
        rows[member] += len(inputs["patch"])
        gain = 1 if member == "a" else 3
        return {"logits": gain * np.concatenate([inputs["patch"], -inputs["patch"]], axis=1)}

    volume = np.full((1, 4, 4, 20), 5, np.float32)
    volume[0, 1, 2, 9] = 0.5
    logits = load_chain(declare(WINDOWS, CASCADE, FLIPS)).run({"patch": volume}, predict)["logits"]

    assert rows == {"a": 5, None: 8}
    gains = np.repeat([1, 1, 3, 1, 1], 4)
    np.testing.assert_allclose(logits[0], gains * volume[0], rtol=1e-6)


def test_confidence_is_that_of_the_least_certain_voxel() -> None:
    logits = np.random.default_rng(0).normal(0, 3, (3, 5, 5))
    softmax = np.exp(logits) / np.exp(logits).sum(axis=0)
    sigmoid = 1 / (1 + np.exp(-logits))
    assert find_lowest_confidence(logits, "Softmax") == pytest.approx(softmax.max(axis=0).min())
    assert find_lowest_confidence(logits, "Sigmoid") == pytest.approx(np.maximum(sigmoid, 1 - sigmoid).min())


@pytest.mark.parametrize("activation", ["Softmax", "Sigmoid"])
def test_nan_is_never_confident(activation: str) -> None:
    logits = np.array([[50, np.nan], [-50, 50]])
    assert not find_lowest_confidence(logits, activation) >= 0.6


def test_cascade_needs_patches_and_logits() -> None:
    with pytest.raises(ValidationError, match="after SlidingWindows"):
        declare(CASCADE, WINDOWS)
    with pytest.raises(ValidationError, match="raw logits"):
        declare(WINDOWS, CASCADE, kind="Segmentation")
