"""RuntimeConfig rejects invalid configurations, and names the field."""

from __future__ import annotations

from typing import Any

import pytest
from pydantic import ValidationError

from ensemble_runtime.config import RuntimeConfig, Serving

STACKING = {"rule": "Stacking", "model": {"uri": "file:///top.onnx", "format": "ONNX"}}


def document() -> dict[str, Any]:
    model = {"uri": "file:///m.onnx", "format": "ONNX"}
    return {
        "name": "pair",
        "members": [{"name": "a", "model": model}, {"name": "b", "model": model}],
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [4]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [2]}],
        "devices": [{"name": "cpu0", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1024, "cores": [0]}],
        "cells": [{"device": "cpu0", "member": m, "batchSize": 8} for m in "ab"],
    }


def test_valid_config_round_trips_through_json() -> None:
    config = RuntimeConfig.model_validate(document())
    assert RuntimeConfig.model_validate_json(config.model_dump_json(by_alias=True)) == config


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda d: [m.update(shadow=True) for m in d["members"]], "every member is a shadow"),
        (
            lambda d: d.update(serving={"quorum": {"minMembers": 3, "deadlineMs": 1}}),
            "serving.quorum.minMembers: got 3",
        ),
        (
            lambda d: d.update(serving={"quorum": {"minMembers": 1, "deadlineMs": 30_000}}),
            "serving.quorum.deadlineMs: got 30000, expected less than serving.timeoutMs, 30000",
        ),
        (
            lambda d: d.update(combination=STACKING, serving={"quorum": {"minMembers": 1, "deadlineMs": 5}}),
            "serving.quorum: a quorum cannot be combined with a rule such as Stacking",
        ),
        (lambda d: d["cells"].pop(), "no cell serves b"),
        (lambda d: d["cells"][0].update(device="gpu9"), r"cells\[0\].device: no device is named 'gpu9'"),
        (lambda d: d["cells"][0].update(member="c"), r"cells\[0\].member: no member is named 'c'"),
        (lambda d: d["members"][1].update(name="a"), "members: names must be unique"),
        (lambda d: d.update(combination={"rule": "Stacking"}), "required by rule Stacking"),
        (
            lambda d: d.update(combination=STACKING, outputs=d["outputs"] + d["inputs"]),
            "combination.rule: rule Stacking gives one output.* got 2",
        ),
        (
            lambda d: d.update(combination=STACKING) or d["outputs"][0].update(shape=[3, -1]),
            r"outputs\[0\].shape: rule Stacking .* fixed size, got \[3, -1\]",
        ),
        (lambda d: d["inputs"][0].update(shape=[0]), "a dimension is 0"),
        (lambda d: d.update(sevring={}), "Extra inputs are not permitted"),
    ],
)
def test_invalid_config_error_names_field(change: Any, message: str) -> None:
    broken = document()
    change(broken)
    with pytest.raises(ValidationError, match=message):
        RuntimeConfig.model_validate(broken)


def combining(shape: list[int], **combination: Any) -> RuntimeConfig:
    outputs = [{"name": "p", "datatype": "FP32", "shape": [2]}, {"name": "y", "datatype": "FP32", "shape": shape}]
    return RuntimeConfig.model_validate(document() | {"outputs": outputs, "combination": combination})


@pytest.mark.parametrize("rule", ["HardVote", "Median", "TrimmedMean", "GeometricMean", "Maximum"])
@pytest.mark.parametrize("shape", [[], [1], [4, 1]], ids=str)
def test_class_rules_reject_output_without_classes(rule: str, shape: list[int]) -> None:
    with pytest.raises(ValidationError, match=r"outputs\[1\].shape: .* 2 or more, got .*predictions: Values"):
        combining(shape, rule=rule)
    combining(shape, rule=rule, predictions="Values")
    combining([4, -1], rule=rule)


def test_a_mean_needs_no_classes_but_logits_do() -> None:
    combining([], rule="Mean")
    with pytest.raises(ValidationError, match="rule Mean on Logits works along the classes"):
        combining([], rule="Mean", predictions="Logits")


@pytest.mark.parametrize("timeout", [15_000, 30_000, 3_600_000])
def test_member_timeout_defaults_to_third_of_request_timeout(timeout: float) -> None:
    assert Serving(timeout_ms=timeout).patience == pytest.approx(timeout / 3000)


def test_default_member_timeout_has_lower_bound() -> None:
    assert Serving(timeout_ms=200).patience == 5


def test_explicit_member_timeout_is_used() -> None:
    assert Serving(timeout_ms=1000, member_timeout_ms=60_000).patience == 60
    assert Serving(member_timeout_ms=50).patience == 0.05


LABEL, SCORES, PRICE = (
    {"name": name, "datatype": datatype, "shape": shape}
    for name, datatype, shape in (("label", "INT64", []), ("scores", "FP32", [3]), ("price", "FP32", []))
)


@pytest.mark.parametrize(
    ("outputs", "predictions", "rule"),
    [
        ([LABEL, SCORES], "Probabilities", "HardVote"),
        ([LABEL, SCORES], "Logits", "HardVote"),
        ([LABEL, SCORES], "Values", "HardVote"),
        ([LABEL], "Probabilities", "HardVote"),
        ([LABEL, PRICE], "Values", "Median"),  # a count and a price
        ([LABEL | {"rule": "Mean"}, SCORES], "Values", "Mean"),
    ],
)
def test_class_labels_are_voted_on_next_to_other_outputs(
    outputs: list[dict[str, Any]], predictions: str, rule: str
) -> None:
    config = RuntimeConfig.model_validate(
        document() | {"outputs": outputs, "combination": {"rule": "Median", "predictions": predictions}}
    )
    found = config.combination.of(config.outputs[0], config.outputs)
    assert (found.rule, found.predictions) == (rule, "Values")


def test_member_output_may_be_an_integer_index() -> None:
    broken = document()
    broken["members"][0]["outputs"] = {"y": 1}
    assert RuntimeConfig.model_validate(broken).members[0].outputs == {"y": "1"}
    broken["members"][0]["outputs"] = {"y": True}
    with pytest.raises(ValidationError, match="valid string"):
        RuntimeConfig.model_validate(broken)
