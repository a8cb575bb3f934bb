"""Reads the rows of a file as the records that saved functions get, and their IDs.

A function may read any field, so a record has every column of its file, in the file's own types. The sample only
supplies the types that a CSV file lacks.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import cache, partial
from typing import Any

from ensemble_runtime.data.tables.batches import Batch, Selection, TableReader
from ensemble_runtime.data.tables.columns import find_columns, format_names, list_columns_of_types, list_json_columns
from ensemble_runtime.data.tables.file_records import NO_KNOWN_COLUMNS, KnownColumns, RecordBatch, read_csv_records
from ensemble_runtime.data.tables.parsing import Warn, ignore_warning
from ensemble_runtime.data.tables.table_schema import match_ids
from ensemble_runtime.errors import DataError
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.data.inputs import DataOptions
from ensemblectl.data.readers.arrow_tables import ParquetReader
from ensemblectl.data.readers.formats import TextFormat, get_format
from ensemblectl.data.readers.json_layouts import extract_records
from ensemblectl.data.readers.json_tables import parse_json, read_line_records
from ensemblectl.data.readers.opening import open_content, open_reader
from ensemblectl.data.readers.partitions import parse_partitions
from ensemblectl.data.sources import Source, spell_ids
from ensemblectl.util.messages import note

_RECORD_KINDS = ("lines", "json", "parquet")


def can_send_records(sources: Sequence[Source], server: ServedModel) -> bool:
    """Return whether some files are sent as records. NumPy files, and arrays spread over CSV columns, need tensors."""
    if not server.takes_records or any(get_format(source.name) in ("npy", "npz") for source in sources):
        return False
    kind = _detect_kind(sources[0], TextFormat())
    if kind == "table":
        return all(tensor.columns for tensor in server.inputs)
    return kind in _RECORD_KINDS


def _detect_kind(source: Source, text_format: TextFormat) -> str:
    with source.open_stream() as stream:
        try:
            return open_content(stream, source.name, text_format.encoding, is_streamed=True).kind
        except DataError:  # the reader reports it, unless the user has named the encoding
            return get_format(source.name) or "table"


def read_function_records(
    source: Source,
    server: ServedModel,
    options: DataOptions,
    ids: Sequence[str],
    warn: Warn,
    *,
    builds_frames: bool = False,
) -> Iterator[RecordBatch]:
    """Yield the records of a file, without the columns `ids` unless the sample or the user names them.

    With `builds_frames`, the caller converts the columns to the sample's dtypes.

    Raises:
        DataError: The file is malformed in a way that affects more than single rows.
    """
    read_keys = [key for tensor in server.inputs for key in tensor.json_only_keys]
    named = {*server.record_keys, *read_keys, *options.columns}
    hidden = [name for name in ids if name not in named]
    is_csv = _detect_kind(source, options.text_format) == "table"
    json_columns = list_json_columns(server.inputs) if is_csv else []

    @cache
    def map_keys(keys: tuple[str, ...]) -> dict[str, str]:
        return _map_keys(keys, server, options.columns, hidden, is_table=is_csv)

    known = replace(_list_known_columns(server), casts_numbers=builds_frames)
    for batch in read_records(source, options.text_format, warn, known):
        if batch.read_columns is None:
            batch = _name_values(batch, server.record_keys)
        if options.columns or hidden or (is_csv and _has_other_spellings(batch, server)):
            batch = _select_keys(batch, map_keys)
        yield _parse_cells(batch, json_columns) if json_columns else batch


def _has_other_spellings(batch: RecordBatch, server: ServedModel) -> bool:
    if batch.read_columns is None:  # the names of its folders have added columns
        return True
    return any(key != name for key, name in find_columns(server.record_keys, batch.read_columns()).items())


def _list_known_columns(server: ServedModel) -> KnownColumns:
    texts: dict[str, Sequence[str]] = {}
    numbers = list_columns_of_types(server.inputs, "Float", "Integer", "Boolean")
    for tensor in server.inputs:
        words = tensor.literal_values or {}
        for name in tensor.columns:
            if tensor.datatype == "BYTES" and name not in numbers:
                texts[name] = words.get(name, ())
    return KnownColumns(texts, numbers, list_columns_of_types(server.inputs, "Date", "Timestamp"))


def _name_values(batch: RecordBatch, keys: Sequence[str]) -> RecordBatch:
    """Give a JSON value that is no object the sample's keys, as a server does. One that does not fit is a bad row."""
    records = {}
    errors = dict(batch.errors)
    for row, value in zip(batch.rows, batch.list_records(), strict=True):
        if isinstance(value, dict):
            records[row] = value
        elif len(keys) == 1:
            records[row] = {keys[0]: value}
        elif isinstance(value, list) and len(value) == len(keys):
            records[row] = dict(zip(keys, value, strict=True))
        else:
            errors[row] = f"record {row}: expected an object, or an array of {len(keys)} values"
    return RecordBatch(list(records), list(records.values()).copy, errors=errors)


def _map_keys(
    keys: Sequence[str], server: ServedModel, chosen: Sequence[str], hidden: Sequence[str], *, is_table: bool
) -> dict[str, str]:
    """Return the keys to send, each with its name in the file. `--columns` may stand for the sample's by position.

    As in a request, a CSV header may spell a key of the sample differently.
    """
    spelled = find_columns(server.record_keys, keys) if is_table else {}
    sample_keys = {name: key for key, name in spelled.items()}
    if not chosen:
        omitted = set(find_columns(hidden, keys).values()).difference(server.record_keys, sample_keys)
        return {sample_keys.get(name, name): name for name in keys if name not in omitted}
    spellings = find_columns(chosen, keys)
    missing = [name for name in chosen if name not in spellings]
    if missing and is_table:
        raise DataError(f"--columns: there is no '{missing[0]}'; the data has {format_names(keys)}")
    is_positional = len(chosen) == len(server.record_keys) and set(chosen) != set(server.record_keys)
    names = server.record_keys if is_positional else chosen
    return {name: spellings[column] for name, column in zip(names, chosen, strict=True) if column in spellings}


def _select_keys(batch: RecordBatch, map_keys: Callable[[tuple[str, ...]], Mapping[str, str]]) -> RecordBatch:
    def select(values: Mapping[str, Any]) -> dict[str, Any]:
        return {key: values[name] for key, name in map_keys(tuple(values)).items()}

    read_columns = batch.read_columns
    return RecordBatch(
        batch.rows,
        lambda: list(map(select, batch.list_records())),
        errors=batch.errors,
        read_columns=read_columns and (lambda: select(read_columns())),
    )


def _parse_cells(batch: RecordBatch, names: Sequence[str]) -> RecordBatch:
    """Parse the CSV cells of the columns in which the sample had nested values. One that is no JSON stays text."""
    records = batch.list_records()
    for record in records:
        for name in names:
            if isinstance(record.get(name), str):
                with suppress(ValueError, RecursionError):
                    record[name] = json.loads(record[name])
    return replace(batch, list_records=records.copy, build_frame=None, read_columns=None)


def read_ids(source: Source, ids: Sequence[str], text_format: TextFormat) -> Iterator[Batch]:
    """Yield batches with only the ID columns, as the file spells them.

    Raises:
        DataError: The file lacks one.
    """
    with source.open(text_format, ignore_warning) as reader:
        if not reader.is_empty:
            yield from reader.read(Selection([], match_ids(ids, reader.names, may_lack_names=reader.is_sparse)))


def read_all_records(
    sources: Sequence[Source], server: ServedModel, options: DataOptions, id_column: str | None
) -> tuple[list[Any], list[str]]:
    """Return the records of all sources, and their IDs if there is a column for those.

    Raises:
        DataError: A row is malformed, or there are none.
    """
    id_columns = [] if id_column is None else [id_column]
    warn = cache(note)
    records = []
    ids = []
    for source in sources:
        for batch in read_function_records(source, server, options, id_columns, warn):
            if batch.errors:
                raise DataError(f"{source.name}: {next(iter(batch.errors.values()))}")
            records += batch.list_records()
        if id_columns:
            for id_batch in read_ids(source, id_columns, options.text_format):
                ids += spell_ids(id_batch.ids[0])
    if not records:
        raise DataError(f"{sources[0].name}: the table has no rows")
    if id_columns and len(ids) != len(records):
        raise DataError(f"--id: some records are no objects, and have no '{id_column}'; remove the option")
    return records, ids


def read_records(
    source: Source,
    text_format: TextFormat,
    warn: Warn,
    known: KnownColumns = NO_KNOWN_COLUMNS,
    *,
    may_be_one_record: bool = False,
) -> Iterator[RecordBatch]:
    """Yield all rows of a CSV, JSON, JSON Lines or Parquet file. Hive partitions are further columns of text.

    Args:
        source: The file.
        text_format: The user's overrides for text files.
        warn: Receives each assumption, such as a skipped title.
        known: The types of a CSV file's columns, if a sample has shown them.
        may_be_one_record: Whether a JSON object of lists is one record, and not a list for each column.

    Raises:
        DataError: The file is malformed in a way that affects more than single rows, or holds arrays.
    """
    partitions = parse_partitions(source.partitions)
    with source.open_stream() as stream:
        content = open_content(stream, source.name, text_format.encoding, is_streamed=True)
        batches: Iterator[RecordBatch]
        match content.kind:
            case "table":
                batches = _read_csv(source, text_format, warn, known)
            case "lines":
                batches = read_line_records(content.lines)
            case "json":
                batches = _read_document("".join(content.lines), source.name, may_be_one_record=may_be_one_record)
            case "parquet":
                batches = ParquetReader(content.stream, source.name, source.row_groups).read_records()
            case _:
                raise DataError(
                    f"{source.name}: got an array, expected records; save them as JSON Lines, JSON, CSV or Parquet"
                )
        for batch in batches:
            yield _add_partitions(batch, partitions) if partitions else batch


def _read_csv(source: Source, text_format: TextFormat, warn: Warn, known: KnownColumns) -> Iterator[RecordBatch]:
    with ExitStack() as streams:

        def open_csv(warn: Warn) -> TableReader:
            stream = streams.enter_context(source.open_stream())
            return open_reader(stream, source.name, text_format, warn, is_streamed=True)

        yield from read_csv_records(open_csv, warn, known)


def _read_document(text: str, source: str, *, may_be_one_record: bool) -> Iterator[RecordBatch]:
    if not text.strip():
        return
    records, is_table = extract_records(parse_json(text, source), source, may_be_one_record=may_be_one_record)
    yield RecordBatch(range(len(records)), records.copy, partial(_build_frame, records) if is_table else None)


def _build_frame(records: Sequence[Any]) -> Any:
    import pandas

    return pandas.DataFrame(records)


def _add_partitions(batch: RecordBatch, partitions: Mapping[str, str | None]) -> RecordBatch:
    """Add the columns of the folder names. A column of the file takes precedence."""

    def list_records() -> list[Any]:
        return [{**partitions, **record} if isinstance(record, dict) else record for record in batch.list_records()]

    def build_frame() -> Any:
        assert batch.build_frame is not None
        frame = batch.build_frame()
        return frame.assign(**{name: value for name, value in partitions.items() if name not in frame})

    return replace(batch, list_records=list_records, build_frame=batch.build_frame and build_frame, read_columns=None)
