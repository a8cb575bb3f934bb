"""Text outputs are combined by weighted vote under any rule, with ties broken alphabetically."""

from __future__ import annotations

from collections import defaultdict

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import ValidationError

from ensemble_runtime.config import Combination, Datatype, Predictions, Rule, TensorSpec
from ensemble_runtime.models.combine.disagreement import text_disagreement
from ensemble_runtime.models.combine.rules.registry import make_accumulator

LABEL = TensorSpec(name="label", datatype=Datatype.BYTES, shape=())
SCORES = TensorSpec(name="scores", datatype=Datatype.FP32, shape=(3,))
TEXTS = st.lists(st.tuples(st.sampled_from([b"", b"a", b"ab", "ä".encode()]), st.sampled_from([1, 2, 4])), min_size=1)


@given(TEXTS, st.data())
def test_the_text_with_the_most_weight_wins(texts: list[tuple[bytes, int]], data: st.DataObject) -> None:
    arrived = np.array(data.draw(st.lists(st.booleans(), min_size=len(texts), max_size=len(texts)).filter(any)))
    votes: dict[bytes, int] = defaultdict(int)
    for (text, weight), present in zip(texts, arrived, strict=True):
        votes[text] += weight * bool(present)
    expected = min((text for text, weight in votes.items() if weight), key=lambda text: (-votes[text], text))
    combination = Combination(rule=Rule.MEDIAN).of(LABEL, [SCORES, LABEL])
    accumulator = make_accumulator(combination, [weight for _, weight in texts], "S4")
    result = np.array([b"old"], "S4")
    accumulator.finalise(result, slice(0, 1), arrived, np.array([[text] for text, _ in texts], "S4"))
    assert result[0] == expected


def test_different_texts_count_as_disagreement() -> None:
    texts = np.array([[b"a", b"a"], [b"a", b"b"], [b"a", b"c"], [b"a", b"b"]])
    variance, entropy, information, margin = text_disagreement(texts, [1, 1, 1, 1]).T
    assert np.isnan(variance).all()
    shares = np.array([0.25, 0.5, 0.25])
    np.testing.assert_allclose(entropy, [0, -(shares * np.log(shares)).sum()], atol=1e-6)
    np.testing.assert_allclose(information, entropy, atol=1e-6)
    np.testing.assert_allclose(margin, [1, 0.25])


@pytest.mark.parametrize(
    ("combination", "outputs", "fields"),
    [
        (Combination(), [LABEL], []),
        (Combination(rule=Rule.HARD_VOTE, predictions=Predictions.VALUES), [LABEL], []),
        (Combination(rule=Rule.MEDIAN), [SCORES, LABEL], []),
        (Combination(rule=Rule.MEDIAN, predictions=Predictions.VALUES), [LABEL], ["combination.rule"]),
        (Combination(), [SCORES, LABEL.model_copy(update={"rule": Rule.MEAN})], ["outputs.1.rule"]),
    ],
)
def test_numeric_rule_on_text_is_rejected(
    combination: Combination, outputs: list[TensorSpec], fields: list[str]
) -> None:
    faults = list(combination.contradictions(outputs))
    assert [".".join(map(str, path)) for path, _ in faults] == fields
    assert all("needs numbers, and 'label' is text, which is voted on" in message for _, message in faults)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"datatype": "FP32", "maxBytes": 3}, "`maxBytes` is for text"),
        ({"datatype": "FP32", "examples": ["a"]}, "`examples`: got 'a', expected a value of FP32"),
        ({"datatype": "BYTES", "maxBytes": 3, "examples": ["größe"]}, "one is longer than `maxBytes`, 3"),
    ],
)
def test_text_fields_are_validated(fields: dict[str, object], message: str) -> None:
    with pytest.raises(ValidationError, match=message):
        TensorSpec.model_validate({"name": "x", "shape": [], **fields})
