"""Reads the rows of a file as a saved function gets them: with all columns and their own types."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any

from ensemble_runtime.data.tables.batches import TableReader
from ensemble_runtime.data.tables.file_records import NO_KNOWN_COLUMNS, KnownColumns, RecordBatch, read_csv_records
from ensemble_runtime.data.tables.parsing import Warn
from ensemble_runtime.errors import DataError
from ensemblectl.data.readers.arrow_tables import ParquetReader
from ensemblectl.data.readers.formats import TextFormat
from ensemblectl.data.readers.json_layouts import extract_records
from ensemblectl.data.readers.json_tables import parse_json, read_line_records
from ensemblectl.data.readers.opening import open_content, open_reader
from ensemblectl.data.readers.partitions import parse_partitions
from ensemblectl.data.sources import Source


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
