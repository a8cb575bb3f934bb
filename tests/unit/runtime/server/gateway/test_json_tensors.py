"""JSON tensor data is converted exactly, or rejected with a clear error."""

from __future__ import annotations

from typing import Any

import numpy as np
import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as npst

from ensemble_runtime.config import Datatype
from ensemble_runtime.server.gateway.protocol.json_tensors import decode_tensor
from ensemble_runtime.util.wire_elements import encode_elements, from_bf16


def arrays(datatype: Datatype) -> st.SearchStrategy[np.ndarray[Any, Any]]:
    dtype = np.dtype(datatype.numpy)
    if datatype is Datatype.BYTES:
        dtype = np.dtype("S64")
        elements: st.SearchStrategy[Any] = st.text(
            st.characters(codec="utf-8", exclude_characters="\0"), max_size=16
        ).map(str.encode)
    elif datatype is Datatype.BF16:
        elements = st.integers(0, 0xFF7F).filter(lambda half: half & 0x7F80 != 0x7F80)
        elements = elements.map(lambda half: from_bf16(half.to_bytes(2, "little"))[0])
    else:
        elements = npst.from_dtype(dtype, allow_nan=False, allow_infinity=False)
    return npst.arrays(dtype, npst.array_shapes(min_dims=1, max_dims=4, max_side=4), elements=elements)


@given(data=st.data(), datatype=st.sampled_from(list(Datatype)), flat=st.booleans())
def test_all_datatypes_round_trip_through_json(data: st.DataObject, datatype: Datatype, flat: bool) -> None:
    array = data.draw(arrays(datatype))
    sent = array.ravel() if flat else array
    if datatype is Datatype.BYTES:
        received = orjson.loads(orjson.dumps(np.char.decode(sent, "utf-8").tolist()))
        assert decode_tensor(received, datatype, array.size, 64).tobytes() == encode_elements(array)
        return
    received = orjson.loads(orjson.dumps(sent.tolist()))
    result = decode_tensor(received, datatype, array.size)
    assert result.dtype == array.dtype
    np.testing.assert_array_equal(result, array.ravel())


@pytest.mark.parametrize("datatype", [d for d in Datatype if d.value.startswith(("INT", "UINT"))])
def test_integers_are_range_checked(datatype: Datatype) -> None:
    bounds = np.iinfo(datatype.numpy)
    assert decode_tensor([int(bounds.min), int(bounds.max)], datatype, 2).tolist() == [bounds.min, bounds.max]
    for wrong in (int(bounds.min) - 1, int(bounds.max) + 1):
        with pytest.raises(ValueError, match=f"expected {datatype} values"):
            decode_tensor([wrong], datatype, 1)


@pytest.mark.parametrize(
    ("values", "datatype", "expected"),
    [
        ([1.5], "INT32", "expected integers for INT32, found a float"),
        ([True], "INT32", "expected integers for INT32, found a boolean"),
        ([1, True], "FP32", "expected numbers for FP32, found a boolean"),
        (["1"], "FP32", "expected numbers for FP32, found a string"),
        ([None], "INT32", "expected integers for INT32, found null"),
        ([{}], "FP32", "expected numbers for FP32, found an object"),
        ([1], "BYTES", "expected strings for BYTES, found a int"),
        (["a\0"], "BYTES", "expected text, got a NUL character"),
        (["ab" * 4096], "BYTES", "expected at most 4096 bytes per string, got 8192; raise `maxBytes`"),
        ([1], "BOOL", "expected true or false for BOOL, found a int"),
        ([1e39], "FP32", "expected FP32 values, at most 3.40282e+38 in magnitude"),
        ([70000], "FP16", "expected FP16 values, at most 65504 in magnitude"),
        ("abc", "FP32", "expected an array of elements"),
        (1.0, "FP32", "expected an array of elements"),
        ({"0": 1.0}, "FP32", "Array.from"),
        ([[1], 2], "FP32", "expected nested arrays of equal length"),
        ([1, [2]], "FP32", "expected numbers for FP32, found an array"),
        ([[1, 2], [3]], "FP32", "expected nested arrays of equal length"),
        ([1, 2], "FP32", "expected 1 elements for the shape, got 2"),
        ([], "FP32", "expected 1 elements for the shape, got 0"),
    ],
)
def test_implicit_casts_are_rejected(values: object, datatype: str, expected: str) -> None:
    count = len(values) if isinstance(values, list) and values != [1, 2] and values else 1
    with pytest.raises(ValueError, match=expected.replace("+", r"\+")):
        decode_tensor(values, Datatype(datatype), count)


def test_null_becomes_nan() -> None:
    found = decode_tensor([[1, None], [None, 2.5]], Datatype.FP32, 4)
    assert np.array_equal(found, np.array([1, np.nan, np.nan, 2.5], np.float32), equal_nan=True)
