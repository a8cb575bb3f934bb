"""Reads a CSV body as `ensemblectl predict` reads a file, and returns its columns as the fields of a request."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from io import BytesIO
from typing import Any

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.config.record_columns import list_record_keys
from ensemble_runtime.data.tables.batches import Selection
from ensemble_runtime.data.tables.columns import find_columns
from ensemble_runtime.data.tables.csv_tables import CsvReader, limit_request_columns
from ensemble_runtime.data.tables.decoding import decode_lines
from ensemble_runtime.data.tables.parsing import Warn
from ensemble_runtime.data.tables.table_schema import TableSchema
from ensemble_runtime.errors import DataError
from ensemble_runtime.server.gateway.errors import bad_request
from ensemble_runtime.server.gateway.protocol.columns import Field
from ensemble_runtime.server.gateway.protocol.json_pieces import MAX_SPLIT_BYTES, MAX_SPLIT_VALUES
from ensemble_runtime.server.gateway.protocol.v1 import describe_field

_SOURCE = "the CSV body"
_DELIMITERS = (b",", b";", b"\t", b"|", b"\n", b"\r")


class CsvBodyReader:
    """Reads the tables for one signature. Threads may share it."""

    def __init__(
        self, specs: Sequence[TensorSpec], max_rows: int, optional_columns: Collection[str], id_column: str | None
    ) -> None:
        self._specs = specs
        self._max_rows = max_rows
        self._max_columns = limit_request_columns(specs)
        self._optional_columns = list(optional_columns)
        self._id_columns = [] if id_column is None else [id_column]

    def read_fields(self, body: bytes, warn: Warn) -> dict[str, Field]:
        """Return the columns that the inputs read, and the ID column. `warn` receives each guess.

        Raises:
            RequestError: 400 if the table is malformed or too large, or lacks a column.
        """
        if len(body) > MAX_SPLIT_BYTES or sum(map(body.count, _DELIMITERS)) > 2 * MAX_SPLIT_VALUES:
            limits = f"{MAX_SPLIT_BYTES >> 20} MiB and {MAX_SPLIT_VALUES} values"
            raise bad_request(f"{_SOURCE}: expected at most {limits}; send several requests")
        try:
            lines = decode_lines(BytesIO(body), _SOURCE)
            reader = CsvReader(
                lines, _SOURCE, None, warn, is_streamed=True, max_rows=self._max_rows, max_columns=self._max_columns
            )
            columns = self._read_columns(reader, self._select_columns(reader, warn))
        except DataError as error:
            raise bad_request(error.message[:1000]) from None
        return {name: describe_field(values) for name, values in columns.items()}

    def _select_columns(self, reader: CsvReader, warn: Warn) -> Selection:
        present = find_columns(self._optional_columns, reader.names)
        omitted = set(self._optional_columns) - present.keys()
        specs = []
        for spec in self._specs:
            keys = list_record_keys(spec)
            positions = [position for position, key in enumerate(keys) if key not in omitted]
            if len(positions) == len(keys):
                specs.append(spec)
            elif positions:
                specs.append(spec.select_columns(positions))
        ids = list(find_columns(self._id_columns, reader.names))
        return TableSchema(specs or self._specs, warn=warn, ids=ids, reports_ignored=False).select(reader)

    def _read_columns(self, reader: CsvReader, selection: Selection) -> dict[str, list[Any]]:
        if reader.is_empty:
            raise DataError(f"{_SOURCE}: the table has no rows")
        columns: dict[str, list[Any]] = {}
        for batch in reader.read(selection):
            if batch.errors:
                raise DataError(f"{_SOURCE}: {next(iter(batch.errors.values()))}")
            values = dict(zip(selection.ids, batch.ids, strict=True))
            values |= {name: column.tolist() for name, column in batch.columns.items()}
            for name, column in values.items():
                columns.setdefault(name, []).extend(column)
        return columns
