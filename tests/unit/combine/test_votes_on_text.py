"""Texts are voted on: by weight, whatever else the ensemble combines, and alphabetically on a tie."""

from __future__ import annotations

from collections import defaultdict

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import ValidationError

from ensemble_runtime.combine.disagreement import text_disagreement
from ensemble_runtime.combine.rules.registry import make_accumulator
from ensemble_runtime.config import Combination, Datatype, Predictions, Rule, TensorSpec

LABEL = TensorSpec(name="label", datatype=Datatype.BYTES, shape=())
SCORES = TensorSpec(name="scores", datatype=Datatype.FP32, shape=(3,))
SAID = st.lists(st.tuples(st.sampled_from([b"", b"a", b"ab", "ä".encode()]), st.sampled_from([1, 2, 4])), min_size=1)


@given(SAID, st.data())
def test_the_text_with_the_most_weight_wins(said: list[tuple[bytes, int]], data: st.DataObject) -> None:
    arrived = np.array(data.draw(st.lists(st.booleans(), min_size=len(said), max_size=len(said)).filter(any)))
    votes: dict[bytes, int] = defaultdict(int)
    for (text, weight), there in zip(said, arrived, strict=True):
        votes[text] += weight * bool(there)
    expected = min((text for text, weight in votes.items() if weight), key=lambda text: (-votes[text], text))
    combination = Combination(rule=Rule.MEDIAN).of(LABEL, [SCORES, LABEL])
    accumulator = make_accumulator(combination, [weight for _, weight in said], "S4")
    answer = np.array([b"old"], "S4")
    accumulator.finalise(answer, slice(0, 1), arrived, np.array([[text] for text, _ in said], "S4"))
    assert answer[0] == expected


def test_members_that_say_different_things_disagree() -> None:
    said = np.array([[b"a", b"a"], [b"a", b"b"], [b"a", b"c"], [b"a", b"b"]])
    variance, entropy, information, margin = text_disagreement(said, [1, 1, 1, 1]).T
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
def test_rules_that_need_numbers_are_refused_in_words(
    combination: Combination, outputs: list[TensorSpec], fields: list[str]
) -> None:
    faults = list(combination.contradictions(outputs))
    assert [".".join(map(str, path)) for path, _ in faults] == fields
    assert all("needs numbers, and 'label' is text, which is voted on" in message for _, message in faults)


@pytest.mark.parametrize(
    ("fields", "told"),
    [
        ({"datatype": "FP32", "maxBytes": 3}, "`maxBytes` is for text"),
        ({"datatype": "FP32", "examples": ["a"]}, "`examples` are for text"),
        ({"datatype": "BYTES", "maxBytes": 3, "examples": ["größe"]}, "one is longer than `maxBytes`, 3"),
    ],
)
def test_what_is_for_text_stands_at_text(fields: dict[str, object], told: str) -> None:
    with pytest.raises(ValidationError, match=told):
        TensorSpec.model_validate({"name": "x", "shape": [], **fields})
