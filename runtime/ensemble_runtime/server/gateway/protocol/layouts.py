"""Rewrites the JSON layouts of MLflow's and KServe's clients as the instances of the V1 protocol."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from enum import Enum, auto
from math import prod
from typing import Any

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.config.record_columns import has_scalar_keys, order_columns
from ensemble_runtime.data.tables.sent_requests import EXPECTED_BODY
from ensemble_runtime.server.gateway.errors import bad_request
from ensemble_runtime.server.gateway.protocol.json_pieces import MAX_SPLIT_VALUES
from ensemble_runtime.server.gateway.protocol.json_tensors import DeferredArray, list_elements
from ensemble_runtime.server.gateway.protocol.v1 import BASE64_KEY

Record = dict[str, Any]

_FRAME_KEYS = ("dataframe_records", "dataframe_split")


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
