"""Tensor data in JSON: lists, flat or nested, to typed arrays; strictly, for numpy alone would guess.

A number that is missing is null, since JSON has no NaN; in fractions it becomes NaN.
"""

from __future__ import annotations

from itertools import chain
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import Datatype
from ensemble_runtime.config.member import TEXT_BYTES
from ensemble_runtime.gateway.long_json import DeferredArray
from ensemble_runtime.util.wire_elements import encode_texts, round_to_bf16, validate_texts


def decode_tensor(data: object, datatype: Datatype, count: int, most_bytes: int = TEXT_BYTES) -> NDArray[Any]:
    """Convert the `data` of one tensor.

    Args:
        data: What stood in the JSON.
        datatype: The element type that it must have.
        count: How many elements the tensor's shape holds.
        most_bytes: Of a text.

    Returns:
        A contiguous array of `count` elements, row-major; of text the bytes of a binary tensor.

    Raises:
        ValueError: the message says what was expected.
    """
    if isinstance(data, DeferredArray):
        return data.convert(datatype.numpy, count, lambda values: _convert_values(values, datatype, most_bytes))
    values = _flatten(data)
    if len(values) != count:
        raise ValueError(f"expected {count} elements, as the shape says, got {len(values)}")
    return _convert_values(values, datatype, most_bytes)


def _convert_values(values: list[Any], datatype: Datatype, most_bytes: int) -> NDArray[Any]:
    _check_types(values, datatype)
    if datatype.fractions:
        return _convert_floats(values, datatype)
    if datatype is Datatype.BYTES:
        return np.frombuffer(encode_texts(validate_texts([value.encode() for value in values], most_bytes)), np.uint8)
    if datatype is not Datatype.BOOL:
        bounds = np.iinfo(datatype.numpy)
        if min(values) < bounds.min or max(values) > bounds.max:
            raise ValueError(f"expected {datatype} values, from {bounds.min} to {bounds.max}")
    return np.fromiter(values, datatype.numpy, len(values))


def _flatten(data: object) -> list[Any]:
    if isinstance(data, dict):  # mostly of JavaScript, whose typed arrays become objects
        raise ValueError("expected an array of elements, got an object; Array.from makes one of a typed array")
    if not isinstance(data, list):
        raise ValueError("expected an array of elements, flat or nested")
    while data and type(data[0]) is list:
        if set(map(type, data)) != {list} or len(set(map(len, data))) != 1:
            raise ValueError("expected nested arrays of equal length")
        data = list(chain.from_iterable(data))
    return data


def _check_types(values: list[Any], datatype: Datatype) -> None:
    allowed: set[type]
    if datatype is Datatype.BOOL:
        allowed, words = {bool}, "true or false"
    elif datatype.fractions:
        allowed, words = {int, float, type(None)}, "numbers"
    elif datatype is Datatype.BYTES:
        allowed, words = {str}, "strings"
    else:
        allowed, words = {int}, "integers"
    found = set(map(type, values))
    if wrong := found - allowed:
        names = {"NoneType": "null", "str": "a string", "dict": "an object", "bool": "a boolean", "list": "an array"}
        listed = ", ".join(sorted(names.get(kind.__name__, f"a {kind.__name__}") for kind in wrong))
        raise ValueError(f"expected {words} for {datatype}, found {listed}")


def _convert_floats(values: list[Any], datatype: Datatype) -> NDArray[Any]:
    with np.errstate(over="raise"):
        try:
            # An array of Python's numbers makes NaN of None, as clients write a number that is missing.
            numbers = np.array(values, np.float64).astype(datatype.numpy)
            return numbers if datatype is not Datatype.BF16 else round_to_bf16(numbers)
        except (FloatingPointError, OverflowError):
            limit = np.finfo(datatype.numpy).max
            raise ValueError(f"expected {datatype} values, at most {limit:g} in magnitude") from None
