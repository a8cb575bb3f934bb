"""Gives each id column one type for a whole run, in which every file's ids keep their values."""

from __future__ import annotations

import re
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pyarrow
from pyarrow import types

from ensemble_runtime.data.tables.arrow_arrays import wrap_numbers
from ensemble_runtime.data.tables.batches import Selection, TableReader
from ensemble_runtime.data.tables.columns import find_columns
from ensemble_runtime.data.tables.parsing import Warn, ignore_warning
from ensemble_runtime.data.tables.table_schema import match_ids
from ensemble_runtime.errors import DataError
from ensemblectl.data.readers.arrays import NumpyReader
from ensemblectl.data.readers.arrow_tables import ArrowReader
from ensemblectl.data.readers.formats import BINARY_FORMATS, TextFormat, get_format
from ensemblectl.data.readers.partitions import PartitionedReader, parse_partitions
from ensemblectl.data.sources import Source

_PLAIN_INTEGER = re.compile(r"0|-?[1-9][0-9]{0,17}")
_THREADS = 8


@dataclass(frozen=True)
class IdSchema:
    """The Arrow type of each id column, by the name that the user gave."""

    types: dict[str, Any] = field(default_factory=dict)
    unified: Sequence[str] = ()
    """The columns whose type differs between files."""

    def convert(self, ids: Sequence[Any], source: str) -> dict[str, Any]:
        """Convert the `ids` of a batch into Arrow arrays.

        Raises:
            DataError: An id cannot be converted without loss.
        """
        arrays = {}
        for (name, kind), values in zip(self.types.items(), ids, strict=True):
            try:
                array = to_arrow_array(values)
                arrays[name] = array if array.type == kind else array.cast(kind)
            except (pyarrow.ArrowException, UnicodeError) as error:
                raise DataError(f"{source}: --id: cannot write '{name}' as {kind}: {error}; correct the ids") from error
        return arrays


def resolve_id_schema(ids: Sequence[str], sources: Sequence[Source], text_format: TextFormat, warn: Warn) -> IdSchema:
    """Find a type for each id column that holds its values in all sources.

    Raises:
        DataError: A file lacks an id column.
    """
    if not ids:
        return IdSchema()
    with ThreadPoolExecutor(_THREADS) as pool:
        by_source = list(pool.map(lambda source: _read_id_types(ids, source, text_format), sources))
    resolved = {}
    unified = []
    for name, kinds in zip(ids, zip(*by_source, strict=True), strict=True):
        distinct = list(dict.fromkeys(kinds))
        resolved[name] = _unify_types(distinct)
        if len(distinct) > 1:
            unified.append(name)
            listed = ", ".join(map(str, distinct))
            warn(f"--id: '{name}' differs in type between the files ({listed}), and is written as {resolved[name]}")
    return IdSchema(resolved, unified)


def to_arrow_array(values: Any) -> Any:
    """Convert a list of strings, or an array without a loop over its rows; further axes become nested lists."""
    if isinstance(values, list):
        return pyarrow.array(values, pyarrow.string())
    if not isinstance(values, np.ndarray):
        return values
    has_plain_numbers = type(values) is np.ndarray and values.dtype.kind in "biuf" and values.dtype.isnative
    column = (wrap_numbers if has_plain_numbers else pyarrow.array)(values.reshape(-1))
    for axis in range(values.ndim - 1, 0, -1):
        offsets = np.arange(np.prod(values.shape[:axis]) + 1, dtype=np.int32) * values.shape[axis]
        column = pyarrow.ListArray.from_arrays(offsets, column)
    return column


def _read_id_types(ids: Sequence[str], source: Source, text_format: TextFormat) -> list[Any]:
    is_text_file = get_format(source.name) not in (None, *BINARY_FORMATS)
    if is_text_file and not find_columns(ids, parse_partitions(source.partitions)):
        return [pyarrow.string()] * len(ids)
    with source.open(text_format, ignore_warning) as reader:
        try:
            names = match_ids(ids, reader.names, may_lack_names=reader.is_sparse)
        except DataError as error:
            raise DataError(f"{source.name}: {error}") from error
        return [_get_id_type(reader, name) for name in names]


def _get_id_type(reader: TableReader, name: str) -> Any:
    if isinstance(reader, PartitionedReader):
        if name not in reader.values:
            return _get_id_type(reader.file_reader, name)
        value = reader.values[name]
        if value is None:
            return pyarrow.null()
        return pyarrow.int64() if _PLAIN_INTEGER.fullmatch(value) else pyarrow.string()
    if isinstance(reader, ArrowReader):
        return reader.types[name]
    if isinstance(reader, NumpyReader):
        (batch,) = reader.read(Selection([], [name]))
        return to_arrow_array(batch.ids[0][:1]).type
    return pyarrow.string()


def _unify_types(kinds: Sequence[Any]) -> Any:
    """Return the common type if it is exact, and otherwise string. A float would round large integers."""
    kinds = [kind for kind in kinds if not types.is_null(kind)] or kinds
    if len(kinds) == 1:
        return kinds[0]
    kinds = [kind.value_type if types.is_dictionary(kind) else kind for kind in kinds]
    if all(map(types.is_unsigned_integer, kinds)):
        return pyarrow.uint64()
    if all(map(types.is_integer, kinds)) and pyarrow.uint64() not in kinds:
        return pyarrow.int64()
    families = (types.is_floating, types.is_timestamp, types.is_decimal)
    if any(all(map(is_member, kinds)) for is_member in families):
        schemas = [pyarrow.schema({"id": kind}) for kind in kinds]
        with suppress(pyarrow.ArrowException):  # such as different time zones
            return pyarrow.unify_schemas(schemas, promote_options="permissive").field("id").type
    return pyarrow.string()
