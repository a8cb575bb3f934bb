"""Reads the records that `score` and `predict` send to saved functions, and their IDs.

A record has every column of its file. The sample only supplies the types that a CSV file lacks.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from typing import Any

from ensemble_runtime.data.tables.batches import Batch, Selection
from ensemble_runtime.data.tables.columns import find_columns, format_names, list_columns_of_types, list_json_columns
from ensemble_runtime.data.tables.file_records import KnownColumns, RecordBatch
from ensemble_runtime.data.tables.parsing import Warn, ignore_warning
from ensemble_runtime.data.tables.table_schema import match_ids
from ensemble_runtime.errors import DataError
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.data.inputs import DataOptions
from ensemblectl.data.readers.formats import TextFormat, get_format
from ensemblectl.data.readers.opening import open_content
from ensemblectl.data.records import read_records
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
        if options.columns or hidden:
            batch = _select_keys(batch, map_keys)
        yield _parse_cells(batch, json_columns) if json_columns else batch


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
    """Return the keys to send, each with its name in the file. `--columns` may stand for the sample's by position."""
    if not chosen:
        omitted = set(find_columns(hidden, keys).values()).difference(server.record_keys)
        return {key: key for key in keys if key not in omitted}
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
