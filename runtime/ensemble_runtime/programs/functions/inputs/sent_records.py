"""Gives the user's functions a JSON record as it was sent.

Its keys, their order, its nulls and its JSON types are the client's. A value is converted only if its place in the
sample had a type that JSON lacks: a date, an array, a file, or NaN for a missing value.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np

from ensemble_runtime.checks.samples import read_samples
from ensemble_runtime.config import ColumnType
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.data.tables.column_values import spell_value
from ensemble_runtime.data.tables.columns import format_names
from ensemble_runtime.data.tables.frame_columns import Column
from ensemble_runtime.data.tables.frames import decode_values, get_null
from ensemble_runtime.data.tables.json_values import BASE64_KEY, decode_file
from ensemble_runtime.data.tables.sent_records import Params, pack_record, unpack_record, view_record
from ensemble_runtime.data.tables.value_types import restore_value
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.migrations.saved_folders import list_keys_with_nulls
from ensemble_runtime.programs.functions.inputs.record_arguments import Items, RecordArguments, is_null
from ensemble_runtime.programs.functions.inputs.uploads import TemporaryFiles
from ensemble_runtime.programs.functions.layout import EnsembleLayout, Form, Leaf, Record
from ensemble_runtime.programs.functions.tensors.values import decode_leaf
from ensemble_runtime.programs.transforms.base import Array, InvalidItemError, TransformContext, add_batch_axis
from ensemble_runtime.programs.transforms.validation import has_shape

JSON_TYPES: dict[ColumnType, frozenset[type]] = {
    ColumnType.FLOAT: frozenset((float, int)),
    ColumnType.INTEGER: frozenset((int, float)),
    ColumnType.BOOLEAN: frozenset((bool,)),
    ColumnType.TEXT: frozenset((str,)),
}
"""The classes of the parsed values that a column holds without a conversion."""
_IMMUTABLE_TYPES = frozenset((float, int, bool, str, type(None)))
_CONTAINER_NAMES = {"list": "an array", "dict": "an object"}
_FILE_FORMS = (Form.PATH, Form.BYTES)


class RecordReader:
    """Decides once which values of an ensemble's records need a conversion."""

    def __init__(self, layout: Record, specs: Sequence[ItemSpec], optional_keys: Collection[str] = ()) -> None:
        """`optional_keys` is the manifest's `serving.optionalColumns`, for whose absence null stands."""
        self.layout = layout
        self.specs = {spec.name: spec for spec in specs}
        self.columns = {str(column.name): column for column in layout.columns}
        self.files = [leaf for leaf in layout.leaves if leaf.form in _FILE_FORMS]
        self.path_keys = layout.path_keys
        self.integer_keys = {str(name): name for name in layout.names if isinstance(name, int)}
        """The keys that the sample had as integers, which JSON spells."""
        self._optional_keys = [key for key in optional_keys if key not in layout.omitted]
        self._has_single_file = len(layout.names) == len(self.files) == 1
        self._converters: dict[str, Callable[[Any], Any]] = {}
        for key, column in self.columns.items():
            convert = _choose_converter(column)
            if convert is not None:
                self._converters[key] = convert
        for leaf in layout.leaves:
            if leaf.form is not Form.LIST:
                self._converters[leaf.tensor] = partial(_restore_leaf, leaf, self.specs[leaf.tensor])

    def read(self, values: dict[str, Any], params: Params = None) -> SentRecord:
        """Return a parsed record, which it then owns."""
        if self._has_single_file and BASE64_KEY in values:
            values = {self.files[0].tensor: values}
        for key in self._optional_keys:
            values.setdefault(key, None)
        return SentRecord(self, values, params)

    def restore(self, record: dict[Any, Any]) -> dict[Any, Any]:
        """Convert the values of a record in place, and return it. A path is still a `FileContent`.

        Raises:
            ValueError: A value cannot become the type of its place.
        """
        for key, convert in self._converters.items():
            if key in record:
                record[key] = convert(record[key])
        if not self.integer_keys:
            return record
        return {self.integer_keys.get(key, key): value for key, value in record.items()}


class SentRecord(RecordArguments):
    """One record of a JSON request."""

    def __init__(self, reader: RecordReader, values: dict[str, Any], params: Params) -> None:
        self.reader = reader
        self.values = values
        """As they were parsed. No function ever gets this object."""
        self.params = params
        self._packed: bytes | None = None
        self._files: TemporaryFiles | None = None

    def make_record(self, *, is_last: bool = False) -> dict[Any, Any]:
        """See `RecordArguments.make_record`."""
        if self._packed is None and not is_last and not _IMMUTABLE_TYPES.issuperset(map(type, self.values.values())):
            self._packed = pack_record(self.values)  # a pickle is far faster than `copy.deepcopy`
        values = self.values.copy() if self._packed is None else unpack_record(self._packed)[0]
        record = self.reader.restore(values)
        for key in self.reader.path_keys:
            if key in record:
                self._files = self._files or TemporaryFiles()
                record[key] = self._files.provide(key, record[key])
        return record

    def close(self) -> None:
        """See `RecordArguments.close`."""
        if self._files is not None:
            self._files.close()

    def view_columns(self, names: Sequence[str | int]) -> Items:
        """See `RecordArguments.view_columns`."""
        layout = self.reader.layout
        keys = set(map(str, names))
        leaves = tuple(leaf for leaf in layout.leaves if leaf.tensor in keys)
        tensors = {}
        for name, spec in self.reader.specs.items():
            if spec.columns:
                tensors[name] = view_record(spec, self.values, required=keys)
            elif name in keys:
                tensors[name] = _to_tensor(spec, self.values.get(name))
        return Items(layout.model_copy(update={"leaves": leaves}), add_batch_axis(tensors))

    def explain_failure(self, error: EnsembleError) -> InvalidItemError | None:
        """See `RecordArguments.explain_failure`."""
        layout = self.reader.layout
        key = self._find_missing_key(error.__cause__)
        if key is not None:
            return InvalidItemError(f"the record lacks the key {key!r:.80}, which the functions need")
        required = [str(name) for name in layout.names if name not in layout.omitted]
        absent = [name for name in required if name not in self.values]
        # Only a function's `ValueError` is meant for the client. The text of any other exception stays in the log.
        detail = f": {error}" if isinstance(error, InvalidItemError) else ""
        if absent:
            return InvalidItemError(f"the record lacks {format_names(absent)}{detail}")
        for key, column in self.reader.columns.items():
            is_typed = key in self.values and column.name not in layout.untyped
            expected = _name_other_type(column, self.values[key], error) if is_typed else None
            if expected is not None:
                return InvalidItemError(f"'{key}' is not {expected}, unlike in `data`{detail}")
        for leaf in layout.leaves:
            if leaf.dtype and not _fits_tensor(self.reader.specs[leaf.tensor], self.values.get(leaf.tensor)):
                return InvalidItemError(f"'{leaf.tensor}' has another type or shape than in `data`{detail}")
        return None

    def _find_missing_key(self, error: BaseException | None) -> str | None:
        """Return the key of a `KeyError` if `data` or the code names it. Any other is a value that a table lacks."""
        if not isinstance(error, KeyError) or not error.args:
            return None
        key = error.args[0]
        if not isinstance(key, str) or key in self.values:
            return None
        named = [*self.reader.layout.names, *self.reader.layout.other_keys]
        frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
        named += frames[-1].f_code.co_consts
        return key if key in named else None


def _name_other_type(column: Column, value: Any, error: EnsembleError) -> str | None:
    """Return the type that a column had in the sample, if a value has another."""
    if value is None and "NoneType" not in str(error):  # the sample may have had nulls too
        return None
    if column.value_type is not None:
        kind = column.value_type.kind
        return _CONTAINER_NAMES.get(kind) if type(value).__name__ != kind else None
    is_other = column.type in JSON_TYPES and type(value) not in JSON_TYPES[column.type]
    return f"of the type {column.type}" if is_other else None


def _choose_converter(column: Column) -> Callable[[Any], Any] | None:
    """Return the conversion of a column's values, or None if JSON has all that the sample had."""
    if column.value_type is not None:
        return None if column.value_type.is_json else partial(restore_value, str(column.name), column.value_type)
    if column.type not in JSON_TYPES:
        return partial(_restore_date, column)
    if column.null == "None":
        return None
    null = get_null(column)
    return lambda value: null if value is None else value


def spell_cell(column: Column, value: Any) -> str:
    """Return the spelling of a date, a timestamp or a large integer in its tensor, or raise a `ValueError`."""
    try:
        return spell_value(value, column.type)
    except (ValueError, OverflowError):
        raise ValueError(f"{column.name}: got {value!r:.40}, expected a {column.type} in ISO 8601") from None


def _restore_date(column: Column, value: Any) -> Any:
    return decode_values(column, np.array([spell_cell(column, value)], object))[0]


def _restore_leaf(leaf: Leaf, spec: ItemSpec, value: Any) -> Any:
    if value is None:
        return None
    if leaf.form in _FILE_FORMS:
        file = decode_file(leaf.tensor, value, leaf.suffix)
        return file if leaf.form is Form.PATH else file.content
    return decode_leaf(leaf, {leaf.tensor: _to_tensor(spec, value)})


def _to_tensor(spec: ItemSpec, value: Any) -> Array:
    """Return nested lists in the datatype and with the axes of an input, but of any size.

    Raises:
        ValueError: That would change a value.
    """
    dtype = object if spec.text else spec.numpy
    if value == [] and spec.shape:
        return np.zeros([0, *(max(size, 0) for size in spec.shape[1:])], dtype)
    with suppress(TypeError, ValueError, OverflowError):
        values = np.array(value, dtype)
        is_exact = spec.datatype.fractions or values.tolist() == value
        if is_exact and values.ndim in (0, len(spec.shape)):
            return np.array(values, ndmin=len(spec.shape))
    raise ValueError(f"{spec.name}: expected an array of {spec.datatype} in the shape {list(spec.shape)}")


def _fits_tensor(spec: ItemSpec, value: Any) -> bool:
    try:
        return has_shape(_to_tensor(spec, value).shape, spec)
    except ValueError:
        return False


def read_record_layout(layout: EnsembleLayout, context: TransformContext) -> Record:
    """Return the layout of a JSON record, whose null is None unless the sample had another one under its key."""
    record = layout.record
    scalars = [column for column in record.columns if column.value_type is None]
    doubtful = {column.name for column in scalars if column.null != "None"}
    for function in layout.functions:  # a member without a function gets a DataFrame
        doubtful.difference_update(function.selection or ())
    if record.has_sample_nulls or layout.takes_frames or not doubtful:
        return record

    doubtful -= list_keys_with_nulls(_read_stored_records(scalars, context))
    columns = []
    for column in record.columns:
        columns.append(column.model_copy(update={"null": "None"}) if column.name in doubtful else column)
    return record.model_copy(update={"columns": tuple(columns)})


def _read_stored_records(columns: Sequence[Column], context: TransformContext) -> list[dict[Any, Any]]:
    if context.find_samples is None:
        return []
    records = []
    for request in read_samples(context.find_samples()).requests:
        values = {column.name: decode_values(column, column.select(request.inputs))[0] for column in columns}
        records.append({name: None if is_null(value) else value for name, value in values.items()})
    return records
