"""Opens the reader for a file, selects a run's columns, and reads whole sources into memory."""

from __future__ import annotations

import io
import posixpath
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, Any

from numpy.typing import NDArray

from ensemble_runtime.data.tables.batches import Batch, Selection, TableReader, concatenate_columns, read_columns
from ensemble_runtime.data.tables.column_values import spell_id
from ensemble_runtime.data.tables.columns import match_columns
from ensemble_runtime.data.tables.parsing import TextColumns, Warn, ignore_warning
from ensemble_runtime.data.tables.table_schema import TableSchema
from ensemble_runtime.errors import DataError
from ensemble_runtime.util.filesystems import storage_errors
from ensemblectl.data.listing import DataFile
from ensemblectl.data.path_columns import Folder, attach_folder
from ensemblectl.data.readers.formats import (
    TextFormat,
    get_format,
)
from ensemblectl.data.readers.opening import open_reader
from ensemblectl.data.readers.partitions import PartitionedReader, parse_partitions


@dataclass(frozen=True)
class Source:
    """A table file, or some of its rows. It can be opened repeatedly."""

    name: str
    """Its name in messages, which may hold partition folders and the suffix of its format."""
    open_stream: Callable[[], AbstractContextManager[IO[bytes]]]
    """Returns a seekable stream."""
    folder: Folder
    """The folder to which the paths in its cells are relative."""
    partitions: str = ""
    """The relative name whose folders may be Hive partitions."""
    row_groups: Sequence[int] = ()
    """The row groups to read from a Parquet file."""
    rows: range | None = None
    """The rows to read from a .npy file."""

    @classmethod
    def from_bytes(cls, content: bytes, name: str) -> Source:
        """Describe a file that is in memory. `name` is its local path, if it has one."""
        return cls(name, lambda: io.BytesIO(content), Folder(str(Path(name).parent.absolute())))

    @classmethod
    def from_file(cls, file: DataFile) -> Source:
        """Describe a listed file."""

        @contextmanager
        def open_stream() -> Iterator[IO[bytes]]:
            with storage_errors(file.name), file.filesystem.open(file.path, "rb") as stream:
                yield stream

        # Standard input is listed as a temporary copy.
        folder = str(Path.cwd()) if file.name == "-" else posixpath.dirname(file.path)
        return cls(file.name, open_stream, Folder(folder, file.filesystem), file.name)

    @contextmanager
    def open(self, text_format: TextFormat, warn: Warn, *, is_streamed: bool = True) -> Iterator[TableReader]:
        """Open the reader of its format. Unless it `is_streamed`, a CSV file is one batch.

        Raises:
            DataError: The format is unsupported, or the start of the file is malformed.
            StorageError: The file cannot be read.
        """
        with self.open_stream() as stream:
            reader = open_reader(
                stream,
                self.name,
                text_format,
                warn,
                is_streamed=is_streamed,
                row_groups=self.row_groups,
                rows=self.rows,
            )
            values = parse_partitions(self.partitions)
            yield PartitionedReader(reader, values) if values else reader


def select_from(schema: TableSchema, reader: TableReader) -> Selection:
    """Select a run's columns, and name the file in an error."""
    try:
        return schema.select(reader)
    except DataError as error:
        raise DataError(f"{reader.source}: {error}") from error


def resolve_schema(schema: TableSchema, sources: Sequence[Source], text_format: TextFormat) -> None:
    """Let the first file determine the columns, so that all shards and resumed runs agree.

    JSON Lines omit missing values, so a key may first appear in a later line or file.

    Raises:
        DataError: Columns are missing, or the mapping is ambiguous.
    """
    failure = None
    for source in sources:
        if get_format(source.name) == "npy":  # one array has no columns
            continue
        with source.open(text_format, ignore_warning) as reader:
            if reader.is_empty:
                continue
            error = _scan_for_columns(schema, reader)
        if error is None:
            return
        if not reader.is_sparse:
            raise error
        failure = error if reader.names else failure or DataError(f"{source.name}: no line is a valid JSON object")
    if failure is not None:
        raise failure


def _scan_for_columns(schema: TableSchema, reader: TableReader) -> DataError | None:
    """Select the columns, reading ahead as long as that finds further ones. Return the error if that fails."""
    while True:
        try:
            select_from(schema, reader)
        except DataError as error:
            if not reader.scan_names():
                return error
        else:
            return None


def read_batches(
    source: Source, schema: TableSchema, text_format: TextFormat, warn: Warn
) -> Iterator[tuple[Batch, Selection]]:
    """Stream a source's rows, once `resolve_schema` has run."""
    with source.open(text_format, warn) as reader:
        if reader.is_empty:
            return
        selection = select_from(schema, reader)
        for batch in reader.read(selection):
            yield replace(batch, columns=attach_folder(batch.columns, selection.paths, source.folder)), selection


def read_selected_columns(
    sources: Sequence[Source], schema: TableSchema, text_format: TextFormat, warn: Warn
) -> dict[str, NDArray[Any]]:
    """Read the columns of a run into memory, from all sources in order.

    Raises:
        DataError: A row is malformed, there are no rows, or the columns do not match.
    """
    return read_identified_columns(sources, schema, text_format, warn)[0]


def read_identified_columns(
    sources: Sequence[Source], schema: TableSchema, text_format: TextFormat, warn: Warn
) -> tuple[dict[str, NDArray[Any]], list[str]]:
    """Like `read_selected_columns`, and also return the values of the schema's ID column, if it has one."""
    tables = []
    ids: list[str] = []

    def collect_ids(batch: Batch) -> None:
        for values in batch.ids:
            ids.extend(spell_ids(values))

    for source in sources:
        with source.open(text_format, warn, is_streamed=False) as reader:
            if reader.is_sparse and not schema.is_resolved:
                resolve_schema(schema, sources, text_format)
            if not reader.is_empty:
                selection = select_from(schema, reader)
                columns = read_columns(reader, selection, collect_ids)
                tables.append(attach_folder(columns, selection.paths, source.folder))
    return _join_tables(tables, sources), ids


def spell_ids(values: Any) -> list[str]:
    """Return one of a `Batch`'s ID columns as strings, which are empty for missing IDs."""
    if not isinstance(values, list):
        values = values.to_pylist() if hasattr(values, "to_pylist") else values.tolist()
    ids = []
    for value in values:
        if value is None or value != value:  # only NaN differs from itself
            ids.append("")
        else:
            ids.append(spell_id(value) or str(value))
    return ids


def read_all_columns(
    sources: Sequence[Source], is_text: TextColumns, text_format: TextFormat, warn: Warn
) -> dict[str, NDArray[Any]]:
    """Read every column of the first source into memory, from all sources in order. No column's type is an error.

    Raises:
        DataError: A row is malformed, there are no rows, or a later source lacks a column.
    """
    tables: list[dict[str, NDArray[Any]]] = []
    for source in sources:
        with source.open(text_format, warn, is_streamed=False) as reader:
            if reader.is_empty:
                continue
            if tables:
                columns = list(tables[0]) if reader.is_sparse else match_columns(list(tables[0]), reader.names)
            else:
                columns = _scan_all_names(sources, text_format) if reader.is_sparse else list(reader.names)
            tables.append(read_columns(reader, Selection(columns, is_text=is_text)))
    return _join_tables(tables, sources)


def _scan_all_names(sources: Sequence[Source], text_format: TextFormat) -> list[str]:
    names: dict[str, None] = {}
    for source in sources:
        with source.open(text_format, ignore_warning) as reader:
            while reader.scan_names():
                pass
            names |= dict.fromkeys(reader.names)
    return list(names)


def _join_tables(tables: Sequence[dict[str, NDArray[Any]]], sources: Sequence[Source]) -> dict[str, NDArray[Any]]:
    if not tables:
        raise DataError(f"{sources[0].name}: the table has no rows")
    if len(set(map(len, tables))) > 1:
        raise DataError("--data: the files have different numbers of columns or arrays; read them one at a time")
    return concatenate_columns(tables)
