"""`ensemblectl init` applies the tuned decision thresholds of binary classifiers, or reports why it does not."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest

from ensemble_operator.api.manifest import load_manifest
from ensemble_runtime.config import Datatype, ModelFormat, TensorSpec
from ensemble_runtime.config.model_description import SampleOutput, Signature, TensorSignature, TrialRun
from ensemblectl.importing.init.evidence import Hints, InspectedModel
from ensemblectl.importing.init.manifest import MemberEntry, render_manifest
from ensemblectl.importing.init.signature import infer_signature


def classifier(threshold: float | None) -> InspectedModel:
    scores = SampleOutput(
        name="probabilities", datatype=Datatype.FP32, shape=(-1, 2), classes=("no", "yes"), distributions=True
    )
    signature = Signature(
        format=ModelFormat.ONNX,
        inputs=(TensorSignature(name="x", datatype=Datatype.FP32, shape=(-1, 4)),),
        outputs=(TensorSignature(name="probabilities", threshold=threshold),),
    )
    return InspectedModel(file="m.onnx", signature=signature, sample=TrialRun(inputs=((-1, 4),), outputs=(scores,)))


def infer_labels(thresholds: Sequence[float | None], **options: Any) -> tuple[dict[str, TensorSpec], list[str]]:
    """Return the labels in the manifest for binary classifiers with these thresholds, and the guesses."""
    hints = Hints(**options)
    signature = infer_signature([classifier(threshold) for threshold in thresholds], hints)
    members = [
        MemberEntry(f"m{index}", "file:///m.onnx", ModelFormat.ONNX, "a" * 64, overrides)
        for index, overrides in enumerate(signature.overrides)
    ]
    spec = load_manifest(render_manifest("tuned", signature, members, hints.rule), folder="/").ensemble.spec
    return {each.name: each for each in spec.outputs if each.kind == "Label"}, signature.decisions.guesses


@pytest.mark.parametrize(
    ("thresholds", "options", "expected", "is_guess"),
    [
        ([None, None], {}, {}, False),
        ([0.2, 0.2], {}, {"label": 0.2}, False),
        ([0.00001], {}, {"label": 0.00001}, False),
        ([0.2, None], {}, {"label": 0.35}, True),
        ([0.2], {"tasks": {"churn": "label"}}, {"churn": 0.2}, False),
        ([0.2], {"classes": {"": ("yes", "no")}}, {"label": 0.8}, False),
        ([0.2], {"tasks": {"label": "skip"}}, {}, False),
        ([0.2], {"tasks": {"": "regression"}}, {}, True),
        ([0.2], {"rule": "HardVote"}, {}, True),
    ],
)
def test_tuned_threshold_is_applied_to_the_label_or_reported(
    thresholds: list[float | None], options: dict[str, Any], expected: dict[str, float], is_guess: bool
) -> None:
    labels, guesses = infer_labels(thresholds, **options)
    assert {name: label.threshold for name, label in labels.items()} == pytest.approx(expected)
    assert any("threshold" in guess for guess in guesses) is is_guess
