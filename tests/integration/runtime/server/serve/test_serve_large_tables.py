"""A JSON request of 10,000 records with the default limits, for plain members and for a batched transform."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

ROWS = 10_000
NUMBERS = [f"amount_{index}" for index in range(20)]
WORDS = [f"category_{index}" for index in range(20)]
INPUTS = [
    {"name": "numbers", "datatype": "FP64", "shape": [20], "columns": NUMBERS, "columnTypes": ["Float"] * 20},
    {"name": "words", "datatype": "BYTES", "shape": [20], "columns": WORDS, "columnTypes": ["String"] * 20}
    | {"maxBytes": 256},
]
MEMBER = """
import numpy as np

class Totals:
    inputs = {"numbers": ("FP64", [20]), "words": ("BYTES", [20])}
    outputs = {"y": ("FP64", [2])}
    def load(self, context): pass
    def predict(self, inputs):
        return {"y": np.stack([np.nansum(inputs["numbers"], 1), (inputs["words"] == "Zürich").sum(1)], 1)}

class Identity:
    inputs = {"features": ("FP64", [2])}
    outputs = {"y": ("FP64", [2])}
    def load(self, context): pass
    def predict(self, inputs):
        return {"y": inputs["features"]}
"""
TRANSFORM = """
import numpy as np
from ensemble_runtime.programs.transforms.base import BatchTransform

class Features(BatchTransform):
    def preprocess(self, inputs):
        matches = inputs["words"] == "Zürich".encode()
        return {"features": np.stack([np.nansum(inputs["numbers"], 1), matches.sum(1)], 1)}
"""


def configure(config: dict[str, Any], folder: Path, *, has_transform: bool) -> dict[str, Any]:
    (folder / "member.py").write_text(MEMBER)
    model = {"uri": (folder / "member.py").as_uri(), "format": "Python", "allowCode": True}
    model["className"] = "Identity" if has_transform else "Totals"
    table = config | {
        "members": [{"name": "m0", "model": model}],
        "inputs": INPUTS,
        "outputs": [{"name": "y", "datatype": "FP64", "shape": [2]}],
        "cells": [{"device": "cpu", "member": "m0", "batchSize": 256}],
    }
    if not has_transform:
        return table
    (folder / "features.py").write_text(TRANSFORM)
    transform = {
        "type": "Python",
        "allowCode": True,
        "files": {"code": {"uri": (folder / "features.py").as_uri()}},
        "options": {"className": "Features", "batched": True, "inputs": INPUTS},
    }
    return table | {"inputs": [{"name": "features", "datatype": "FP64", "shape": [2]}], "transforms": [transform]}


def post(url: str, document: object) -> tuple[int, Any]:
    try:
        with urllib.request.urlopen(url, json.dumps(document).encode(), 120) as response:
            return response.status, json.load(response)
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.load(error)


@pytest.mark.parametrize("has_transform", [False, True], ids=["plain", "transform"])
def test_ten_thousand_records_are_served_by_default(
    serve: Callable[..., Any], config: dict[str, Any], tmp_path: Path, has_transform: bool
) -> None:
    server = serve(configure(config, tmp_path, has_transform=has_transform))
    random = np.random.default_rng(0)
    numbers = random.choice(np.array([None, *range(99)]), (ROWS, 20))
    words = random.choice(np.array([None, "Zürich", 'a "b", [c]', "d\\"]), (ROWS, 20))
    expected = np.stack([np.nansum(numbers.astype(float), 1), (words == "Zürich").sum(1)], 1).tolist()
    table = np.hstack([numbers, words])
    records = [dict(zip(NUMBERS + WORDS, row, strict=True)) for row in table.tolist()]
    tensors = [
        {"name": name, "datatype": "FP64" if name in NUMBERS else "BYTES", "shape": [ROWS], "data": column}
        for name, column in zip(NUMBERS + WORDS, table.T.tolist(), strict=True)
    ]
    v1_url = f"http://{server.address()}/v1/models/ensemble:predict"
    v2_url = f"http://{server.address()}/v2/models/ensemble/infer"

    assert post(v1_url, {"instances": records}) == (200, {"predictions": expected})
    status, response = post(v2_url, {"inputs": tensors})
    assert status == 200, response
    assert response["outputs"][0]["data"] == np.ravel(expected).tolist()

    records[9876]["amount_3"] = tensors[3]["data"][9876] = "many"
    for status, response in (post(v1_url, {"instances": records}), post(v2_url, {"inputs": tensors})):
        assert status == 400
        assert "column 'amount_3': got 'many' in row 9876" in response["error"]

    status, response = post(v1_url, {"instances": [{"amount_0": 1}] * 16_385})
    assert status == 400
    assert "at most 16384" in response["error"]
