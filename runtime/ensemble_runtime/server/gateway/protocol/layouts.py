"""Adapts the formats of MLflow's and KServe's clients to the V1 protocol.

These clients send the same table in several JSON layouts, or as CSV. So that one decoder serves them all, each JSON
layout is rewritten as V1 instances, and CSV is read into fields as `ensemblectl predict` reads a file. MLflow's clients
also expect what their model's `predict` returned, so that route selects and flattens its outputs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from enum import Enum, auto
from io import BytesIO
from math import prod
from typing import Any

from ensemble_runtime.config import RuntimeConfig, TensorSpec
from ensemble_runtime.config.labels import list_labels
from ensemble_runtime.config.record_columns import find_binary_output, has_scalar_keys, list_record_keys, order_columns
from ensemble_runtime.config.serving import MlflowPredictions
from ensemble_runtime.config.transforms.spec import find_functions_options
from ensemble_runtime.data.tables.batches import Selection
from ensemble_runtime.data.tables.columns import find_columns
from ensemble_runtime.data.tables.csv.reader import CsvReader, limit_request_columns
from ensemble_runtime.data.tables.decoding import decode_lines
from ensemble_runtime.data.tables.parsing import Warn
from ensemble_runtime.data.tables.sent_requests import EXPECTED_BODY
from ensemble_runtime.data.tables.table_schema import TableSchema
from ensemble_runtime.errors import DataError
from ensemble_runtime.server.gateway.errors import bad_request
from ensemble_runtime.server.gateway.protocol.columns import Field
from ensemble_runtime.server.gateway.protocol.json_pieces import MAX_SPLIT_BYTES, MAX_SPLIT_VALUES
from ensemble_runtime.server.gateway.protocol.json_tensors import DeferredArray, list_elements
from ensemble_runtime.server.gateway.protocol.v1 import BASE64_KEY, describe_field

Record = dict[str, Any]

_FRAME_KEYS = ("dataframe_records", "dataframe_split")

_SOURCE = "the CSV body"
_DELIMITERS = (b",", b";", b"\t", b"|", b"\n", b"\r")

INVOCATIONS_PATH = "/invocations"


class BodyFormat(Enum):
    """The format of a request's body, which the route and the Content-Type determine."""

    V2 = auto()
    V1 = auto()
    EXPLAIN = auto()
    """A V1 body whose records are explained."""
    MLFLOW = auto()
    CSV = auto()
    """A table for MLflow's route."""


class LayoutReader:
    """Finds the rows in the JSON of a request for one signature."""

    def __init__(self, specs: Sequence[TensorSpec], max_rows: int) -> None:
        self._max_rows = max_rows
        self._is_table = all(map(has_scalar_keys, specs))
        self._vector_names = {spec.name for spec in specs if prod(spec.shape) != 1}
        self._order = order_columns(specs) if len(specs) > 1 else None

    def find_rows(self, document: Mapping[str, Any]) -> tuple[str, Any]:
        """Return the key that holds the rows, and its value. A split DataFrame becomes records.

        Raises:
            RequestError: 400 unless exactly one key holds rows.
        """
        if "instances" in document and "inputs" not in document:
            return "instances", document["instances"]
        keys = ["inputs"] if "inputs" in document else [key for key in _FRAME_KEYS if key in document]
        if len(keys) != 1 or "instances" in document:
            raise bad_request(EXPECTED_BODY)
        (key,) = keys
        if key == "dataframe_split":
            return key, self._read_split_frame(document[key])
        return key, document[key]

    def to_records(self, key: str, rows: Any) -> Any:
        """Return rows that are DataFrames or lists of values as records, and any others unchanged.

        Raises:
            RequestError: 400 if they are ragged, or too many.
        """
        if isinstance(rows, DeferredArray):
            return rows if self._order is None else self._name_values(key, rows, self._order)
        if not isinstance(rows, list) or not rows:
            return rows
        if self._read_frame(rows[0]) is not None:
            return self._join_frames(key, rows)
        if isinstance(rows[0], list) and self._order is not None:
            return self._name_values(key, rows, self._order)
        return rows

    def _read_split_frame(self, frame: object) -> Any:
        if not isinstance(frame, dict) or "data" not in frame:
            raise bad_request('dataframe_split: expected {"columns": [NAME, ...], "data": [ROW, ...]}')
        columns = frame.get("columns")
        if columns is None:
            return frame["data"]
        if isinstance(columns, DeferredArray):  # pandas numbers the columns of an array
            columns = self._list_deferred_values("dataframe_split.columns", columns).tolist()
        if not isinstance(columns, list) or not set(map(type, columns)) <= {str, int}:
            raise bad_request("dataframe_split.columns: expected an array of names")
        names = list(map(str, columns))
        repeated = [name for name, count in Counter(names).items() if count > 1]
        if repeated:
            raise bad_request(f"dataframe_split.columns: '{repeated[0][:80]}' is given twice")
        return self._name_values("dataframe_split.data", frame["data"], names)

    def _name_values(self, path: str, rows: object, names: Sequence[str]) -> list[Record]:
        if isinstance(rows, DeferredArray):
            rows = self._list_deferred_values(path, rows).tolist()
        if not isinstance(rows, list):
            raise bad_request(f"{path}: expected an array of rows")
        self._check_row_count(path, len(rows))
        for index, row in enumerate(rows):
            if not isinstance(row, list) or len(row) != len(names):
                raise bad_request(f"{path}[{index}]: expected an array of {len(names)} values, one for each column")
        return [dict(zip(names, row, strict=True)) for row in rows]

    def _list_deferred_values(self, path: str, array: DeferredArray) -> Any:
        shape, _ = array.inspect()
        if prod(shape) > MAX_SPLIT_VALUES:  # each becomes a Python object
            raise bad_request(f"{path}: expected at most {MAX_SPLIT_VALUES} values; send several requests")
        try:
            return list_elements(array, prod(shape)).reshape(shape)
        except ValueError as error:
            raise bad_request(f"{path}: {error}") from None

    def _join_frames(self, key: str, instances: Sequence[object]) -> list[Record]:
        records: list[Record] = []
        for index, instance in enumerate(instances):
            frame = self._read_frame(instance)
            if frame is None:
                raise bad_request(f"{key}[{index}]: expected columns of equal length, like the first instance")
            records += frame
            self._check_row_count(key, len(records))
        return records

    def _read_frame(self, instance: object) -> list[Record] | None:
        """Return the records of an instance that is a DataFrame, as KServe's tree servers read it; otherwise None."""
        if isinstance(instance, list):
            is_records = bool(instance) and all(isinstance(row, dict) and BASE64_KEY not in row for row in instance)
            return instance if is_records else None
        if not isinstance(instance, dict) or not instance:
            return None
        columns = list(instance.values())
        if all(isinstance(column, dict) and BASE64_KEY not in column for column in columns):
            return self._transpose_by_index(instance)
        return self._transpose_lists(instance)

    def _transpose_lists(self, instance: Mapping[str, Any]) -> list[Record] | None:
        """Return the rows of `DataFrame.to_dict("list")`, or None if the instance has another layout."""
        # In TensorFlow Serving's format, an array is the tensor of one row.
        if not self._is_table or not self._vector_names.isdisjoint(instance):
            return None
        if not all(isinstance(column, list | DeferredArray) for column in instance.values()):
            return None
        columns = [self._list_column(name, column) for name, column in instance.items()]
        if len(set(map(len, columns))) > 1:
            return None
        return [dict(zip(instance, row, strict=True)) for row in zip(*columns, strict=True)]

    def _list_column(self, name: str, column: list[Any] | DeferredArray) -> list[Any]:
        path = f"column '{name[:80]}'"
        values = column if isinstance(column, list) else self._list_deferred_values(path, column).tolist()
        self._check_row_count(path, len(values))
        return values

    def _transpose_by_index(self, columns: Mapping[str, Mapping[str, Any]]) -> list[Record]:
        """Return the rows of `DataFrame.to_dict()`, in the order in which their indices first appear."""
        by_index: dict[str, Record] = {}
        for name, column in columns.items():
            for index, value in column.items():
                by_index.setdefault(index, {})[name] = value
        return list(by_index.values())

    def _check_row_count(self, path: str, count: int) -> None:
        if count > self._max_rows:
            raise bad_request(f"{path}: got {count} rows, expected at most {self._max_rows}; send several requests")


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


def name_mlflow_output(config: RuntimeConfig) -> str | None:
    """Return the only output of a response, or None if it has the default ones."""
    predictions = config.serving.mlflow_predictions
    if predictions is MlflowPredictions.LABEL:
        return list_labels(config)[0].name
    if predictions is MlflowPredictions.PROBABILITY:
        binary = find_binary_output(config)
        assert binary is not None  # the configuration is valid
        return binary.name
    return None


def list_flattened_outputs(config: RuntimeConfig) -> frozenset[str]:
    """Return the outputs of which a row is returned as its last value, and not as an array."""
    names = {spec.name for spec in config.request_signature.outputs if spec.shape == (1,)}
    functions = find_functions_options(config)
    if functions is not None and functions.exact_results:
        names.clear()
    binary = find_binary_output(config)
    if config.serving.mlflow_predictions is MlflowPredictions.PROBABILITY and binary is not None and binary.shape:
        names.add(binary.name)
    return frozenset(names)


def choose_body_format(content_type: str) -> BodyFormat:
    """Return the format of a body. Any type but CSV stands for JSON, because clients often send a default."""
    is_csv = content_type.partition(";")[0].strip().lower() == "text/csv"
    return BodyFormat.CSV if is_csv else BodyFormat.MLFLOW
