"""Outputs are validated, converted and combined according to their kind."""

from __future__ import annotations

import re
from typing import Any

import numpy as np
import pytest
from pydantic import ValidationError

from ensemble_runtime.config import Combination, Member, Predictions, TensorSpec
from ensemble_runtime.config.fusion import summed_groups
from ensemble_runtime.config.outputs import find_warnings
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.combine.disagreement import disagreement, output_disagreement
from ensemble_runtime.models.combine.outputs import combine_outputs
from ensemble_runtime.models.members.detection import Detector
from ensemble_runtime.models.members.postprocess import add_postprocessing
from support.detections import assert_same_boxes, fuse_with_reference, make_detections
from support.stepped_pipeline import make_config

RULES = ["Mean", "WeightedMean", "HardVote", "Median", "TrimmedMean", "GeometricMean", "Maximum", "Minimum"]
WEIGHTS = [1.0, 2.0, 4.0]
MODEL = {"uri": "file:///none", "format": "ONNX"}


def output(kind: str | None, *shape: int, name: str = "y", datatype: str = "FP32", **fields: Any) -> TensorSpec:
    return TensorSpec(name=name, datatype=datatype, shape=shape, kind=kind, **fields)


def label(*shape: int, datatype: str = "INT64", **fields: Any) -> TensorSpec:
    return output("Label", *shape, name="label", datatype=datatype, **{"of": "y", **fields})


def combine(spec: TensorSpec, values: Any, rule: str = "Mean", weights: Any = WEIGHTS, **settings: Any) -> Any:
    return combine_outputs([spec], Combination(rule=rule, **settings), weights, [values])[0]


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("axis", [0, 1, -1])
def test_class_axis_gives_the_result_of_classes_last(rule: str, axis: int) -> None:
    last = np.random.default_rng(1).dirichlet(np.ones(4), (3, 2, 5, 6)).astype("f4")
    moved = np.moveaxis(last, -1, axis % 3 + 2)
    spec = output("Segmentation", *moved.shape[2:], axis=axis)
    expected = combine(output(None, 5, 6, 4), last, rule)
    np.testing.assert_allclose(np.moveaxis(combine(spec, moved, rule), axis % 3 + 1, -1), expected, atol=1e-6)
    signals = output_disagreement(spec, moved, WEIGHTS, Predictions.PROBABILITIES)
    np.testing.assert_allclose(signals, disagreement(last, WEIGHTS), atol=1e-6)


@pytest.mark.parametrize("rule", RULES[:6])
def test_one_binary_column_gives_the_result_of_two(rule: str) -> None:
    two = np.random.default_rng(2).dirichlet(np.ones(2), (3, 20)).astype("f4")
    one = combine(output("Binary", 1), two[..., 1:], rule)
    np.testing.assert_allclose(one, combine(output("Binary", 2), two, rule)[:, 1:], atol=1e-6)


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("kind", ["MultiClass", None])
def test_nan_row_gets_no_label(rule: str, kind: str | None) -> None:
    values = np.array([[[0.1, 0.9], [np.nan, np.nan]]] * 3, "f4")
    outputs = [output(kind, 2), label() if kind else output(None, name="label", datatype="INT64")]
    _, labels = combine_outputs(outputs, Combination(rule=rule), WEIGHTS, [values, np.ones((3, 2), "i8")])
    assert labels.tolist() == [1, -1]


@pytest.mark.parametrize(
    ("spread", "encode"),
    [("Variance", np.square), ("StdDev", np.abs), ("LogStdDev", np.log), ("LogVariance", lambda s: 2 * np.log(s))],
)
def test_packed_gaussians_keep_their_encoding(spread: str, encode: Any) -> None:
    values = np.array([[[0.0, encode(3.0)]], [[8.0, encode(3.0)]]])
    found = combine(output("MeanVariance", 2, datatype="FP64", spread=spread), values, weights=[1, 1])
    np.testing.assert_allclose(found, [[4, encode(5.0)]])


def test_negative_variance_is_an_error() -> None:
    with pytest.raises(ValueError, match="`spread`"):
        combine(output("MeanVariance", 2), -np.ones((3, 1, 2), "f4"))


def test_quantiles_in_any_order_never_cross() -> None:
    values = np.random.default_rng(3).normal(size=(3, 10, 3, 4)).astype("f4")
    found = combine(output("Quantiles", 3, 4, axis=0, quantiles=(0.5, 0.1, 0.9)), values)
    np.testing.assert_allclose(found[:, [1, 0, 2]], np.sort(values.mean(axis=0), axis=1), atol=1e-6)


@pytest.mark.parametrize("seed", range(12))
def test_box_fusion_equals_ensemble_boxes(seed: int) -> None:
    random = np.random.default_rng(seed)
    objects, threshold = int(random.integers(1, 150)), float(random.choice([0.2, 0.55, 0.8]))
    seen = make_detections(seed, 3, objects, classes=int(random.choice([1, 2, 80])), jitter=random.uniform(0.02, 0.25))
    seen[random.random(seen.shape[:2]) < 0.2] = 0
    padded = np.pad(seen, ((0, 0), (0, 2 * objects), (0, 0)))[:, None]
    (found,) = combine(output("Detection", 3 * objects, 6), padded, iou_threshold=threshold)
    assert_same_boxes(found, fuse_with_reference([x[x[:, 4] > 0] for x in seen], WEIGHTS, threshold))


def test_nms_keeps_a_box_whose_suppressor_is_suppressed() -> None:
    chain = [[0, 0, 10, 10, 0.9, 0], [2, 0, 12, 10, 0.8, 0], [4, 0, 14, 10, 0.7, 0], [0, 0, 10, 10, 0.6, 1]]
    values = np.zeros((2, 2, 4, 6), "f4")
    values[0, 0, :2], values[1, 0, :2] = chain[::2], chain[1::2]
    found = combine(output("Detection", 4, 6), values, "NMS", [1, 1])
    assert_same_boxes(found[0], np.array(chain)[[0, 2, 3]])
    assert not found[1].any()


class Returning:
    def __init__(self, values: Any) -> None:
        self.values = np.array(values, "f4")

    def predict(self, inputs: Any) -> list[Any]:
        return [self.values]


def convert(spec: TensorSpec, values: Any, **fields: Any) -> Any:
    member = Member(name="m", model=MODEL, **fields)
    return add_postprocessing(Predictions.PROBABILITIES, member, Returning(values), [], [spec]).predict([])[0]


@pytest.mark.parametrize("shape", [(), (1,), (2,)])
@pytest.mark.parametrize(
    ("values", "fields"),
    [
        ([0.75], {}),
        ([[0.25, 0.75]], {}),
        ([[np.log(3)]], {"predictions": "Logits"}),
        ([[5, 5 + np.log(3)]], {"predictions": "Logits"}),
        ([[0.25]], {"classes": ("yes", "no")}),
    ],
)
def test_binary_member_is_converted_to_the_output_shape(shape: Any, values: Any, fields: Any) -> None:
    found = convert(output("Binary", *shape, classes=("no", "yes")), values, **fields)
    assert found.shape == (1, *shape) and found.ravel()[-1] == pytest.approx(0.75)


def test_member_classes_are_mapped_on_the_class_axis_and_in_label_masks() -> None:
    fields = {"classes": ("a", "b", "c")}
    assert convert(output("Segmentation", 3, 1, **fields), [[[1], [0]]], classes=("c", "a")).ravel().tolist() == [
        0,
        0,
        1,
    ]
    masks = output("Segmentation", 2, predictions="Values", **fields)
    assert convert(masks, [[0, 1]], classes=("c", "a")).tolist() == [[2, 0]]


def test_narrow_embedding_is_padded_for_concatenation() -> None:
    np.testing.assert_allclose(convert(output("Embedding", 3, rule="Concatenate"), [[3, 4]]), [[0.6, 0.8, 0]])


@pytest.mark.parametrize(
    ("spec", "values", "remedy"),
    [
        (output("Binary", 1), [[2.5]], "predictions: Logits"),
        (output("Binary", 1), [[0.2, 0.3, 0.5]], "MultiClass"),
        (output("MultiClass", 2), [[0.9, 0.9]], "kind: MultiLabel"),
        (output("Segmentation", 2, 2), [[[0.1, 0.9], [0.2, 0.8]]], "axis: 1"),
    ],
)
def test_results_that_contradict_the_kind_are_rejected(spec: TensorSpec, values: Any, remedy: str) -> None:
    with pytest.raises(ModelInvalidError, match=remedy):
        convert(spec, values)


@pytest.mark.parametrize("values", [np.ones((1, 84, 9)), np.array([[[0, 0, 9, 9, 1, 0.5]]])])
def test_wrong_detection_layout_is_rejected(values: Any) -> None:
    with pytest.raises(ModelInvalidError, match=r"detection\.layout"):
        Detector(Member(name="m", model=MODEL), [output("Detection", 5, 6)], 0).decode([values])


CASCADE = {"combination": {"cascade": {"sameAnswer": "Always"}}}
QUORUM = {"serving": {"quorum": {"minMembers": 2, "deadlineMs": 5}}}
DETR = {"name": "a", "detection": {"layout": "DETR"}}


@pytest.mark.parametrize(
    ("outputs", "changes", "field"),
    [
        ([output("Binary", 3)], {}, "outputs[0].shape"),
        ([output("MultiClass", 1)], {}, "outputs[0].shape"),
        ([output("Detection", -1, 6)], {}, "outputs[0].shape"),
        ([output("Segmentation", -1, -1, 3)], {}, "outputs[0].shape"),
        ([output("Segmentation", 3, 4, axis=2)], {}, "outputs[0].axis"),
        ([output("Quantiles", 3)], {}, "outputs[0].quantiles"),
        ([output("Quantiles", 3, quantiles=(0.1, 0.9))], {}, "outputs[0].shape"),
        ([output(None, 3, axis=0)], {}, "outputs[0].axis"),
        ([output("Embedding", 3, datatype="INT8")], {}, "outputs[0].datatype"),
        ([output("Regression", 3), label()], {}, "outputs[1].of"),
        ([output("MultiClass", 3), label(3)], {}, "outputs[1].shape"),
        ([output("MultiClass", 3), label(threshold=0.2)], {}, "outputs[1].threshold"),
        ([output("MultiClass", 3), label(datatype="BYTES")], {}, "outputs[1].datatype"),
        ([output("MultiClass", 300), label(datatype="UINT8")], {}, "outputs[1].datatype"),
        ([output("Regression", 3)], {"combination": {"rule": "HardVote"}}, "outputs[0].rule"),
        ([output("MeanVariance", 2, rule="Median")], {}, "outputs[0].rule"),
        ([output("Detection", 9, 6, rule="Maximum")], {}, "outputs[0].rule"),
        ([output(None, 9, 6)], {"combination": {"rule": "NMS"}}, "outputs[0].rule"),
        ([output("Embedding", 3, rule="Concatenate")], QUORUM, "serving.quorum"),
        ([output("MultiLabel", 3)], CASCADE, "combination.cascade"),
        ([output("Segmentation", 3, 4, 4)], CASCADE, "combination.cascade"),
        ([output("Detection", 9, 6)], CASCADE, "combination.cascade"),
        ([output("Detection", 9, 6)], {"members": [DETR, "b", "c"]}, "members[0].detection.imageSize"),
        ([output("Regression")], {"members": [DETR, "b", "c"]}, "members[0].detection"),
        ([output("Regression")], {"members": [{"name": "a", "columns": ["z"]}, "b", "c"]}, "members[0].columns"),
        ([output("Regression")], {"inputs": [output(None, 3, columns=("a", "b"))]}, "inputs[0].columns"),
    ],
)
def test_invalid_declaration_names_its_field(outputs: Any, changes: Any, field: str) -> None:
    with pytest.raises(ValidationError, match=re.escape(f"{field}: ")):
        make_config(outputs=outputs, **changes)


def test_fused_group_does_not_sum_outputs_that_need_each_member() -> None:
    fused = {"cells": [("s0", name, 2) for name in "abc"], "folds": [["a", "b", "c"]]}
    assert summed_groups(make_config(outputs=[output("MultiLabel", 2, predictions="Logits")], **fused))
    assert not summed_groups(make_config(outputs=[output("MeanVariance", 2)], **fused))


def test_mask_without_kind_gets_a_warning_only_for_class_wise_rules() -> None:
    ((path, message),) = find_warnings([output(None, 3, 8, 8)], Combination(rule="HardVote"))
    assert path == ("outputs", 0, "kind") and "axis" in message
    assert not list(find_warnings([output(None, 3, 8, 8)], Combination()))


def test_unset_fields_are_not_serialized() -> None:
    text = make_config().model_dump_json(by_alias=True)
    assert not any(f'"{field}"' in text for field in ("axis", "of", "columns", "dropout", "detection", "iouThreshold"))
