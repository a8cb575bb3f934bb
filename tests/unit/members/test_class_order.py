"""Members whose classes stand in another order, or that lack some, answer in the ensemble's order."""

from __future__ import annotations

import re

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.config import Datatype, Member, ModelFormat, ModelSource, Predictions, TensorSpec
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.members.postprocess import reorder_classes, softmax

LABEL = TensorSpec(name="label", datatype=Datatype.INT64, shape=())


class Putting:
    """A model that puts out what it is given."""

    def predict(self, inputs):
        return list(inputs)


def served(classes, own, predictions=Predictions.PROBABILITIES, datatype=Datatype.FP32):
    scores = TensorSpec(name="p", datatype=datatype, shape=(len(classes),), classes=tuple(classes))
    source = ModelSource(uri="file:///m.onnx", format=ModelFormat.ONNX)
    member = Member(name="m", model=source, classes=tuple(own))
    return reorder_classes((scores, LABEL), member, Putting(), predictions)


@given(st.permutations("abcdef"), st.permutations("abcdef"), st.integers(1, 6), st.sampled_from(["FP16", "FP32"]))
def test_each_class_keeps_its_number_and_a_missing_one_has_none(classes, own, count, datatype):
    own, datatype = own[:count], Datatype(datatype)
    values = np.random.default_rng(count).normal(0, 3, (4, count)).astype(datatype.numpy)
    labels = np.arange(4)
    answer, same = served(classes, own, datatype=datatype).predict([values, labels])
    assert answer.dtype == values.dtype and same is labels
    for place, name in enumerate(classes):
        np.testing.assert_array_equal(answer[:, place], values[:, own.index(name)] if name in own else 0)
    logits = served(classes, own, Predictions.LOGITS, datatype).predict([values, labels])[0]
    assert np.isfinite(logits).all()
    expected = served(classes, own, datatype=datatype).predict([softmax(values), labels])[0]
    np.testing.assert_allclose(softmax(logits), expected, atol=2e-3 if datatype is Datatype.FP16 else 1e-6)
    assert not softmax(logits)[:, [name not in own for name in classes]].any()


def test_classes_in_the_same_order_cost_nothing():
    assert isinstance(served("abc", "abc"), Putting)
    assert isinstance(served("abc", ""), Putting)


def test_another_number_of_classes_than_the_member_names_is_told():
    words = "output 'p' has shape [1, 3] (batch first), but the member's `classes` names 2"
    with pytest.raises(ModelInvalidError, match=re.escape(words)):
        served("abc", "ca").predict([np.ones((1, 3), np.float32), np.zeros(1)])
