"""Cascades of binary classifiers, and of outputs with derived labels."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from pydantic import ValidationError

from ensemble_runtime.models.evaluation.agreement import OfflineCombiner
from support.evaluation import make_config

LABEL = {"name": "label", "datatype": "INT64", "shape": [], "kind": "Label", "of": "y"}
UNCERTAINTY = {"name": "entropy", "shape": [], "kind": "Uncertainty", "of": "y"}
EXACT = {"sameAnswer": "Always", "stages": [["a", "b", "c"], ["d"]]}


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(
    ("output", "threshold", "rule"),
    [
        ({"shape": []}, None, "Mean"),
        ({"shape": [1]}, 0.15, "SoftVote"),
        ({"shape": [2]}, 0.8, "SoftVote"),
        ({"shape": [2], "temperature": 3.0}, 0.4, "SoftVote"),
        ({"shape": [1]}, None, "HardVote"),
        ({"shape": [1]}, None, "GeometricMean"),
    ],
)
def test_exact_cascade_keeps_every_label(output: dict[str, Any], threshold: float | None, rule: str, seed: int) -> None:
    random = np.random.default_rng(seed)
    logits = 8 * random.normal(size=2000) + 3 * random.normal(size=(5, 2000))
    positive = (1 / (1 + np.exp(-logits))).astype(np.float32)
    if output["shape"] == [2]:
        values = np.stack([1 - positive, positive], axis=-1)
    else:
        values = positive.reshape(5, -1, *output["shape"])
    members = [[own, np.zeros(2000, np.int64), np.zeros(2000, np.float32)] for own in values]
    outputs = (output | {"kind": "Binary"}, LABEL | {"threshold": threshold}, UNCERTAINTY)

    def combine(**cascade: Any) -> Any:
        return OfflineCombiner(make_config(*outputs, members="abcde", rule=rule, **cascade), None, {}).combine(members)

    (scores, labels, entropy), _ = combine()
    (early_scores, early_labels, early_entropy), loads = combine(cascade=EXACT)
    np.testing.assert_array_equal(early_labels, labels)
    assert loads[-1] < 0.8 and early_scores.shape == scores.shape
    is_same = np.isclose(early_scores, scores, rtol=0, atol=1e-6).reshape(2000, -1).all(axis=1)
    assert is_same.mean() >= loads[-1]
    np.testing.assert_allclose(early_entropy[is_same], entropy[is_same], atol=1e-4)


@pytest.mark.parametrize(
    ("labels", "rule", "cause"),
    [
        ([LABEL | {"threshold": 0.3}], "GeometricMean", "no bound for a label with a `threshold`"),
        ([LABEL | {"threshold": 0.3}, LABEL | {"name": "other"}], "Mean", "expected one for all"),
        ([LABEL | {"rule": "HardVote"}], "Mean", "remove 'label' from `outputs`"),
    ],
)
def test_label_without_a_bound_is_rejected(labels: list[dict[str, Any]], rule: str, cause: str) -> None:
    with pytest.raises(ValidationError, match=cause):
        make_config({"shape": [2], "kind": "Binary"}, *labels, members="abcde", rule=rule, cascade=EXACT)
