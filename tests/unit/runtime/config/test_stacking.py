"""Validation of stack levels and of calibrated outputs."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from pydantic import ValidationError

from ensemble_runtime.config import Combination, RuntimeConfig, TensorSpec
from ensemble_runtime.models.combine.outputs import combine_outputs

MODEL = {"uri": "file:///model.onnx", "format": "ONNX"}
X = {"name": "x", "datatype": "FP32", "shape": [4]}
STACKED = {"name": "level1", "datatype": "FP32", "shape": [1], "stack": {"groups": [["a", "b"]], "elements": [1]}}
Y = {"name": "y", "datatype": "FP32", "shape": [2], "kind": "Binary"}


def list_members(**changes: dict[str, Any]) -> list[dict[str, Any]]:
    fields = {"a": {}, "b": {}, "top": {"level": 2}}
    return [{"name": name, "model": MODEL, **own, **changes.get(name, {})} for name, own in fields.items()]


def make_config(**changes: Any) -> RuntimeConfig:
    fields = {
        "name": "stack",
        "members": list_members(),
        "inputs": [X, STACKED],
        "outputs": [Y],
        "devices": [{"name": "cpu", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1}],
        "cells": [{"device": "cpu", "member": name, "batchSize": 1} for name in ("a", "b", "top")],
    }
    return RuntimeConfig.model_validate(fields | changes)


def test_clients_do_not_send_stacked_inputs() -> None:
    assert [spec.name for spec in make_config().request_signature.inputs] == ["x"]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"inputs": [STACKED, X]}, "inputs: expected the request's inputs first"),
        ({"inputs": [X]}, "inputs: got 0 inputs with `stack`"),
        ({"members": list_members(top={"level": 3})}, "members: no member has level 2"),
        ({"members": list_members(b={"level": 2})}, "inputs[1].stack: got 'b'"),
        ({"members": list_members(b={"shadow": True})}, "members[1].shadow"),
        ({"members": list_members(top={"shadow": True})}, "members: no member has level 2"),
        ({"members": list_members(a={"columns": ["level1"]})}, "members[0].columns"),
        ({"inputs": [X, STACKED | {"shape": [2]}]}, "inputs[1].shape"),
        ({"inputs": [X, STACKED | {"datatype": "INT64"}]}, "inputs[1].datatype"),
        ({"inputs": [X, STACKED | {"stack": {"groups": [["a"]], "elements": [2]}}]}, "got element 2"),
        ({"outputs": [Y, Y | {"name": "z"}]}, "expected one floating-point output"),
        ({"outputs": [Y | {"stack": STACKED["stack"]}]}, "outputs[0].stack"),
        ({"serving": {"quorum": {"minMembers": 1, "deadlineMs": 5}}}, "serving.quorum"),
        ({"combination": {"cascade": {"sameAnswer": "Always"}}}, "combination.cascade"),
        ({"combination": {"rule": "Stacking", "model": MODEL}}, "combination.rule"),
        ({"folds": [["a", "top"]]}, "folds[0]"),
        ({"outputs": [Y | {"shape": [1], "temperature": 2}]}, "outputs[0].temperature"),
        ({"outputs": [Y | {"offsets": [1, 2]}]}, "outputs[0].offsets"),
        ({"outputs": [Y | {"kind": "Regression", "offsets": [1]}]}, "outputs[0].offsets"),
    ],
)
def test_invalid_stack_is_rejected_at_its_field(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(ValidationError) as raised:
        make_config(**changes)
    assert message in str(raised.value)


def test_label_is_derived_from_the_calibrated_probabilities() -> None:
    scores = TensorSpec.model_validate(Y | {"temperature": 2})
    label = TensorSpec(name="label", datatype="INT64", shape=(), kind="Label", of="y", threshold=0.8)
    members = np.array([[[0.1, 0.9], [1, 0], [0.01, 0.99]]], np.float32)
    values = [members, np.zeros((1, 3), np.int64)]
    probabilities, labels = combine_outputs([scores, label], Combination(), [1], values)
    np.testing.assert_allclose(probabilities[:2], [[0.25, 0.75], [1, 0]], atol=1e-6)
    assert labels.tolist() == [0, 0, 1]


def test_offsets_are_added_after_the_mean() -> None:
    output = TensorSpec.model_validate(Y | {"kind": "Regression", "offsets": [-1, 10]})
    members = np.array([[[1, 2]], [[3, 4]]], np.float32)
    assert combine_outputs([output], Combination(), [1, 1], [members])[0].tolist() == [[1, 13]]
