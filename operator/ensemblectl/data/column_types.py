"""Reads a sample with the type of each column, from which a manifest can be written."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, NamedTuple

from numpy.typing import NDArray

from ensemble_runtime.config import ColumnType
from ensemble_runtime.data.tables.csv_tables import CsvReader
from ensemble_runtime.data.tables.parsing import MISSING_VALUES, Warn, ignore_warning, warn_of_stray_text
from ensemblectl.data.readers.arrow_tables import ArrowReader
from ensemblectl.data.readers.formats import TextFormat
from ensemblectl.data.readers.partitions import PartitionedReader
from ensemblectl.data.sources import Source, read_all_columns
from ensemblectl.data.type_inference import ColumnTypeError, find_type_of_dtype, infer_type_of_values

_DATE = re.compile(r"\d{4}-\d{2}-\d{2}")
_TIMESTAMP = re.compile(r"\d{4}-\d{2}-\d{2}([T ]\d{2}:\d{2}(:\d{2}([.,]\d+)?)?(Z|[+-]\d{2}(:?\d{2})?)?)?")
_OTHER_DATE = re.compile(
    r"\d{1,4}([./-])\d{1,2}\1\d{2,4}|(\d{1,2}[ -][A-Za-z]{3,9}|[A-Za-z]{3,9} \d{1,2}),?[ -]\d{2,4}"
)


class FileColumn(NamedTuple):
    """A column as in a `Batch`, and its type. The type is None for lists, objects and other unusable values."""

    values: NDArray[Any]
    type: ColumnType | None
    keeps_null_words: bool = False
    """Whether the format has a null of its own, so that a word such as None is a value."""


def read_typed_columns(sources: Sequence[Source], text_format: TextFormat, warn: Warn) -> dict[str, FileColumn]:
    """Read all columns. Parquet states their types; in other formats, they are inferred from the values.

    Raises:
        DataError: A source is malformed.
    """
    with sources[0].open(text_format, ignore_warning) as reader:
        file_reader = reader.file_reader if isinstance(reader, PartitionedReader) else reader
        stored_types = file_reader.types if isinstance(file_reader, ArrowReader) else {}
    strings = {name for name, kind in stored_types.items() if _holds_strings(kind)}
    categories = {name for name, kind in stored_types.items() if hasattr(kind, "index_type")}
    typed = {}
    for name, values in read_all_columns(sources, strings.__contains__, text_format, warn).items():
        column_type = ColumnType.STRING if name in strings else _infer_type(values)
        if column_type is ColumnType.STRING and name not in strings:
            _warn_of_doubtful_text(name, values.tolist(), warn)
        is_category = name in categories and column_type in (ColumnType.STRING, ColumnType.INTEGER, ColumnType.FLOAT)
        typed[name] = FileColumn(
            values, ColumnType.CATEGORY if is_category else column_type, not isinstance(file_reader, CsvReader)
        )
    return typed


def _warn_of_doubtful_text(name: str, values: Sequence[str | None], warn: Warn) -> None:
    """Report a column that is taken as text although it seems to hold numbers or dates."""
    texts = [text for text in values if text is not None and text.lower() not in MISSING_VALUES]
    warn_of_stray_text(name, texts, warn)
    if texts and all(map(_OTHER_DATE.match, texts)):
        warn(f"warning: column '{name}' is taken as text, because a date such as '{texts[0][:40]}' is not in ISO 8601")


def _holds_strings(kind: Any) -> bool:
    from pyarrow import types

    kind = kind.value_type if types.is_dictionary(kind) else kind
    return bool(types.is_string(kind) or types.is_large_string(kind) or types.is_string_view(kind))


def _infer_type(values: NDArray[Any]) -> ColumnType | None:
    if values.ndim != 1:
        return None
    if values.dtype.kind not in "OU":
        return find_type_of_dtype(values.dtype)
    present = [value for value in values.tolist() if value is not None]
    try:
        column_type = infer_type_of_values(present)
    except ColumnTypeError:
        return None
    # Readers give numbers and dates a dtype if any holds them. Timestamps with an offset stay objects, even as nulls.
    if column_type in (None, ColumnType.TIMESTAMP):
        return ColumnType.TIMESTAMP
    if column_type is not ColumnType.STRING:
        return None
    return _infer_text_type({text for text in present if text.lower() not in MISSING_VALUES})


def _infer_text_type(texts: set[str]) -> ColumnType:
    if texts and all(map(_DATE.fullmatch, texts)):
        return ColumnType.DATE
    return ColumnType.TIMESTAMP if texts and all(map(_TIMESTAMP.fullmatch, texts)) else ColumnType.STRING
