"""A saved function gets the same result of a rule for NaN and infinity, wherever and however the members run."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import onnx
import onnx.parser
import pandas as pd
import pytest
import requests

import ensemblectl
from ensemblectl.util.manifests.files import read_manifest

NAMES = ("m0", "m1", "m2", "m3")
RECORDS = [[4, 4, 4, 1], [1, 1, 1, -1], [1, 1, 1, 0]]
"""Member i returns 1 / sqrt(x[i]) and 1, so the last one returns 1, NaN and infinity."""
EXPECTED = {
    "Mean": ["0.62 1.00", "nan 1.00", "inf 1.00"],
    "WeightedMean": ["0.50 1.00", "nan 1.00", "inf 1.00"],
    "SoftVote": ["0.50 1.00", "nan 1.00", "inf 1.00"],
    "HardVote": ["0.00 1.00", "nan 1.00", "1.00 1.00"],
    "GeometricMean": ["0.50 1.00", "nan 1.00", "inf 1.00"],
    "Median": ["0.50 1.00", "nan 1.00", "1.00 1.00"],
    "TrimmedMean": ["0.50 1.00", "nan 1.00", "1.00 1.00"],
    "Maximum": ["1.00 1.00", "nan 1.00", "inf 1.00"],
    "Minimum": ["0.50 1.00", "nan 1.00", "1.00 1.00"],
}
GRAPH = """
    <ir_version: 9, opset_import: ["" : 17]>
    member ({type}[rows, 4] x) => ({type}[rows, 2] y) {{
        column = Constant<value = int64[1] {{{column}}}>()
        own = Gather<axis = 1>(x, column)
        root = Sqrt(own)
        first = Reciprocal(root)
        same = Equal(own, own)
        second = Cast<to = {code}>(same)
        y = Concat<axis = 1>(first, second)
    }}"""


def to_rows(frame):
    return frame.to_numpy(np.float32)


def select_two(rows):
    return rows[:, :2]


def spell(values, frame):
    return [f"{first:.2f} {second:.2f}" for first, second in values]


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """The fields of a saved ensemble, whose members the tests replace by graphs."""
    data = pd.DataFrame(np.arange(32.0).reshape(8, 4), columns=list("abcd"))
    members = dict.fromkeys(NAMES, (select_two, to_rows))
    folder = tmp_path_factory.mktemp("saved")
    report = ensemblectl.save(folder, members, postprocess=spell, data=data, batched=True, verify=False)
    spec = read_manifest(report.manifest).ensemble.spec
    return spec.model_dump(
        mode="json", by_alias=True, exclude_defaults=True, include={"transforms", "inputs", "outputs"}
    )


def replace_members(config: dict[str, Any], folder: Path, precision: str) -> dict[str, Any]:
    code = onnx.TensorProto.FLOAT16 if precision == "FP16" else onnx.TensorProto.FLOAT
    members = []
    for member in config["members"]:
        text = GRAPH.format(
            type=onnx.TensorProto.DataType.Name(code).lower(), code=code, column=NAMES.index(member["name"])
        )
        path = folder / f"{member['name']}-{precision}.onnx"
        if not path.exists():  # another runtime may be reading it
            onnx.save(onnx.parser.parse_model(text), path)
        weight = 0 if member["name"] == "m3" else 1
        model = {"uri": path.as_uri(), "format": "ONNX"}
        members.append({"name": member["name"], "model": model, "precision": precision, "weight": weight})
    return config | {"members": members}


@pytest.mark.parametrize(
    "rule", [rule if rule == "Maximum" else pytest.param(rule, marks=pytest.mark.slow) for rule in EXPECTED]
)
def test_rule_has_one_result_on_one_node_across_shards_and_in_a_graph(rule, saved, start, configs, tmp_path):
    combination = {"rule": rule, "predictions": "Values"} | ({"trim": 0.25} if rule == "TrimmedMean" else {})
    shard = configs.shard(inputs=saved["inputs"], outputs=saved["outputs"])
    shard["shard"]["passesNonFinite"] = True
    head = configs.head(shard["listen"]["port"], combination=combination, **saved)
    cells = [{"device": "cpu", "member": name, "batchSize": 8} for name in NAMES]
    one_node, fused = (configs.head(1, combination=combination, remotes=[], cells=cells, **saved) for _ in range(2))
    fused["folds"] = [NAMES]
    start(replace_members(shard, tmp_path, "FP32"))
    runtimes = {
        "one node": start(replace_members(one_node, tmp_path, "FP32")),
        "shards": start(replace_members(head, tmp_path, "FP32")),
        "fused FP16 graphs": start(replace_members(fused, tmp_path, "FP16")),
    }

    instances = [dict(zip("abcd", record, strict=True)) for record in RECORDS]
    for layout, runtime in runtimes.items():
        url = f"http://127.0.0.1:{runtime.ready().port}/v1/models/ensemble:predict"
        response = requests.post(url, json={"instances": instances}, timeout=60)
        assert response.json().get("predictions") == EXPECTED[rule], (layout, response.text)
