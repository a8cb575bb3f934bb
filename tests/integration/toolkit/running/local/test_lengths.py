"""Probing the models' length limits and applying them to the manifest."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import onnx
import pytest
from onnx import TensorProto, helper, numpy_helper

from ensemble_operator.api.manifest import load_manifest
from ensemble_runtime.data.storage.cache import fetch
from ensemble_runtime.errors import ModelInvalidError
from ensemblectl.running.local.devices import discover_local_devices
from ensemblectl.running.local.models import apply_length_limits

POSITIONS = 48


@pytest.fixture
def text(tmp_path: Path) -> Path:
    """A text model with a fixed number of position embeddings, like BERT's 512."""
    random = np.random.default_rng(0)
    tables = {"words": (9, 8), "positions": (POSITIONS, 8), "head": (8, 3)}
    weights = [numpy_helper.from_array(random.normal(size=s).astype("f4"), name) for name, s in tables.items()]
    weights += [numpy_helper.from_array(np.array([value]), name) for name, value in (("zero", 0), ("one", 1))]
    nodes = [
        helper.make_node("Gather", ["words", "ids"], ["w"]),
        helper.make_node("Shape", ["ids"], ["length"], start=1, end=2),
        helper.make_node("Slice", ["positions", "zero", "length", "zero"], ["p"]),
        helper.make_node("Add", ["w", "p"], ["x"]),
        helper.make_node("ReduceMean", ["x", "one"], ["m"], keepdims=0),
        helper.make_node("MatMul", ["m", "head"], ["y"]),
    ]
    ids = helper.make_tensor_value_info("ids", TensorProto.INT64, ["n", "length"])
    y = helper.make_tensor_value_info("y", TensorProto.FLOAT, ["n", 3])
    graph = helper.make_graph(nodes, "text", [ids], [y], weights)
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 18)], ir_version=8), tmp_path / "m.onnx")
    return tmp_path


def limited_spec(folder: Path, extra_fields: str = ""):
    manifest = f"""
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata: {{name: text}}
spec:
  inputs: [{{name: ids, datatype: INT64, shape: [-1]{extra_fields}}}]
  outputs: [{{name: y, datatype: FP32, shape: [3]}}]
  members: [{{name: bert, model: {{uri: "file://./m.onnx", format: ONNX}}}}]
  combination: {{predictions: Logits}}
"""
    spec = load_manifest(manifest, folder=str(folder)).ensemble.spec
    digests = {m.name: fetch(m.model, folder).sha256 for m in spec.members}
    return apply_length_limits(spec, digests, discover_local_devices(1)[:1])


def test_model_limit_sets_max_length_and_rejects_a_larger_one(text, capsys, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(text / "cache"))
    assert limited_spec(text).inputs[0].max_length == POSITIONS
    assert f"member 'bert' accepts (maxLength: {POSITIONS})" in capsys.readouterr().err
    with pytest.raises(ModelInvalidError, match=rf"inputs\[0\]\.maxLength: got 64, .*; set maxLength: {POSITIONS}"):
        limited_spec(text, ", maxLength: 64")
    monkeypatch.setattr(
        "ensemblectl.running.local.models.run_runtime_command", None
    )  # the cached limit needs no subprocess
    assert limited_spec(text).inputs[0].max_length == POSITIONS


def test_audio_output_length_follows_from_input_length(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    nodes = [
        helper.make_node("Unsqueeze", ["sound", "one"], ["x"]),
        helper.make_node("Conv", ["x", "w"], ["c"], strides=[160]),
        helper.make_node("Transpose", ["c"], ["frames"], perm=[0, 2, 1]),
    ]
    weights = [("w", np.ones((3, 1, 400), "f4")), ("one", np.array([1]))]
    sound = helper.make_tensor_value_info("sound", TensorProto.FLOAT, ["n", "samples"])
    frames = helper.make_tensor_value_info("frames", TensorProto.FLOAT, ["n", "length", 3])
    graph = helper.make_graph(nodes, "ctc", [sound], [frames], [numpy_helper.from_array(v, n) for n, v in weights])
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8), tmp_path / "m.onnx")
    manifest = """
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata: {name: speech}
spec:
  inputs: [{name: sound, datatype: FP32, shape: [-1], maxLength: 32000}]
  outputs: [{name: frames, datatype: FP32, shape: [-1, 3]}]
  members: [{name: ctc, model: {uri: "file://./m.onnx", format: ONNX}}]
  combination: {predictions: Values}
"""
    spec = load_manifest(manifest, folder=str(tmp_path)).ensemble.spec
    digests = {m.name: fetch(m.model, tmp_path).sha256 for m in spec.members}
    device = discover_local_devices(1)[:1]
    assert apply_length_limits(spec, digests, device).outputs[0].max_length == (32_000 - 400) // 160 + 1
