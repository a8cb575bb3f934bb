"""Outputs of members with reordered or missing classes are mapped to the ensemble's class order."""

from __future__ import annotations

import re

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.config import Datatype, Member, ModelFormat, ModelSource, Predictions, TensorSpec
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.members.postprocess import add_postprocessing, softmax

LABEL = TensorSpec(name="label", datatype=Datatype.INT64, shape=())


class Putting:
    """A model that returns its inputs."""

    def predict(self, inputs):
        return list(inputs)


def served(classes, own, predictions=Predictions.PROBABILITIES, datatype=Datatype.FP32):
    scores = TensorSpec(name="p", datatype=datatype, shape=(len(classes),), classes=tuple(classes))
    source = ModelSource(uri="file:///m.onnx", format=ModelFormat.ONNX)
    member = Member(name="m", model=source, classes=tuple(own))
    return add_postprocessing(predictions, member, Putting(), (), (scores, LABEL))


@given(st.permutations("abcdef"), st.permutations("abcdef"), st.integers(1, 6), st.sampled_from(["FP16", "FP32"]))
def test_classes_keep_scores_and_missing_class_gets_zero(classes, own, count, datatype):
    own, datatype = own[:count], Datatype(datatype)
    values = np.random.default_rng(count).normal(0, 3, (4, count)).astype(datatype.numpy)
    labels = np.arange(4)
    prediction, same = served(classes, own, datatype=datatype).predict([values, labels])
    assert prediction.dtype == values.dtype and same is labels
    for place, name in enumerate(classes):
        np.testing.assert_array_equal(prediction[:, place], values[:, own.index(name)] if name in own else 0)
    logits = served(classes, own, Predictions.LOGITS, datatype).predict([values, labels])[0]
    assert np.isfinite(logits).all()
    expected = served(classes, own, datatype=datatype).predict([softmax(values), labels])[0]
    np.testing.assert_allclose(softmax(logits), expected, atol=2e-3 if datatype is Datatype.FP16 else 1e-6)
    assert not softmax(logits)[:, [name not in own for name in classes]].any()


def test_same_class_order_adds_no_wrapper():
    assert isinstance(served("abc", "abc"), Putting)
    assert isinstance(served("abc", ""), Putting)


def test_wrong_class_count_is_rejected():
    words = "output 'p' has shape [1, 3] (batch first), but the member's `classes` names 2"
    with pytest.raises(ModelInvalidError, match=re.escape(words)):
        served("abc", "ca").predict([np.ones((1, 3), np.float32), np.zeros(1)])
