"""Turns the result of the last function into a response.

A function may return anything, but tensors hold only what the sample has shown. A JSON client therefore gets the
result as it was returned, with a `Path` standing for its file. Only a client that needs tensors gets it converted.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import orjson

from ensemble_runtime.config.member import MAX_PADDED_TEXT_BYTES
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.config.transforms.functions import FunctionsOptions
from ensemble_runtime.data.tables.column_values import INTEGER_LIMITS
from ensemble_runtime.data.tables.columns import format_names
from ensemble_runtime.data.tables.json_values import JsonValueError, dump_json, simplify_value, spell_key
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.programs.functions.layout import Form
from ensemble_runtime.programs.functions.results.conversion import (
    encode_json_results,
    is_whole_result,
    split_result,
    to_tensor,
)
from ensemble_runtime.programs.functions.results.http_errors import read_returned_status
from ensemble_runtime.programs.functions.structures import find_form, to_array
from ensemble_runtime.programs.functions.tensors.values import has_names, name_results
from ensemble_runtime.programs.transforms.base import Array, Tensors, TransformError, take_row
from ensemble_runtime.programs.transforms.validation import conform_tensors, has_shape
from ensemble_runtime.programs.transforms.worker_interface import (
    WHOLE_RESULT,
    RunContext,
    UnfitResultError,
    WholeResult,
)

_SCALAR_TYPES: dict[str, type] = {"FP64": float, "INT64": int, "BOOL": bool}
_MAX_UNCHECKED_CHARACTERS = MAX_PADDED_TEXT_BYTES // 4
_MAX_RESULT_BYTES = 2**24
_MAX_TENSOR_RESULT_BYTES = 2**28
_ELEMENT_BYTES = 25
"""The JSON of the longest float, with its comma."""
_REMEDY = "only `:predict` and `/invocations` return that; for tensors, add such a record to `data`, and save again"

_OPTIONS = orjson.OPT_PASSTHROUGH_DATETIME | orjson.OPT_PASSTHROUGH_DATACLASS
"""`simplify_value` converts these, so that every path spells them alike."""
_MIN_ELEMENT_BYTES = 2
"""A digit and a comma."""


class _MisfitError(Exception):
    """The message completes the sentence "The function returned"."""


class RecordResult(NamedTuple):
    """The result of one record, in the forms that its request needs."""

    text: bytes | None
    """Its JSON."""
    tensors: Tensors | None


class ResultWriter:
    """Converts the results of one function. Its methods raise `UnfitResultError` for one that no tensor holds."""

    def __init__(self, specs: Sequence[ItemSpec], options: FunctionsOptions) -> None:
        self._specs = specs
        self._names = {spec.name for spec in specs}
        self._scalar_types = {spec.name: _find_scalar_type(spec) for spec in specs}
        self._is_whole_result = is_whole_result(specs)
        self._subject = f"function '{options.last_function}'"
        self._has_names = options.named_results if options.predict else None
        """Whether a response shows the outputs as a mapping. It is None if a single one loses its name."""
        self._unnamed_keys = self._names if _omits_name(specs, options) else None
        self._has_named_sample = options.named_results or len(specs) > 1
        self._dumper = ResultDumper(_choose_limit(specs))

    def write(self, result: Any, context: RunContext) -> RecordResult:
        """Return the result of one record. The function may reuse its memory afterwards.

        Raises:
            HttpStatusError: The result stands for an error.
        """
        if type(result) is tuple:
            self._raise_returned_status(result)
        if not context.writes_json:
            return RecordResult(None, self.write_record(result, context.wanted))
        text = self._dump_record(result)
        if not context.wanted:
            return RecordResult(text, None)
        try:
            return RecordResult(text, self.write_record(result, context.wanted))
        except EnsembleError:  # only the prediction log reads the tensors, which must not fail the request
            return RecordResult(text, {WHOLE_RESULT: np.array(text, object)})

    def _dump_record(self, result: Any) -> bytes:
        if self._unnamed_keys is not None and has_names(result) and set(result) == self._unnamed_keys:
            (result,) = name_results(result).values()
        try:
            return self._dumper.dump(result)
        except (TypeError, ValueError, RecursionError) as error:
            raise TransformError(f"{self._subject}: its result cannot be returned: {error}") from error

    def write_record(self, result: Any, wanted: frozenset[str]) -> Tensors:
        """Return the outputs of one record without a batch axis, or else `WHOLE_RESULT` if that is wanted."""
        scalars = self._write_scalars(result)
        if scalars is not None:
            return scalars
        try:
            return take_row(self._write(result, None, may_round=WHOLE_RESULT not in wanted), 0)
        except UnfitResultError as error:
            if WHOLE_RESULT not in wanted:
                raise
            return take_row(error.tensors, 0)

    def split_batch(self, result: Any, count: int) -> list[Any]:
        """Return each record's part of the result of a batched function.

        Raises:
            HttpStatusError: The result stands for an error.
        """
        self._raise_returned_status(result)
        try:
            return split_result(result, count)
        except (TypeError, ValueError) as error:
            raise TransformError(f"{self._subject}: its result cannot be returned: {error}") from error

    def _raise_returned_status(self, result: Any) -> None:
        error = read_returned_status(result, may_be_text=self._has_named_sample)
        if error is not None:
            raise error

    def dump_batch(self, result: Any, count: int) -> list[bytes]:
        """Return the JSON of each record's part of the result of a batched function."""
        return list(map(self._dump_record, self.split_batch(result, count)))

    def write_batch(self, result: Any, count: int) -> Tensors:
        """Return the outputs for a result that has a row for each of so many records."""
        self._raise_returned_status(result)
        return self._write(result, count, may_round=True)

    def dump_results(self, result: Any, count: int | None) -> list[WholeResult]:
        """Return the JSON of each record's result. Without `count`, the result is that of one record."""
        by_record = [result] if count is None else split_result(result, count)
        if self._has_names is False:
            return [dump_json(each).encode() for each in by_record]
        return list(map(_dump_result, by_record))

    def _write_scalars(self, result: Any) -> Tensors | None:
        """Return the outputs for a dict of the sample's Python scalars, which needs no other check, or else None."""
        if type(result) is not dict or result.keys() != self._names or self._has_names is False:
            return None
        tensors = {}
        for name, scalar_type in self._scalar_types.items():
            value = result[name]
            if type(value) is not scalar_type:
                return None
            if scalar_type is str and len(value) > _MAX_UNCHECKED_CHARACTERS:
                return None
            try:
                tensors[name] = np.array(value.encode(), object) if scalar_type is str else np.array(value, scalar_type)
            except (OverflowError, UnicodeError):
                return None
        return tensors

    def _write(self, result: Any, count: int | None, *, may_round: bool) -> Tensors:
        try:
            try:
                tensors = self._convert(result, count, may_round=may_round)
            except _MisfitError as misfit:
                message = f"{self._subject} returned {misfit}; {_REMEDY}"
                raise UnfitResultError(message, self.dump_results(result, count)) from None
        except (TypeError, ValueError) as error:
            raise TransformError(f"{self._subject}: its result cannot be returned: {error}") from error
        return conform_tensors("Functions", tensors, self._specs, count or 1)

    def _convert(self, result: Any, count: int | None, *, may_round: bool) -> dict[str, Array]:
        named: Mapping[str, Any] = {self._specs[0].name: result} if self._is_whole_result else name_results(result)
        if named.keys() != self._names:
            raise _MisfitError(f"other keys than for the sample ({format_names(sorted(named.keys() ^ self._names))})")
        if not self._is_whole_result and self._has_names not in (None, has_names(result)):
            raise _MisfitError(f"a {type(result).__name__}, unlike for the sample")
        tensors = {}
        for spec in self._specs:
            value = named[spec.name]
            if spec.is_json:
                by_record = [value] if count is None else split_result(value, count, spec.name)
                tensors[spec.name] = encode_json_results(by_record)
            else:
                values = _arrange_values(value, spec, has_batch_axis=count is not None)
                tensors[spec.name] = _cast_values(values, spec, may_round=may_round)
        return tensors


def _omits_name(specs: Sequence[ItemSpec], options: FunctionsOptions) -> bool:
    """Return whether a response has only the value of a mapping with one key, as the manifest's options say."""
    has_single_name = len(specs) == 1 and not is_whole_result(specs)
    return has_single_name and not options.named_results and not options.predict


def _choose_limit(specs: Sequence[ItemSpec]) -> int:
    """Return the most bytes of a result's JSON. Only a declared tensor, such as a mask, may need more than a text."""
    elements = sum(spec.row_bytes // spec.itemsize for spec in specs if not spec.text)
    return min(max(_MAX_RESULT_BYTES, _ELEMENT_BYTES * elements), _MAX_TENSOR_RESULT_BYTES)


def _find_scalar_type(spec: ItemSpec) -> Any:
    """Return the class of the Python scalars that an output holds exactly, or None."""
    if spec.shape or spec.is_json:
        return None
    return str if spec.text and spec.itemsize > MAX_PADDED_TEXT_BYTES else _SCALAR_TYPES.get(spec.datatype)


def _dump_result(result: Any) -> WholeResult:
    if not has_names(result):
        return dump_json(result).encode()
    return {spell_key(key): dump_json(value).encode() for key, value in result.items()}


def _arrange_values(value: Any, spec: ItemSpec, *, has_batch_axis: bool) -> Array:
    """Return one result as an array with a batch axis, in the shape of its output."""
    form = find_form(value)
    if form is Form.SERIES and value.dtype == object:  # its cells may be arrays
        value = list(value)
    values = to_array(value) if form is Form.FRAME else to_tensor(value)
    if values is None or _has_rounded_integers(value, values):
        raise _MisfitError(f"'{spec.name}' as a value that {spec.datatype} cannot hold")
    if not has_batch_axis:
        values = values[np.newaxis]
    if not values.size and not spec.fixed:  # an empty list has neither the dtype nor the other axes
        has_all_axes = values.ndim == 1 + len(spec.shape)
        shape = values.shape if has_all_axes else (1, *(max(size, 0) for size in spec.shape))
        values = np.zeros(shape, object if spec.text else spec.numpy)
    if not has_shape(values.shape[1:], spec):
        raise _MisfitError(f"'{spec.name}' in the shape {list(values.shape[1:])}, expected {list(spec.shape)}")
    return values


def _has_rounded_integers(value: Any, values: Array) -> bool:
    """Return whether a list has become floats, although it has a large integer."""
    if not isinstance(value, list | tuple) or values.dtype != np.float64:
        return False
    is_large = np.abs(values) >= INTEGER_LIMITS["FP64"]
    if not is_large.any():
        return False
    return not all(isinstance(number, float) for number in np.array(value, object)[is_large])


def _cast_values(values: Array, spec: ItemSpec, *, may_round: bool) -> Array:
    """Return a copy in the datatype of an output, because the function may reuse the memory of its result."""
    dtype = np.dtype(object if spec.text else spec.numpy)
    if values.dtype == dtype:
        return values.copy()
    if not _can_hold(dtype, values, may_round=may_round):
        raise _MisfitError(f"'{spec.name}' as {values.dtype}, which {spec.datatype} cannot hold")
    return values.astype(dtype)


def _can_hold(dtype: np.dtype[Any], values: Array, *, may_round: bool) -> bool:
    """Return whether a cast keeps the values. With `may_round`, floats may lose digits, and Booleans are 0 and 1."""
    kinds = {dtype.kind, values.dtype.kind}
    if "O" in kinds or ("b" in kinds and not may_round):
        return False
    if values.dtype.kind == "f":
        return dtype.kind == "f" and (may_round or np.array_equal(values.astype(dtype), values, equal_nan=True))
    if dtype.kind == "f":
        return bool((np.abs(values.astype(np.float64)) < 2 ** (np.finfo(dtype).nmant + 1)).all())
    return bool(np.array_equal(values.astype(dtype), values))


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
