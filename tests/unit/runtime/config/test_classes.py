"""Incompatible class lists are rejected with a one-line error that names the field."""

from __future__ import annotations

import pytest
from pydantic import ValidationError

from ensemble_runtime.config import RuntimeConfig

MODEL = {"uri": "file:///m.onnx", "format": "ONNX"}


def config(own, classes=("cat", "dog"), *, shape=(2,), **changes):
    output = {"name": "p", "datatype": "FP32", "shape": shape, "classes": classes}
    document = {
        "name": "pets",
        "members": [{"name": "m", "model": MODEL, "classes": own, **changes.pop("member", {})}],
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [4], "classes": changes.pop("of_input", [])}],
        "outputs": [output],
        "devices": [{"name": "c", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1}],
        "cells": [{"device": "c", "member": "m", "batchSize": 1}],
        **changes,
    }
    return RuntimeConfig.model_validate(document)


@pytest.mark.parametrize(
    ("own", "changes", "words"),
    [
        (["wolf"], {}, r"members\[0\].classes: 'wolf' is not among the `classes` of output 'p'"),
        (["cat", "cat"], {}, r"members\[0\].classes: 'cat' appears twice"),
        (["cat"], {"classes": ()}, r"members\[0\].classes: no output names"),
        (["cat"], {"combination": {"predictions": "Values"}}, r"members\[0\].classes: 'dog' is missing"),
        (["dog", "cat"], {"member": {"partition": {"objective": "Latency"}}}, r"members\[0\].partition: .*classes"),
        ([], {"shape": (3,)}, r"outputs\[0\].classes: got 2 names"),
        ([], {"shape": ()}, r"outputs\[0\].classes: got 2 names"),
        ([], {"classes": ("cat", "cat")}, r"outputs\[0\].classes: 'cat' appears twice"),
        ([], {"of_input": ["cat"]}, r"inputs\[0\].classes: only outputs have classes"),
    ],
)
def test_incompatible_classes_error_names_field(own, changes, words):
    with pytest.raises(ValidationError, match=words):
        config(own, **changes)


def test_compatible_classes_are_accepted():
    config(["dog"])
    config(["dog", "cat"], combination={"predictions": "Values"})
