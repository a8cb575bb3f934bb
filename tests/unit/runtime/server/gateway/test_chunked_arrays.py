"""Chunked JSON serialization matches serialization in one step."""

from __future__ import annotations

from typing import Any

import numpy as np
import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.server.gateway import response
from ensemble_runtime.server.gateway.response import ChunkedArrayWriter, join_buffers


@pytest.fixture(autouse=True, scope="module")
def small_chunks() -> Any:
    """Shrink the chunk size, so that small arrays span several chunks."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(response, "CHUNK_ELEMENTS", 3)
        yield


@given(st.lists(st.lists(st.integers(-9, 9) | st.just(np.nan), max_size=12), max_size=4))
def test_chunked_arrays_match_plain_json(arrays: list[list[float]]) -> None:
    long = ChunkedArrayWriter()
    document = [{"name": f"y{i}", "data": long.data(np.array(a, "<f4"), np.array)} for i, a in enumerate(arrays)]
    parts = long.parts(orjson.dumps(document, option=orjson.OPT_SERIALIZE_NUMPY))
    plain = [[None if np.isnan(value) else value for value in array] for array in arrays]
    expected = [{"name": f"y{i}", "data": array} for i, array in enumerate(plain)]
    assert orjson.loads(join_buffers(parts)) == orjson.loads(b"".join(parts)) == expected
    assert long.has_null == any(len(array) > 3 and None in array for array in plain)
