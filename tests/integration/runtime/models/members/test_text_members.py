"""Models with text inputs or outputs: scikit-learn vectorizers and encoders, and torch after a preprocessing graph."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
import torch
from onnx import TensorProto, helper
from skl2onnx import to_onnx
from skl2onnx.common.data_types import StringTensorType
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder

from ensemble_runtime.config import Datatype, Device, Member, ModelFormat, ModelSource, TensorSpec
from ensemble_runtime.config.model_description import DescriptionRequest
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import Model
from ensemble_runtime.models.backends.checks import warm_up
from ensemble_runtime.models.backends.torch.graph import suppress_warnings
from ensemble_runtime.models.engines.batch_adapter import SyntheticBatches
from ensemble_runtime.models.members.loader import load_member
from ensemblectl.importing.describe.models import describe

Loaded = Callable[..., Model]
FILMS = ["a great film", "lovely and great", "an awful film", "awful and sad"]
LIKED = ["yes", "yes", "no", "no"]


def text(name: str, *shape: int, **fields: Any) -> TensorSpec:
    return TensorSpec(name=name, datatype=Datatype.BYTES, shape=shape, **fields)


OUTPUTS = (
    TensorSpec(name="output_probability", datatype=Datatype.FP32, shape=(2,)),
    text("output_label", max_bytes=8),
)


def saved(path: Path, pipeline: Any, columns: int) -> Path:
    given = [("x", StringTensorType([None, columns]))]
    path.write_bytes(to_onnx(pipeline, initial_types=given, target_opset=17).SerializeToString())
    return path


def test_vectorizer_accepts_text(loaded: Loaded, tmp_path: Path) -> None:
    pipeline = make_pipeline(TfidfVectorizer(), LogisticRegression()).fit(FILMS, LIKED)
    inputs = (text("x", 1),)
    model = loaded(saved(tmp_path / "films.onnx", pipeline, 1), inputs, OUTPUTS, ModelFormat.ONNX)
    warm_up("films", model, inputs, OUTPUTS, 8)
    rows = np.array([[film.upper().encode()] for film in FILMS], inputs[0].numpy)
    probabilities, labels = model.predict([rows])
    np.testing.assert_allclose(probabilities, pipeline.predict_proba(FILMS), atol=1e-5)
    assert labels.tolist() == [label.encode() for label in pipeline.predict(FILMS)]
    assert SyntheticBatches("films", model, inputs, OUTPUTS, 4).batch(4)() is None  # as profiles are measured


def test_case_folding_uses_portable_locale(loaded: Loaded, tmp_path: Path) -> None:
    ends = [helper.make_tensor_value_info(name, TensorProto.STRING, ["rows"]) for name in "xy"]
    node = helper.make_node("StringNormalizer", ["x"], ["y"], case_change_action="UPPER")
    graph = helper.make_graph([node], "upper", ends[:1], ends[1:])
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), tmp_path / "u.onnx")
    model = loaded(tmp_path / "u.onnx", [text("x")], [text("y", max_bytes=9)], ModelFormat.ONNX)
    assert model.predict([np.array(["größe".encode()], "S4096")])[0].tolist() == ["GRÖßE".encode()]


def test_category_encoder_accepts_only_known_categories(loaded: Loaded, tmp_path: Path) -> None:
    rows = np.array([["red", "S"], ["blue", "M"], ["red", "L"], ["green", "S"]], object)
    pipeline = make_pipeline(OneHotEncoder(), LogisticRegression()).fit(rows, LIKED)
    path = saved(tmp_path / "shirts.onnx", pipeline, 2)
    (found,) = describe(DescriptionRequest(files=(str(path),)), tmp_path / "cache")
    assert found.refused is None
    assert found.signature.inputs[0].examples == ("blue", "L")
    assert [output.datatype for output in found.sample.outputs] == [Datatype.BYTES, Datatype.FP32]
    known = (text("x", 2, examples=("blue", "L")),)
    warm_up("shirts", loaded(path, known, OUTPUTS, ModelFormat.ONNX), known, OUTPUTS, 4)
    others = (text("x", 2),)
    with pytest.raises(ModelInvalidError, match=r"Unknown Category.*list valid texts in their `examples`"):
        warm_up("shirts", loaded(path, others, OUTPUTS, ModelFormat.ONNX), others, OUTPUTS, 4)


def encoder(path: Path, values: list[str] | list[float]) -> Path:
    """Write a graph that maps each of two words to a string or a number."""
    texts = isinstance(values[0], str)
    said = {"values_strings": values} if texts else {"values_floats": values}
    kind = TensorProto.STRING if texts else TensorProto.FLOAT
    node = helper.make_node("LabelEncoder", ["word"], ["y"], domain="ai.onnx.ml", keys_strings=["a", "b"], **said)
    ends = [
        helper.make_tensor_value_info(name, elements, ["rows", 2])
        for name, elements in (("word", TensorProto.STRING), ("y", kind))
    ]
    graph = helper.make_graph([node], "encoder", ends[:1], ends[1:])
    opsets = [helper.make_opsetid("", 17), helper.make_opsetid("ai.onnx.ml", 2)]
    onnx.save(helper.make_model(graph, opset_imports=opsets, ir_version=9), path)
    return path


def test_text_output_beyond_max_bytes_is_rejected(loaded: Loaded, tmp_path: Path) -> None:
    path, word = encoder(tmp_path / "words.onnx", ["short", "much too long"]), text("word", 2)
    model = loaded(path, [word], [text("y", 2, max_bytes=10)], ModelFormat.ONNX)
    assert model.predict([np.array([["a", "a"]], word.numpy)])[0].tolist() == [[b"short", b"short"]]
    with pytest.raises(ModelInvalidError, match="'y': a text of 13 bytes, expected at most 10; raise its `maxBytes`"):
        model.predict([np.array([["a", "b"]], word.numpy)])


@pytest.mark.parametrize(
    ("given", "answered", "told"),
    [
        (TensorSpec(name="word", datatype="FP32", shape=(2,)), text("y", 2), "'word' takes text; .* is FP32"),
        (
            text("word", 2),
            TensorSpec(name="y", datatype="FP32", shape=(2,)),
            "'y': the model returns text, the manifest",
        ),
    ],
)
def test_text_and_numeric_datatypes_do_not_mix(
    loaded: Loaded, tmp_path: Path, given: TensorSpec, answered: TensorSpec, told: str
) -> None:
    path = encoder(tmp_path / "w.onnx", ["a", "b"])
    with pytest.raises(ModelInvalidError, match=told):
        warm_up("m", loaded(path, [given], [answered], ModelFormat.ONNX), [given], [answered], 2)


def test_torch_model_needs_graph_for_text_input(loaded: Loaded, core: Device, tmp_path: Path) -> None:
    path, word = tmp_path / "sum.pt", text("word", 2, examples=("a", "b"))
    answer = TensorSpec(name="y", datatype=Datatype.FP32, shape=(2,))
    with suppress_warnings():
        torch.jit.trace(torch.nn.Tanh(), torch.ones(3, 2)).save(path)
    with pytest.raises(ModelInvalidError, match=r"'word' is text.* `prepare`"):
        loaded(path, [word], [answer], ModelFormat.TORCH_SCRIPT)
    graph = encoder(tmp_path / "numbers.onnx", [0.5, 2.0])
    sources = [
        ModelSource(uri=file.as_uri(), format=kind, sha256=hashlib.sha256(file.read_bytes()).hexdigest())
        for file, kind in ((path, ModelFormat.TORCH_SCRIPT), (graph, ModelFormat.ONNX))
    ]
    member = Member(name="m", model=sources[0], prepare=sources[1])
    model = load_member(member, path, (word,), (answer,), core, prepare=graph)
    found = model.predict([np.array([["a", "b"], ["b", "b"]], word.numpy)])[0]
    np.testing.assert_allclose(found, np.tanh([[0.5, 2], [2, 2]]), rtol=1e-6)
