"""Matching of a model's tensors to the manifest's."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.config import Datatype, TensorSpec
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import match_tensors

names = st.lists(st.sampled_from("abcdefgh"), min_size=1, max_size=8, unique=True)


def specs(*tensors):
    return [TensorSpec(name=name, datatype=Datatype.FP32, shape=(2,)) for name in tensors]


@given(names, st.randoms())
def test_names_match_in_any_order(found, random):
    wanted = random.sample(found, len(found))
    assert [found[place] for place in match_tensors("inputs", found, specs(*wanted), {})] == wanted


@given(names, names, st.sampled_from(["inputs", "outputs"]))
def test_shared_name_is_never_reassigned(found, wanted, what):
    try:
        places = match_tensors(what, found, specs(*wanted), {})
    except ModelInvalidError:
        return
    assert len(set(places)) == len(wanted)
    for name, place in zip(wanted, places, strict=True):
        assert found[place] == name or name not in found
    assert what == "outputs" or len(places) == len(found)


def test_position_is_used_only_without_shared_names():
    assert match_tensors("inputs", ["input.1", "input.2"], specs("image", "mask"), {}) == [0, 1]
    with pytest.raises(ModelInvalidError, match=r"the member's `inputs`, e\.g\. inputs: {mask: "):
        match_tensors("inputs", ["ids", "types", "attention"], specs("ids", "kinds", "mask"), {})


def test_last_unmatched_pair_is_matched_with_warning(caplog):
    assert match_tensors("inputs", ["ids", "token_types"], specs("ids", "mask"), {}) == [0, 1]
    assert "'token_types' is matched to the manifest's 'mask'" in caplog.text
    caplog.clear()
    assert match_tensors("inputs", ["ids", "kinds"], specs("ids", "mask"), {"mask": "kinds"}) == [0, 1]
    assert match_tensors("inputs", ["input.1"], specs("image"), {}) == [0]
    assert not caplog.text


def test_extra_outputs_of_tuple_or_dict_are_ignored():
    assert match_tensors("outputs", [None, None], specs("probabilities"), {}) == [0]
    assert match_tensors("outputs", ["features", "p"], specs("p"), {}) == [1]
    with pytest.raises(ModelInvalidError, match=r"the model's are label, scores: .* outputs: {p: scores}"):
        match_tensors("outputs", ["label", "scores"], specs("p"), {})


def test_member_overrides_by_name_or_index():
    assert match_tensors("outputs", ["label", "scores"], specs("p"), {"p": "scores"}) == [1]
    assert match_tensors("outputs", [None, None], specs("p"), {"p": "1"}) == [1]
    assert match_tensors("inputs", ["a", "b"], specs("b", "x"), {"b": "a", "x": "b"}) == [0, 1]


@pytest.mark.parametrize(
    ("chosen", "words"),
    [
        ({"p": "score"}, r"`outputs\.p`: the model has no 'score'; it has label, scores"),
        ({"q": "scores"}, "`outputs` names q; the manifest has p"),
        ({"p": "2"}, "the model has no '2'"),
    ],
)
def test_invalid_override_is_rejected(chosen, words):
    with pytest.raises(ModelInvalidError, match=words):
        match_tensors("outputs", ["label", "scores"], specs("p"), chosen)
