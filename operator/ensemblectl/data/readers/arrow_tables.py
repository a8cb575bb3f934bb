"""Reads Parquet files and Arrow tables."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import IO, Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.data.tables.batches import Batch, Selection, TableReader
from ensemble_runtime.data.tables.file_records import RecordBatch
from ensemble_runtime.errors import DataError
from ensemblectl.data.readers.formats import import_pyarrow, is_storage_failure
from ensemblectl.data.readers.values import add_axis, convert_json_values, convert_values

Array = NDArray[Any]

_BATCH_ROWS = 2**16
_BATCH_BYTES = 2**23
_PANDAS_INDEX = "__index_level_"


class ArrowReader(TableReader):
    """Reads an Arrow table that is in memory. `types` holds the Arrow type of each column."""

    def __init__(self, table: Any, source: str) -> None:
        self.source = source
        self._set_schema(table.schema)
        self._table = table

    def _set_schema(self, schema: Any) -> None:
        self._schema = schema
        self.types = {field.name: field.type for field in schema if not field.name.startswith(_PANDAS_INDEX)}
        self.names = list(self.types)

    def sample(self, name: str) -> Array:
        return _sample_type(self.types[name])

    def read(self, selection: Selection) -> Iterator[Batch]:
        self._check_names(selection)
        yield _convert_table(self._table, 0, selection)

    def _check_names(self, selection: Selection) -> None:
        for name in (*selection.columns, *selection.ids):
            if len(self._schema.get_all_field_indices(name)) > 1:
                raise DataError(f"{self.source}: two columns are named '{name}'; rename one")


class ParquetReader(ArrowReader):
    """Reads some row groups of a Parquet file, by default all. Columns that are not selected are not even decoded."""

    def __init__(self, stream: IO[bytes], source: str, row_groups: Sequence[int] = ()) -> None:
        arrow, parquet = import_pyarrow()
        try:
            self._file = parquet.ParquetFile(stream, buffer_size=2**20, pre_buffer=False)
            self._set_schema(self._file.schema_arrow)
        except (arrow.ArrowException, OSError, UnicodeError) as error:
            if is_storage_failure(error):
                raise
            raise DataError(f"{source}: not Parquet: {_summarize(error)}") from error
        self.source = source
        metadata = self._file.metadata
        self.group_rows: list[int] = [metadata.row_group(i).num_rows for i in range(metadata.num_row_groups)]
        self._row_groups = list(row_groups or range(len(self.group_rows)))
        self.is_empty = not metadata.num_rows

    def read(self, selection: Selection) -> Iterator[Batch]:
        self._check_names(selection)
        for first_row, table in self._read_tables(list(dict.fromkeys([*selection.columns, *selection.ids]))):
            yield _convert_table(table, first_row, selection)

    def read_records(self) -> Iterator[RecordBatch]:
        """Yield all rows with the types that the file states.

        Raises:
            DataError: The file is damaged.
        """
        self._check_names(Selection(self.names))
        for first_row, table in self._read_tables(self.names):
            rows = range(first_row, first_row + len(table))
            read_columns = partial(_read_plain_columns, table) if all(map(_is_plain, table.schema.types)) else None
            yield RecordBatch(rows, table.to_pylist, partial(_build_frame, table), read_columns=read_columns)

    def _read_tables(self, names: Sequence[str]) -> Iterator[tuple[int, Any]]:
        """Yield batches of some columns, each with the number of its first row."""
        rows = sum(self.group_rows[i] for i in self._row_groups)
        if not rows:
            return
        size = sum(self._file.metadata.row_group(i).total_byte_size for i in self._row_groups)
        batch_rows = max(1, min(_BATCH_ROWS, _BATCH_BYTES * rows // max(1, size)))
        first_row = sum(self.group_rows[: self._row_groups[0]])
        end = first_row + rows
        try:
            for table in self._file.iter_batches(batch_rows, self._row_groups, names, use_threads=False):
                yield first_row, table
                first_row += len(table)
        except (import_pyarrow()[0].ArrowException, OSError, UnicodeError) as error:
            if is_storage_failure(error):
                raise
            raise DataError(f"{self.source}: not valid Parquet after row {first_row}: {_summarize(error)}") from error
        if first_row != end:
            raise DataError(f"{self.source}: not valid Parquet: its rows end at {first_row}, expected {end}")


def _is_plain(kind: Any) -> bool:
    types = import_pyarrow()[0].types
    families = (types.is_integer, types.is_floating, types.is_boolean, types.is_string, types.is_large_string)
    return any(is_member(kind) for is_member in families)


def _read_plain_columns(table: Any) -> dict[str, Array]:
    types = import_pyarrow()[0].types
    columns = {}
    for name, column in zip(table.schema.names, table.columns, strict=True):
        is_complete_integers = types.is_integer(column.type) and not column.null_count
        if types.is_floating(column.type) or is_complete_integers:
            columns[name] = column.to_numpy(zero_copy_only=False)
        else:
            columns[name] = np.array(column.to_pylist(), object)
    return columns


def _build_frame(table: Any) -> Any:
    frame = table.to_pandas()
    # pandas restores a named index, which is a column like the others.
    is_stored_index = set(frame.index.names) <= set(table.schema.names)
    return frame.reset_index(drop=not is_stored_index)


def _summarize(error: Exception) -> str:
    return " ".join(str(error).split())


def _convert_table(table: Any, first_row: int, selection: Selection) -> Batch:
    columns = {name: _read_column(table, name, selection) for name in selection.columns}
    return Batch(np.arange(first_row, first_row + len(table)), columns, [table[name] for name in selection.ids])


def _read_column(table: Any, name: str, selection: Selection) -> Array:
    if selection.is_json(name):
        return convert_json_values(name, _list_json_values(table[name]))
    return convert_arrow_column(table[name], is_text=selection.is_text(name), is_typed=selection.is_typed(name))


def _list_json_values(column: Any) -> list[Any]:
    # Arrow stores a period as an ordinal, and an interval as a struct.
    is_from_pandas = getattr(column.type, "extension_name", "").startswith("pandas.")
    return list(column.to_pandas() if is_from_pandas else column.to_pylist())


def _sample_type(kind: Any) -> Array:
    """Return a row that stands for a column of this type; see `TableReader.sample`."""
    from pyarrow import types

    if _is_list(kind):
        return np.zeros((1, 1))
    is_number = _is_number(kind) or types.is_decimal(kind) or types.is_null(kind)
    return np.zeros(1) if is_number else np.array(["text"])


def convert_arrow_column(column: Any, *, is_text: bool = False, is_typed: bool = False) -> Array:
    """Convert an Arrow array without loss; see `convert_values`."""
    import pyarrow
    import pyarrow.compute

    types = pyarrow.types
    # Arrow cannot decode the categories of Polars, which are views, but it can list them.
    if types.is_dictionary(column.type) and str(column.type.value_type) != "string_view":
        column = column.cast(column.type.value_type)
    kind = column.type
    keeps_type = is_typed or not is_text
    if keeps_type and _is_number(kind):
        return _convert_numbers(column)
    if keeps_type and (types.is_date(kind) or (types.is_timestamp(kind) and kind.tz is None)):
        dates: Array = column.to_numpy(zero_copy_only=False)
        return dates.astype("datetime64[D]") if types.is_date(kind) else dates
    if _is_list(kind):
        lengths = pyarrow.compute.list_value_length(column).unique().to_pylist()
        if len(lengths) == 1 and lengths[0]:
            flat = convert_arrow_column(pyarrow.compute.list_flatten(column), is_text=is_text, is_typed=is_typed)
            return add_axis(flat, len(column), lengths[0])
    # A timestamp with a time zone stays an object, because a model may use its local hour.
    return convert_values(_list_values(column), is_text=is_text, is_typed=is_typed)


def _convert_numbers(column: Any) -> Array:
    from pyarrow import types

    if not column.null_count or types.is_floating(column.type):
        numbers: Array = column.to_numpy(zero_copy_only=False)
        return numbers
    filled = column.fill_null(False if types.is_boolean(column.type) else 0)
    return np.ma.masked_array(filled.to_numpy(zero_copy_only=False), column.is_null().to_numpy(zero_copy_only=False))


def _list_values(column: Any) -> list[Any]:
    """Return Python values, or an object that describes each value if Python has no type for it."""
    try:
        values: list[Any] = column.to_pylist()
    except (ValueError, OverflowError, NotImplementedError):
        return [{"type": str(column.type)}] * len(column)
    return values


def _is_number(kind: Any) -> bool:
    from pyarrow import types

    return bool(types.is_integer(kind) or types.is_floating(kind) or types.is_boolean(kind))


def _is_list(kind: Any) -> bool:
    from pyarrow import types

    return bool(types.is_list(kind) or types.is_large_list(kind) or types.is_fixed_size_list(kind))
