"""Turns the nested values in the records of a V1 or an MLflow request into the texts of their columns. Pure.

After this step the records are flat, and take the same path as those of any table.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from ensemble_runtime.config.record_columns import list_record_keys
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.data.tables.columns import find_columns, list_json_columns
from ensemble_runtime.data.tables.json_values import MAX_DEPTH
from ensemble_runtime.server.gateway.errors import bad_request
from ensemble_runtime.server.gateway.protocol.json_tensors import DeferredArray
from ensemble_runtime.server.gateway.protocol.layouts import LayoutReader

# orjson would write infinity as null.
_dump = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), default=DeferredArray.load).encode


class JsonColumnReader(LayoutReader):
    """Finds the rows for a signature in which some input has `encoding: JSON`."""

    def __init__(self, specs: Sequence[ItemSpec], max_rows: int) -> None:
        super().__init__(specs, max_rows)
        self._keys = [key for spec in specs for key in list_record_keys(spec)]
        self._json_keys = set(list_json_columns(specs))
        if len(specs) == 1:
            self._order = self._keys

    def find_rows(self, document: Mapping[str, Any]) -> tuple[str, Any]:
        """See `LayoutReader.find_rows`."""
        key, rows = super().find_rows(document)
        try:
            rows = _load(rows)
            if isinstance(rows, dict):
                return key, self._encode_columns(rows)
            if isinstance(rows, list) and rows:
                return key, self._encode_records(self._list_records(key, rows))
        except RecursionError:
            raise bad_request(f"{key}: expected at most {MAX_DEPTH} levels of nesting") from None
        except ValueError as error:
            raise bad_request(f"{key}: {error}") from None
        return key, rows

    def _name_values(self, path: str, rows: object, names: Sequence[str]) -> list[dict[str, Any]]:
        try:
            rows = _load(rows)  # unlike those of a tensor, its rows may differ in length
        except ValueError as error:
            raise bad_request(f"{path}: {error}") from None
        return super()._name_values(path, rows, names)

    def _list_records(self, key: str, rows: list[Any]) -> list[dict[str, Any]]:
        self._check_row_count(key, len(rows))
        if all(isinstance(row, dict) for row in rows):
            return rows
        if len(self._keys) == 1 and key != "dataframe_split":
            return [{self._keys[0]: row} for row in rows]
        if self._order is None or isinstance(rows[0], dict):
            raise bad_request(f"{key}: expected an object for each record")
        return self._name_values(key, rows, self._order)

    def _find_json_names(self, names: Collection[str]) -> set[str]:
        return {name for key, name in find_columns(self._keys, names).items() if key in self._json_keys}

    def _encode_records(self, records: list[dict[str, Any]]) -> list[dict[str, Any]]:
        names = self._find_json_names(set().union(*records))
        for record in records:
            for name in names.intersection(record):
                record[name] = _dump(record[name])
        return records

    def _encode_columns(self, columns: dict[str, Any]) -> dict[str, Any]:
        for name in self._find_json_names(columns):
            values = _load(columns[name])
            if not isinstance(values, list):
                raise bad_request(f"inputs: '{name}': expected an array with one value for each record")
            self._check_row_count("inputs", len(values))
            columns[name] = list(map(_dump, values))
        return columns


def _load(value: Any) -> Any:
    return value.load() if isinstance(value, DeferredArray) else value
