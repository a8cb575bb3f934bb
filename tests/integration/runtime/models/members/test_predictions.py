"""Members that return logits and probabilities can be mixed, and mislabeled outputs cause a warning."""

from __future__ import annotations

import re

import numpy as np
import onnx
import pytest
from onnx import TensorProto, helper

from ensemble_runtime.config import Device, Member, ModelFormat, ModelSource, Predictions
from ensemble_runtime.models.members.loader import load_member
from ensemble_runtime.models.members.postprocess import softmax

P, L, V = Predictions.PROBABILITIES, Predictions.LOGITS, Predictions.VALUES


@pytest.fixture
def served(tmp_path, core: Device, spec):
    """Return a function that loads a member, with or without softmax, for a kind of predictions."""

    def make(combined, own=None, *, distribution=False, shape=(3,), axis=-1):
        node = (
            helper.make_node("Softmax", ["x"], ["p"], axis=axis)
            if distribution
            else helper.make_node("Identity", ["x"], ["p"])
        )
        x, p = (helper.make_tensor_value_info(name, TensorProto.FLOAT, ["n", *shape]) for name in "xp")
        graph = helper.make_graph([node], "fold", [x], [p])
        path = tmp_path / "fold.onnx"
        onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8), path)
        member = Member(name="fold", model=ModelSource(uri=path.as_uri(), format=ModelFormat.ONNX), predictions=own)
        return load_member(member, path, (spec("x", *shape),), (spec("p", *shape),), core, combined)

    return make


X = np.random.default_rng(0).normal(0, 4, (5, 3)).astype(np.float32)


def test_logits_are_converted_to_probabilities(served, caplog):
    np.testing.assert_allclose(served(P, L).predict([X])[0], softmax(X), rtol=1e-5)
    assert not caplog.text


def test_probabilities_are_converted_to_equivalent_logits(served, caplog):
    prediction = served(L, P, distribution=True).predict([X])[0]
    np.testing.assert_allclose(softmax(prediction), softmax(X), rtol=1e-4)
    assert not caplog.text


@pytest.mark.parametrize(
    ("combined", "own", "distribution", "said"),
    [
        (P, None, False, "member 'fold': 'p' is not a probability distribution .*`predictions: Logits`"),
        (L, None, True, "member 'fold': 'p' is already a probability distribution.*`predictions: Probabilities`"),
        (P, None, True, ""),
        (L, None, False, ""),
        (V, None, False, ""),
    ],
)
def test_mislabeled_predictions_log_warning(served, caplog, combined, own, distribution, said):
    served(combined, own, distribution=distribution)
    messages = "\n".join(record.getMessage() for record in caplog.records)
    assert re.search(said, messages) if said else not messages


def test_mask_logits_warning_suggests_segmentation_kind(served, caplog):
    for combined, said in ((L, "a softmax along the last axis"), (P, "'p' is not a probability distribution")):
        caplog.clear()
        served(combined, shape=(3, 4, 4))
        assert said in caplog.text and "kind: Segmentation" in caplog.text


def test_mask_classes_may_be_on_any_axis(served, caplog):
    served(P, distribution=True, shape=(3, 4, 4), axis=1)
    assert not caplog.text
