"""Text and BF16 cross between nodes as they do within one."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import ml_dtypes
import numpy as np
import onnx
import pytest
import tritonclient.http as triton
from onnx import TensorProto, helper

WORDS = ("cat", "größe", "漢字", "dog")
SAID = {"m0": "a b b a", "m1": "a b c b", "m2": "b c c b", "m3": "b c a a"}
"""Each member's label for each word; m1 has twice the weight, m2 half, m3 none."""


def labeller(path: Path, labels: list[str]) -> str:
    """Outputs a label for each word, and the distance of a BF16 number from 1."""
    encoder = helper.make_node(
        "LabelEncoder", ["x"], ["label"], domain="ai.onnx.ml", keys_strings=WORDS, values_strings=labels,
        default_string="unknown",
    )  # fmt: skip
    nodes = [
        encoder,
        helper.make_node("Cast", ["n"], ["wide"], to=TensorProto.FLOAT),
        helper.make_node("Exp", ["wide"], ["score"]),
    ]
    graph = helper.make_graph(
        nodes,
        "labeller",
        [
            helper.make_tensor_value_info("x", TensorProto.STRING, ["rows", "length"]),
            helper.make_tensor_value_info("n", TensorProto.BFLOAT16, ["rows", 2]),
        ],
        [
            helper.make_tensor_value_info("label", TensorProto.STRING, ["rows", "length"]),
            helper.make_tensor_value_info("score", TensorProto.FLOAT, ["rows", 2]),
        ],
    )
    opsets = [helper.make_opsetid("", 17), helper.make_opsetid("ai.onnx.ml", 3)]
    onnx.save(helper.make_model(graph, opset_imports=opsets, ir_version=9), str(path))
    return path.as_uri()


@pytest.mark.parametrize("length", [1, -1])
def test_remote_members_vote_on_text(start: Any, configs: Any, tmp_path: Path, length: int) -> None:
    changes = {
        "inputs": [
            {"name": "x", "datatype": "BYTES", "shape": [length], "maxLength": 8, "maxBytes": 32},
            {"name": "n", "datatype": "BF16", "shape": [2]},
        ],
        "outputs": [
            {"name": "label", "datatype": "BYTES", "shape": [length], "maxLength": 8},
            {"name": "score", "datatype": "BF16", "shape": [2]},
        ],
        "combination": {"rule": "Mean", "predictions": "Values"},
    }
    shard_config = configs.shard(**changes)
    head_config = configs.head(shard_config["listen"]["port"], **changes)
    for config in (shard_config, head_config):
        for member in config["members"]:
            member["model"]["uri"] = labeller(tmp_path / f"{member['name']}.onnx", SAID[member["name"]].split())
    start(shard_config).ready()
    head = start(head_config).ready()
    texts = np.array([[word] for word in (*WORDS, "else")] if length == 1 else [[*WORDS, "else"]], object)
    numbers = np.full((len(texts), 2), 0.5, ml_dtypes.bfloat16)
    x, n = triton.InferInput("x", texts.shape, "BYTES"), triton.InferInput("n", numbers.shape, "BF16")
    x.set_data_from_numpy(texts)
    n.set_data_from_numpy(numbers)
    with triton.InferenceServerClient(f"127.0.0.1:{head.port}") as client:
        answer = client.infer("ensemble", [x, n], parameters={"return_members": True})
    said = {name: [one.decode() for one in answer.as_numpy(name).ravel()] for name in ("label", "label@m1", "label@m2")}
    assert said == {
        "label": ["a", "b", "c", "b", "unknown"],
        "label@m1": ["a", "b", "c", "b", "unknown"],
        "label@m2": ["b", "c", "c", "b", "unknown"],
    }
    assert (answer.as_numpy("score") == np.float32(1.6484375)).all()  # the nearest to the root of e
