"""Reads `data`: the records on which the ensemble is run, and the inputs that clients will send."""

from __future__ import annotations

import json
import mimetypes
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePath
from typing import Any

import numpy as np
import pandas

from ensemble_runtime.checks.json_leaves import list_json_leaves
from ensemble_runtime.config import ColumnType, Datatype
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.data.tables.blocks import encode_frame
from ensemble_runtime.data.tables.column_values import INTEGER_LIMITS
from ensemble_runtime.data.tables.file_values import NAME_SUFFIX, map_paths, spell_name
from ensemble_runtime.data.tables.frame_columns import Column, group_by_tensor
from ensemble_runtime.data.tables.json_values import dump_json
from ensemble_runtime.data.tables.value_types import Null
from ensemble_runtime.programs.functions.layout import Form, Leaf, Record
from ensemble_runtime.programs.functions.results.conversion import to_tensor
from ensemble_runtime.programs.functions.structures import find_form, to_array
from ensemble_runtime.programs.transforms.base import Array
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.reading.columns import (
    assign_tensors,
    declare_infinity,
    declare_table,
    describe_column,
    find_datatype,
    merge_shapes,
    to_typed_column,
)
from ensemblectl.saving.reading.value_types import find_common_suffix, identify_null, make_json_example

UNLIMITED = 2**24
"""The largest length of a text or of an axis that a manifest can declare. `serving.maxBodyMib` is then the limit."""
TENSOR_NAME = re.compile(r"[A-Za-z0-9_.:/-]{1,128}")

_ANY_FILE = "application/octet-stream"
_CONTAINERS = (Mapping, list, tuple, set, np.ndarray)
_MAX_JSON_BYTES = 2**22
"""The limit of one nested value. Its Python objects may take thirty times as much memory."""
_MAX_UNUSUAL_ROWS = 48
_LONG_VALUE = 64
"""Shorter texts and tensors are far below every limit."""


@dataclass(frozen=True)
class Sample:
    """Some records, and the same as a DataFrame. Both hold the user's own values."""

    frame: Any
    records: Sequence[dict[Any, Any]]
    positions: Sequence[int] = ()
    """Those of the records in `data`, unless some are synthetic."""

    def take(self, rows: Sequence[int]) -> Sample:
        """Return some of the records."""
        frame = self.frame.iloc[list(rows)].reset_index(drop=True)
        positions = [self.positions[row] for row in rows] if self.positions else []
        return Sample(frame, [self.records[row] for row in rows], positions)

    def move_to_front(self, position: int) -> Sample:
        """Return the records, beginning with the one at a position in `data`."""
        return self.take(sorted(range(len(self.records)), key=lambda row: self.positions[row] != position))

    def change_first(self, changes: Mapping[Any, Any]) -> Sample:
        """Return only the first record, with some other values."""
        frame = self.take([0]).frame
        for name, value in changes.items():
            dtype = frame[name].dtype
            if (identify_null(value) or isinstance(value, float)) and not can_hold_null(dtype):
                dtype = object if dtype.kind == "b" else np.float64
            # Without `dtype=object`, pandas would infer a naive timestamp from NaT, which has no cast to a zone.
            frame[name] = pandas.Series(np.fromiter([value], object), dtype=object).astype(dtype)
        return Sample(frame, [self.records[0] | dict(changes)])

    def append(self, other: Sample) -> Sample:
        """Return these records followed by others."""
        return Sample(pandas.concat([self.frame, other.frame], ignore_index=True), [*self.records, *other.records])


def can_hold_null(dtype: Any) -> bool:
    """Return whether a missing value leaves a column's dtype as it is."""
    return not (isinstance(dtype, np.dtype) and dtype.kind in "biu")


def split_array(data: Any) -> Any:
    """Return an array of numbers as records with the one tensor `input`, and any other `data` unchanged."""
    is_batch = isinstance(data, np.ndarray) and data.ndim >= 2 and data.dtype.kind in "biuf"
    return [{"input": row} for row in np.asarray(data)] if is_batch else data


def read_sample(data: Any, max_records: int, *, needs_tensors: bool = False) -> tuple[Sample, Record]:
    """Return up to so many records, the unusual ones first, and their layout.

    Args:
        needs_tensors: Whether some member has no function, so that each list that can be a tensor is one.

    Raises:
        SaveError: `data` is not a table, or holds values that clients cannot send.
    """
    is_frame = isinstance(data, pandas.DataFrame)
    frame = to_frame(data)
    if frame.empty or not frame.columns.is_unique:
        raise SaveError("data: expected at least one record, and distinct names of columns")
    sample = take_records(data, frame, _choose_rows(frame, max_records))
    record = _describe_record(sample.frame, sample.records, is_frame, needs_tensors)
    return sample, record if is_frame else record.model_copy(update={"omitted": _list_omitted_keys(data, frame)})


def _list_omitted_keys(records: Sequence[Mapping[Any, Any]], frame: Any) -> tuple[str | int, ...]:
    """Return the keys that some records lack, and that none has with a null."""
    omitted = []
    for name, series in frame.items():
        rows = np.flatnonzero(series.isna()).tolist()
        if rows and not any(name in records[row] for row in rows):
            omitted.append(name)
    return tuple(omitted)


def take_sample(data: Any, rows: Sequence[int]) -> Sample:
    """Return some records of the data that `read_sample` has accepted."""
    return take_records(data, to_frame(data), rows)


def take_records(data: Any, whole: Any, rows: Sequence[int]) -> Sample:
    """Return some records of `data`, without their index. `whole` is all of it as a DataFrame."""
    frame = whole.iloc[list(rows)].reset_index(drop=True)
    if data is whole:
        return Sample(frame, frame.to_dict("records"), rows)
    return Sample(frame, [dict.fromkeys(frame) | dict(data[row]) for row in rows], rows)


def _describe_record(frame: Any, records: Sequence[dict[Any, Any]], is_frame: bool, needs_tensors: bool) -> Record:
    columns = []
    leaves = []
    for name in frame.columns:
        values = [record[name] for record in records]
        if _is_leaf(values, frame[name].dtype, needs_tensors):
            leaves.append(_describe_leaf(name, values))
            continue
        has_nan_as_null = is_frame and str(frame[name].dtype).islower()  # nullable dtypes such as Int64 give None
        has_containers = any(isinstance(value, _CONTAINERS) for value in values)
        null: Null = "NaN" if has_nan_as_null and not has_containers else "None"
        columns.append(describe_column("data", name, values, frame[name].dtype, null, may_mix_types=True))
        _reject_paths_as_texts(columns[-1], values)
    prefix = "record." if {column.tensor for column in columns} & set(frame.columns) else ""
    return Record(
        names=tuple(name if isinstance(name, str) else int(name) for name in frame.columns),
        columns=assign_tensors(columns, lambda column: prefix + column.tensor),
        leaves=tuple(leaves),
    )


def _is_leaf(values: Sequence[Any], dtype: Any, needs_tensors: bool) -> bool:
    """Return whether a column holds files or tensors. Any other container travels as JSON."""
    forms = set(map(_find_leaf_form, values))
    is_arrow = isinstance(dtype, pandas.ArrowDtype) and not needs_tensors
    if is_arrow or forms in ({None, Form.BYTES}, {None, Form.PATH}):
        return False
    if not forms <= {None, Form.LIST, Form.ARRAY}:
        return True
    if None in forms or len(forms) > 1:
        return False
    arrays = _list_tensors(values)
    if not arrays:
        return False
    if needs_tensors or forms == {Form.ARRAY}:
        return True
    # A tensor would forbid a list of integers to have a fraction, and one of any length to be empty.
    return all(array.dtype.kind == "f" and array.shape == arrays[0].shape for array in arrays)


def _list_tensors(values: Sequence[Any]) -> list[Array]:
    """Return the values as arrays, or nothing unless one input can hold them all."""
    arrays = []
    for array in map(to_tensor, values):
        if array is None or not array.size:
            return []
        arrays.append(array)
    return arrays if len({array.ndim for array in arrays}) == 1 else []


def to_frame(data: Any) -> Any:
    """Return a DataFrame itself, and a list of records as one.

    Raises:
        SaveError: `data` is neither.
    """
    if isinstance(data, pandas.DataFrame):
        return data
    if not isinstance(data, list | tuple) or not all(isinstance(record, Mapping) for record in data):
        example = '[{"photo": Path("a.jpg")}] or [{"x": array}]'
        raise SaveError(f"data: expected a pandas DataFrame or a list of records, such as {example}")
    series = {}
    for name in dict.fromkeys(name for record in data for name in record):
        values = [record.get(name) for record in data]
        series[name] = _to_series(values)
    return pandas.DataFrame(series)


def _to_series(values: list[Any]) -> Any:
    if any(_find_leaf_form(value) or isinstance(value, _CONTAINERS) for value in values):
        return np.fromiter(values, object)
    series = pandas.Series(values)
    has_identifiers = any(isinstance(value, int) and abs(value) >= INTEGER_LIMITS["FP64"] for value in values)
    is_rounded = has_identifiers and series.dtype.kind == "f"  # a null makes them floats
    return np.fromiter(values, object) if is_rounded else series


def _choose_rows(frame: Any, count: int) -> list[int]:
    """Return a complete record, then those that most often expose a fault, and then evenly spaced ones."""
    is_null = frame.isna().to_numpy(bool)
    unusual = [int(is_null.sum(axis=1).argmin()), *is_null.argmax(axis=0)[is_null.any(axis=0)].tolist()]
    for _, series in frame.items():
        if series.dtype.kind not in "iuf":
            continue
        numbers = series.to_numpy(np.float64, na_value=np.nan)
        if not np.isnan(numbers).all():
            unusual += [int(np.nanargmin(numbers)), int(np.nanargmax(numbers))]
    # The longest text or tensor of a column sets its limit, so it comes before the others.
    for _, series in frame.items():
        if not pandas.api.types.is_string_dtype(series.dtype):  # which includes `object`
            continue
        sizes = np.fromiter(map(_measure_value, series), np.int64, len(series))
        if sizes.max() > _LONG_VALUE:
            unusual.insert(1, int(sizes.argmax()))
    spread = np.linspace(0, len(frame) - 1, min(count, len(frame))).astype(int).tolist()
    return list(dict.fromkeys([*unusual[:_MAX_UNUSUAL_ROWS], *spread]))[:count]


def _measure_value(value: object) -> int:
    """Return the length of a text or a list, or of the longest axis of a tensor."""
    return len(value) if isinstance(value, str | list) else max(getattr(value, "shape", ()), default=0)


def _find_leaf_form(value: object) -> Form | None:
    if isinstance(value, PurePath):
        return Form.PATH
    return Form.BYTES if isinstance(value, bytes) else find_form(value) if not _is_image(value) else None


def _is_image(value: object) -> bool:
    return type(value).__module__.startswith("PIL.")


def _describe_leaf(name: object, values: Sequence[Any]) -> Leaf:
    place = f"data: column '{name}'"
    if not isinstance(name, str) or not TENSOR_NAME.fullmatch(name):
        raise SaveError(f"{place}: a file or a tensor is an input, whose name may have only letters, digits and _.:/-")
    form, *others = set(map(_find_leaf_form, values))
    if others or form in (None, Form.FRAME, Form.SERIES):
        raise SaveError(f"{place}: expected a pathlib.Path in every record, or a NumPy array in every record")
    assert form is not None
    if form is Form.PATH:
        return Leaf(form=form, tensor=name, suffix=find_common_suffix(place, values))
    if form is Form.BYTES:
        return Leaf(form=form, tensor=name)
    _, dtype = find_datatype(place, list(map(to_array, values)))
    return Leaf(form=form, tensor=name, dtype=dtype)


def _reject_paths_as_texts(column: Column, values: Sequence[Any]) -> None:
    """A function that opened such a text would let a client read the server's files."""
    texts_by_keys: dict[tuple[str, ...], list[str]] = {}
    parsed = list(values)
    if column.value_type is not None:
        parsed = [json.loads(dump_json(map_paths(value, lambda _: None))) for value in values]
    for path, value in list_json_leaves(parsed):
        if isinstance(value, str) and value:
            texts_by_keys.setdefault(tuple(key for key in path if isinstance(key, str)), []).append(value)
    for texts in texts_by_keys.values():
        if all(map(os.path.isfile, texts)):  # `Path.is_file` raises for a name that is too long
            raise SaveError(
                f"data: column '{column.name}' holds the names of files as strings; make each a pathlib.Path, so that "
                "clients send the file"
            )


def declare_record(layout: Record, samples: Sequence[Sample]) -> list[ItemSpec]:
    """Return the inputs of a request. An axis of a tensor is variable if it differs between these samples."""
    specs = []
    for leaf in layout.leaves:
        if not leaf.dtype:
            media_type = mimetypes.guess_type(f"file{leaf.suffix}")[0] or _ANY_FILE
            media_types = tuple(dict.fromkeys((media_type.lower(), _ANY_FILE)))
            specs.append(ItemSpec(name=leaf.tensor, datatype=Datatype.BYTES, shape=(), media_types=media_types))
            continue
        place = f"data: column '{leaf.tensor}'"
        arrays = [to_array(record[leaf.tensor]) for sample in samples for record in sample.records]
        shape = merge_shapes(place, (values.shape for values in arrays))
        limit: dict[str, Any] = {"max_length": UNLIMITED} if -1 in shape else {}
        specs.append(
            ItemSpec(
                name=leaf.tensor,
                datatype=find_datatype(place, arrays)[0],
                shape=shape,
                **limit,
                **declare_infinity(arrays),
            )
        )
    return specs + _declare_tables(layout, samples)


def _declare_tables(layout: Record, samples: Sequence[Sample]) -> list[ItemSpec]:
    specs = []
    for index, columns in enumerate(group_by_tensor(layout.columns).values()):
        columns = [_allow_fractions(column, samples) for column in columns]
        floats = [column.name for column in columns if column.type is ColumnType.FLOAT]
        arrays = [sample.frame[floats].to_numpy(np.float64, na_value=np.nan) for sample in samples if floats]
        typed = list(map(to_typed_column, columns))
        fields = declare_table(columns[0].tensor, typed, UNLIMITED) | declare_infinity(arrays)
        if columns[0].value_type is not None:
            examples = tuple(make_json_example(column.value_type) for column in columns)
            limit = UNLIMITED if layout.file_columns else _MAX_JSON_BYTES
            fields |= {"encoding": "JSON", "maxBytes": limit, "examples": examples, "publicExamples": True}
        if index > 0 and not layout.leaves:  # the first input takes the remaining positions
            fields["positions"] = tuple(layout.names.index(column.name) for column in columns)
        specs.append(ItemSpec(**fields))
    return specs


def _allow_fractions(column: Column, samples: Sequence[Sample]) -> Column:
    """Declare an Integer column as a Float, if plain Python has run on a fraction in it."""
    if column.type is not ColumnType.INTEGER:
        return column
    values = [record[column.name] for sample in samples for record in sample.records]
    has_fractions = any(isinstance(value, float) and value % 1 > 0 for value in values)
    return column.model_copy(update={"type": ColumnType.FLOAT}) if has_fractions else column


def encode_sample(layout: Record, sample: Sample) -> dict[str, Array]:
    """Return the inputs of the request for some records, whose files and tensors have one size."""
    tensors = encode_frame(layout.columns, sample.frame)
    for leaf in layout.leaves:
        values = [record[leaf.tensor] for record in sample.records]
        if leaf.form is Form.PATH:
            tensors[leaf.tensor + NAME_SUFFIX] = np.array([spell_name(path.name) for path in values], object)
            values = [Path(path).read_bytes() for path in values]
        arrays = [
            to_array(value).astype(leaf.dtype) if leaf.dtype else np.frombuffer(value, np.uint8) for value in values
        ]
        tensors[leaf.tensor] = np.stack(arrays)
    return {name: encode_texts(values) for name, values in tensors.items()}


def encode_texts(values: Array) -> Array:
    """Return an array of strings as UTF-8 bytes, and any other array unchanged."""
    if values.dtype.kind != "O":
        return values
    return np.array([text.encode() for text in values.flat], np.bytes_).reshape(values.shape)


def list_free_texts(layout: Record) -> list[Column]:
    """Return the columns that may hold any text."""
    texts = [column for column in layout.columns if column.type is ColumnType.TEXT]
    strings = [column for column in texts if column.value_type is None]
    return [column for column in strings if column.dtype != "category"]
