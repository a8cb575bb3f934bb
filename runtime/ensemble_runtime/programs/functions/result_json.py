"""Writes the result of a function as JSON, as it was returned. A `Path` stands for its file."""

from __future__ import annotations

from collections.abc import Mapping
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import orjson

from ensemble_runtime.data.tables.json_values import JsonValueError, dump_json, simplify_value
from ensemble_runtime.programs.functions.layout import Form
from ensemble_runtime.programs.functions.structures import find_form, to_array

_OPTIONS = orjson.OPT_PASSTHROUGH_DATETIME | orjson.OPT_PASSTHROUGH_DATACLASS
"""`simplify_value` converts these, so that every path spells them alike."""
_MIN_ELEMENT_BYTES = 2
"""A digit and a comma."""


class ResultTooLargeError(JsonValueError):
    """A result exceeds its limit."""


class ResultDumper:
    """Rejects a large array or table before its conversion, which takes many times its memory."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._remaining_bytes = max_bytes

    def dump(self, result: Any) -> bytes:
        """Return the JSON of one record's result. NaN and infinity become null.

        Raises:
            JsonValueError: It is too large, or holds an object of an unknown class.
        """
        self._remaining_bytes = self._max_bytes
        if isinstance(result, str):
            self._reserve(len(result))
        elif type(result) is not dict and find_form(result) is Form.FRAME:  # its columns are the outputs
            result = dict(result.items())
        try:
            text = orjson.dumps(result, self._convert, _OPTIONS)
        except orjson.JSONEncodeError:  # orjson lacks integers beyond 64 bits, and keys other than strings
            self._reserve(0)
            text = dump_json(result).encode(errors="backslashreplace")
        if len(text) > self._max_bytes:
            raise self._describe_excess()
        return text

    def _convert(self, value: Any) -> Any:
        if isinstance(value, float):  # the most frequent one is NumPy's float64
            return float(value)
        if isinstance(value, Decimal):
            return orjson.Fragment(str(dump_json(value)))
        if isinstance(value, Path) and value.is_file():
            self._reserve(value.stat().st_size * 4 // 3)  # in base64
        if isinstance(value, Mapping):
            return dict(value)
        if isinstance(value, tuple | range):
            self._reserve(_MIN_ELEMENT_BYTES * len(value))
            return list(value)
        form = find_form(value)
        if form is not None:
            self._reserve(_MIN_ELEMENT_BYTES * int(np.prod(value.shape)))
        if form is Form.TORCH:
            value = to_array(value)
        if _has_plain_numbers(value):
            numbers = np.ascontiguousarray(value) if value.ndim else value[()]
            return orjson.Fragment(orjson.dumps(numbers, option=orjson.OPT_SERIALIZE_NUMPY))
        return simplify_value(value)

    def _reserve(self, size: int) -> None:
        self._remaining_bytes -= size
        if self._remaining_bytes < 0:
            raise self._describe_excess()

    def _describe_excess(self) -> ResultTooLargeError:
        return ResultTooLargeError(f"expected at most {self._max_bytes >> 20} MiB of JSON; return less")


def _has_plain_numbers(value: Any) -> bool:
    """Return whether orjson writes a value of NumPy itself, with the shortest digits of its dtype."""
    is_numpy = type(value) is np.ndarray or isinstance(value, np.generic)
    return is_numpy and value.dtype.kind in "biuf" and value.dtype.isnative
