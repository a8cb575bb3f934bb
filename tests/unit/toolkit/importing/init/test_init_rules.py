"""The rules of `ensemblectl init`: each decides its own case, and no earlier rule does."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import pytest

from ensemble_runtime.config import Datatype, ModelFormat
from ensemble_runtime.config.model_description import (
    DeclaredTask,
    SampleOutput,
    Signature,
    TensorSignature,
    TrialRun,
    UltralyticsExport,
)
from ensemble_runtime.errors import ModelInvalidError
from ensemblectl.importing.init.evidence import Hints, InspectedModel
from ensemblectl.importing.init.rules import kinds, layouts
from ensemblectl.importing.init.samples import MatchedOutput
from ensemblectl.importing.init.signature import infer_signature
from ensemblectl.importing.init.tasks import parse_task_options

UNIT_RANGE: dict[str, Any] = {"lowest": 0.1, "highest": 0.8}
INTEGERS: dict[str, Any] = {"datatype": Datatype.INT64, "lowest": 0, "highest": 2, "integral": True}


def output(name: str, *shape: int, **fields: Any) -> SampleOutput:
    defaults = {"datatype": Datatype.FP32, "lowest": -3, "highest": 3}
    return SampleOutput(name=name, shape=(-1, *shape), **(defaults | fields))


def model(
    *outputs: SampleOutput, task: str | None = None, declared: tuple[TensorSignature, ...] | None = None
) -> InspectedModel:
    signature = Signature(
        format=ModelFormat.ONNX,
        inputs=(TensorSignature(name="x", datatype=Datatype.FP32, shape=(-1, 3, 8, 8)),),
        outputs=declared,
    )
    sample = TrialRun(inputs=((-1, 3, 8, 8),), outputs=outputs)
    declared_task = DeclaredTask(task=task, source=f"task is {task}") if task else None
    return InspectedModel(file="m.onnx", signature=signature, sample=sample, task=declared_task)


def find_deciding_rule(rules: Sequence[Callable[[Any], Any]], evidence: object) -> Callable[[Any], Any]:
    return next(rule for rule in rules if rule(evidence) is not None)


PROBABILITIES = output("y", 3, distributions=True, **UNIT_RANGE)
SIGMOIDS = output("y", 3, operator="Sigmoid", **UNIT_RANGE)
STD = output("std", **UNIT_RANGE)
TWO_QUANTILES = model(output("y", 2), task="regression", declared=(TensorSignature(quantiles=(0.1, 0.9)),))

# The model, whose last output is decided on; the options; the expected kind; whether that is a guess.
KIND_CASES: dict[Callable[..., Any], tuple[InspectedModel, Hints, str, bool]] = {
    kinds.match_variance: (model(output("mean"), STD), Hints(), "Variance", False),
    kinds.use_output_option: (model(PROBABILITIES), Hints(tasks={"": "binary", "y": "embedding"}), "Embedding", False),
    kinds.match_mean: (model(STD, output("price")), Hints(), "Regression", True),
    kinds.use_shared_option: (model(SIGMOIDS, task="multiclass"), Hints(tasks={"": "regression"}), "Regression", False),
    kinds.match_labels: (model(output("y", operator="ArgMax", **INTEGERS)), Hints(), "Label", False),
    kinds.use_objectives: (TWO_QUANTILES, Hints(), "Quantiles", False),
    kinds.use_metadata: (model(SIGMOIDS, task="regression"), Hints(), "Regression", False),
    kinds.use_last_operator: (model(SIGMOIDS.model_copy(update={"unit_norm": True})), Hints(), "MultiLabel", False),
    kinds.use_sample_values: (model(PROBABILITIES), Hints(), "MultiClass", False),
    kinds.extend_shared_option: (model(SIGMOIDS, output("z")), Hints(tasks={"": "binary"}), "Binary", False),
    kinds.guess_mask: (model(output("y", 8, 8, **INTEGERS)), Hints(), "Segmentation", True),
    kinds.guess_embedding_from_name: (model(output("embedding", 8)), Hints(), "Embedding", True),
    kinds.guess_quantiles_from_name: (model(output("quantiles", 3)), Hints(), "Quantiles", True),
    kinds.guess_mean_variance_from_name: (model(output("mean_std", 2)), Hints(), "MeanVariance", True),
    kinds.guess_scores_from_class_names: (model(output("y", 2, classes=("a", "b"))), Hints(), "MultiClass", True),
    kinds.guess_scores_from_vote: (model(output("y")), Hints(rule="SoftVote"), "MultiClass", True),
    kinds.guess_scores_from_name: (model(output("probs", 3, **UNIT_RANGE)), Hints(), "MultiLabel", True),
    kinds.guess_logits_from_range: (model(output("y", 3)), Hints(), "MultiClass", True),
    kinds.match_large_values: (model(output("y", 3, lowest=200, highest=900)), Hints(), "Regression", False),
    kinds.guess_regression: (model(output("forecast", 3)), Hints(), "Regression", True),
}

EXPORT_WITH_NMS = UltralyticsExport(task="detect", size=(8, 8), stride=8, selects_boxes=True)

# The model; the expected layout; whether that is a guess.
LAYOUT_CASES: dict[Callable[..., Any], tuple[InspectedModel, str, bool]] = {
    layouts.match_ultralytics_head: (
        model(output("output0", 300, 6)).model_copy(update={"ultralytics": EXPORT_WITH_NMS}),
        "Boxes",
        False,
    ),
    layouts.match_torchvision_names: (
        model(output("boxes", 9, 4), output("labels", 9, **INTEGERS), output("scores", 9, **UNIT_RANGE)),
        "Torchvision",
        False,
    ),
    layouts.match_separate_boxes: (model(output("logits", 9, 5), output("pred_boxes", 9, 4)), "DETR", True),
    layouts.match_single_tensor: (model(output("y", 7, 84, box_layout="YOLOv8")), "YOLOv8", True),
}


@pytest.mark.parametrize("rule", kinds.KIND_RULES)
def test_kind_rule_decides_its_case(rule: Callable[..., Any]) -> None:
    member, hints, kind, is_guess = KIND_CASES[rule]
    outputs = [MatchedOutput(str(each.name), [member], [index]) for index, each in enumerate(member.sample.outputs)]
    evidence = kinds.OutputEvidence(outputs[-1], outputs, parse_task_options(hints.tasks), hints)
    assert find_deciding_rule(kinds.KIND_RULES, evidence) is rule
    task = rule(evidence)
    assert (task.kind, task.is_guess) == (kind, is_guess)
    assert task.reason


@pytest.mark.parametrize("rule", layouts.LAYOUT_RULES)
def test_layout_rule_decides_its_case(rule: Callable[..., Any]) -> None:
    member, layout, is_guess = LAYOUT_CASES[rule]
    evidence = layouts.DetectorEvidence(member, is_declared=False)
    assert find_deciding_rule(layouts.LAYOUT_RULES, evidence) is rule
    task = rule(evidence).task
    assert (task.layout, task.is_guess) == (layout, is_guess)
    assert task.reason


INSTANCE_MASKS = model(output("output0", 38, 84, box_layout="YOLOv8"), output("output1", 32, 4, 4), task="segment")


@pytest.mark.parametrize("tasks", [{}, {"output1": "skip"}, {"output1": "regression"}, {"output0": "skip"}])
def test_unsupported_task_is_rejected_unless_the_first_output_gets_another(tasks: dict[str, str]) -> None:
    with pytest.raises(ModelInvalidError, match="instance masks"):
        infer_signature([INSTANCE_MASKS], Hints(tasks=tasks))
    stated = infer_signature([INSTANCE_MASKS], Hints(tasks=tasks | {"output0": "regression"}))
    assert stated.outputs[0].fields["kind"] == "Regression"
