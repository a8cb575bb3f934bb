"""BYTES and BF16 elements round-trip, and malformed input is rejected."""

from __future__ import annotations

import contextlib
import re
from typing import Any

import ml_dtypes
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.util import wire_elements
from ensemble_runtime.util.wire_elements import (
    decode_texts,
    decode_texts_into,
    encode_elements,
    encode_texts,
    from_bf16,
    round_to_bf16,
    to_bf16,
    validate_texts,
)


@pytest.fixture(autouse=True, scope="module")
def small_chunks() -> Any:
    """Use tiny chunks, so that a few texts span several."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(wire_elements, "_CHUNK_TEXTS", 3)
        yield


TEXTS = st.lists(st.text(st.characters(codec="utf-8", exclude_characters="\0"), max_size=12).map(str.encode))


@given(TEXTS)
def test_texts_round_trip(texts: list[bytes]) -> None:
    assert decode_texts(encode_texts(texts), len(texts)) == texts
    assert validate_texts(texts, 48) == texts
    assert encode_elements(np.array(texts, "S48")) == encode_texts(texts)


@given(st.binary(max_size=40), st.integers(0, 5))
def test_arbitrary_bytes_are_decoded_or_rejected(raw: bytes, count: int) -> None:
    with contextlib.suppress(ValueError):
        found = decode_texts(raw, count)
        assert len(found) == count and encode_texts(found) == raw
        assert np.array(validate_texts(found, 40), "S40").tolist() == found


@given(TEXTS | st.lists(st.binary(max_size=12)), st.integers(-1, 1), st.integers(1, 12))
def test_decode_into_matches_decode_and_validate(texts: list[bytes], off: int, width: int) -> None:
    into = np.full(max(0, len(texts) + off), b"before", f"S{width}")
    try:
        expected = validate_texts(decode_texts(encode_texts(texts), len(into)), width)
    except ValueError as error:
        # with two errors, either may be reported
        one_fault = off == 0 or all(text.isalpha() and len(text) <= width for text in texts)
        with pytest.raises(ValueError, match=re.escape(str(error)) if len(texts) <= 3 and one_fault else None):
            decode_texts_into(encode_texts(texts), into)
    else:
        decode_texts_into(encode_texts(texts), into)
        assert into.tolist() == expected


@given(st.lists(st.integers(0, 2**32 - 1), min_size=1))
def test_bf16_rounding_matches_ml_dtypes(bits: list[int]) -> None:
    numbers = np.array(bits, "<u4").view("<f4")
    with np.errstate(all="ignore"):
        expected = numbers.astype(ml_dtypes.bfloat16).astype(np.float32)
    np.testing.assert_array_equal(round_to_bf16(numbers), expected)
    np.testing.assert_array_equal(from_bf16(to_bf16(expected).tobytes()), expected)
