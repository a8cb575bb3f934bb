"""Derives the inputs of a request from the columns and dtypes with which a predictor was trained."""

from __future__ import annotations

import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pandas

from ensemble_runtime.config import ColumnType, Datatype, TensorSpec
from ensemble_runtime.config.base import DEFAULT_EXAMPLES
from ensemble_runtime.config.member import TEXT_BYTES
from ensemble_runtime.config.model_description import SampleColumn
from ensemble_runtime.data.tables.columns import match_columns
from ensemble_runtime.data.tables.parsing import NULL_WORDS
from ensemble_runtime.errors import DataError, ModelInvalidError
from ensemble_runtime.models.backends.base import Array

_CATEGORY_BYTES = 256
_HEADROOM = 2
"""Later values may be this many times as long as the longest known one."""
_TYPES = {"int": ColumnType.INTEGER, "float": ColumnType.FLOAT, "bool": ColumnType.BOOLEAN}


@dataclass(frozen=True)
class RequestColumn:
    """A column that the feature generator reads."""

    name: str
    type: ColumnType
    example: str
    max_bytes: int = _CATEGORY_BYTES
    spellings: Mapping[str, Any] = field(default_factory=dict)
    """The values of training by the text with which they arrive, where the two differ."""
    literal_values: tuple[str, ...] = ()
    """The words such as None among the values of training."""


def describe_columns(generator: Any, sample: Mapping[str, SampleColumn]) -> list[RequestColumn]:
    """Return the columns that a feature generator reads. `sample` shows only how long the texts are.

    Raises:
        ModelInvalidError: A column has a dtype that a request cannot hold.
    """
    metadata = generator.feature_metadata_in
    dtypes = find_training_dtypes(generator)
    columns = []
    for name in generator.features_in:
        raw_type = metadata.get_feature_type_raw(name)
        if raw_type in _TYPES:
            columns.append(RequestColumn(name, _TYPES[raw_type], "1"))
        elif raw_type == "datetime":
            has_zone = getattr(dtypes.get(name), "tz", None) is not None
            example = DEFAULT_EXAMPLES[ColumnType.TIMESTAMP][0] + ("+00:00" if has_zone else "")
            columns.append(RequestColumn(name, ColumnType.TIMESTAMP, example))
        elif raw_type in ("object", "category"):
            known = list(find_known_values(generator, name))
            columns.append(_describe_objects(name, known, metadata.get_feature_types_special(name), sample.get(name)))
        else:
            raise ModelInvalidError(f"column '{name}': got the dtype {raw_type}, expected numbers, strings or dates")
    return columns


def _walk(generator: Any) -> Iterator[Any]:
    """Yield a generator and those within it, in the order in which they run."""
    yield generator
    for stage in getattr(generator, "generators", ()):
        for inner in stage:
            yield from _walk(inner)


def find_training_dtypes(generator: Any) -> dict[str, Any]:
    """Return the pandas dtypes to which a generator casts the columns first."""
    casts = (getattr(inner, "_type_map_real_opt", None) for inner in _walk(generator))
    dtypes = dict(next(filter(None, casts), {}))
    # Columns with two values are cast to int8. Their true value has the dtype of training.
    for name, value in find_true_values(generator).items():
        dtypes[name] = pandas.Series([value]).dtype
    return dtypes


def find_true_values(generator: Any) -> dict[str, Any]:
    """Return, for each column that had two values, the one that becomes 1."""
    mappings = (getattr(inner, "_bool_features", None) for inner in _walk(generator))
    return dict(next(filter(None, mappings), {}))


def find_known_values(generator: Any, name: str) -> Iterator[Any]:
    """Yield the values of a column that a generator has recorded."""
    true_values = find_true_values(generator)
    if name in true_values:
        yield true_values[name]
    for inner in _walk(generator):
        yield from (getattr(inner, "category_map", None) or {}).get(name, ())


def _describe_objects(
    name: str, known: Sequence[Any], special_types: Sequence[str], sample: SampleColumn | None
) -> RequestColumn:
    """Describe an `object` or `category` column, which may hold values of any type."""
    known = [value for value in known if not pandas.isna(value)]
    if known and all(isinstance(value, bool | np.bool_) for value in known):
        return RequestColumn(name, ColumnType.BOOLEAN, "1")
    if known and all(_is_exact_number(value) for value in known):
        return RequestColumn(name, ColumnType.FLOAT, str(known[0]))

    longest = max([*(len(str(value).encode()) for value in known), sample.largest if sample else 0])
    is_long = "text" in special_types or _HEADROOM * longest > _CATEGORY_BYTES
    max_bytes = max(TEXT_BYTES, _HEADROOM * longest) if is_long else _CATEGORY_BYTES
    # The manifest lists the examples, so they hold no values of the user's data.
    example_type = ColumnType.DATE if "datetime_as_object" in special_types else ColumnType.STRING
    example = DEFAULT_EXAMPLES[example_type][0]
    literal_values = tuple(sorted(NULL_WORDS.intersection(map(str, known))))
    return RequestColumn(name, ColumnType.STRING, example, max_bytes, _find_spellings(known), literal_values)


def _find_spellings(known: Sequence[Any]) -> dict[str, Any]:
    """Return the values of training by the text with which they arrive, where the two differ."""
    # CSV cells are stripped and normalized, while a category of training may begin with a space.
    spellings = {unicodedata.normalize("NFC", str(value).strip()): value for value in known}
    strings = {value for value in known if isinstance(value, str)}
    return {text: value for text, value in spellings.items() if text not in strings}


def _is_exact_number(value: Any) -> bool:
    is_number = isinstance(value, int | float | np.integer | np.floating)
    return is_number and abs(value) <= 2**53


def build_inputs(columns: Sequence[RequestColumn]) -> list[TensorSpec]:
    """Return one input for numbers, one for short strings and one for long texts, where there are such columns."""
    groups: dict[str, list[RequestColumn]] = {"input": [], "categories": [], "text": []}
    for column in columns:
        text_group = "categories" if column.max_bytes == _CATEGORY_BYTES else "text"
        groups[text_group if column.type.needs_text else "input"].append(column)
    return [_build_input(name, own) for name, own in groups.items() if own]


def _build_input(name: str, columns: Sequence[RequestColumn]) -> TensorSpec:
    is_text = columns[0].type.needs_text
    return TensorSpec(
        name=name,
        datatype=Datatype.BYTES if is_text else Datatype.FP64,
        shape=(len(columns),),
        max_bytes=max(column.max_bytes for column in columns) if is_text else None,
        columns=tuple(column.name for column in columns),
        column_types=tuple(column.type for column in columns),
        literal_values={column.name: column.literal_values for column in columns if column.literal_values} or None,
        examples=tuple(column.example for column in columns),
    )


def read_sample(inputs: Sequence[TensorSpec], sample: Mapping[str, SampleColumn]) -> list[Array]:
    """Return the first rows of `--data` as one array for each input.

    Raises:
        DataError: A column is missing, or has text where the predictor takes numbers.
    """
    arrays = []
    for spec in inputs:
        names = match_columns(spec.columns or (), sample)
        columns = [_read_sample_column(sample[name], is_text=spec.text) for name in names]
        arrays.append(np.array(columns, spec.numpy).T)
    return arrays


def _read_sample_column(column: SampleColumn, *, is_text: bool) -> list[Any]:
    if is_text:
        return [text.encode() for text in (column.texts if column.is_numeric else column.values)]
    try:
        return [float(text or "nan") for text in column.values]
    except ValueError as error:
        raise DataError(f"--data: column '{column.name}': the predictor takes numbers: {error}") from error
