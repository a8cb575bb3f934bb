"""Parses the JSON requests of an ensemble whose saved functions get each record as it was sent.

The gateway does not judge a record's keys or values, because only the functions know what they accept. Files and
large tensors still travel as inputs. A body that has no records, such as one with whole tensors, is parsed as usual.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import takewhile
from typing import Any

from ensemble_runtime.config import ColumnType, RuntimeConfig
from ensemble_runtime.config.records import list_record_keys
from ensemble_runtime.config.transforms.functions import LIST_KEY
from ensemble_runtime.config.transforms.spec import find_functions_options
from ensemble_runtime.gateway.errors import RequestError, bad_request
from ensemble_runtime.gateway.items.parser import ItemParser
from ensemble_runtime.gateway.protocol import v1
from ensemble_runtime.gateway.protocol.explain_request import EXPLAIN_PARAMETER
from ensemble_runtime.gateway.protocol.json_tensors import CHUNK_BYTES, DeferredArray
from ensemble_runtime.gateway.protocol.layouts import BodyFormat, LayoutReader, Record
from ensemble_runtime.gateway.protocol.parser import InferRequest
from ensemble_runtime.gateway.protocol.row_ids import spell_ids
from ensemble_runtime.tables.columns import find_columns
from ensemble_runtime.tables.json_values import MAX_DEPTH
from ensemble_runtime.tables.sent_records import pack_record

_SCALAR_TYPES = (float, int, str, bool)


class RecordParser(ItemParser):
    """Validates requests for the transform Functions with `sentRecords`."""

    keeps_integers = True

    def __init__(self, config: RuntimeConfig, max_rows: int) -> None:
        super().__init__(config, max_rows)
        signature = config.request_signature
        self._record_layouts = LayoutReader(signature.inputs, max_rows)
        keys_by_input = [list_record_keys(spec) for spec in signature.inputs]
        self._keys = frozenset[str]().union(*keys_by_input)
        options = find_functions_options(config)
        self._has_list_records = options is not None and options.list_records
        optional, _ = self._record_settings
        self._keys_by_input = [keys for keys in keys_by_input if not set(keys).issubset(optional)]
        """The keys of each input that a record cannot omit altogether."""
        self._has_nested_values = any(spec.is_json for spec in signature.inputs)
        self._text_inputs = [spec for spec in signature.inputs if ColumnType.TEXT in (spec.column_types or ())]
        # `save` declares files and tensors before the tables, so they keep their indices in this parser.
        tensors = tuple(takewhile(lambda spec: not spec.columns, signature.inputs))
        self._tensor_names = [spec.name for spec in tensors]
        self._tensor_parser = ItemParser(config, max_rows, replace(signature, inputs=tensors)) if tensors else None

    def _read_rows(self, document: dict[str, Any], size: int, body_format: BodyFormat) -> tuple[str, InferRequest]:
        records = None
        if body_format is not BodyFormat.EXPLAIN and not _asks_for_explanations(document):
            with suppress(RequestError):  # the usual parser reports it
                key, rows = self._record_layouts.find_rows(document)
                records = self._list_records(key, rows, body_format)
        if records is None:
            return super()._read_rows(document, size, body_format)

        respelled = list(map(self._respell_keys, records))
        if self._may_hold_whole_inputs(respelled[0]):
            with suppress(RequestError):
                copies = [dict(record) for record in records]  # the usual parser rewrites nested values in place
                return key, super()._read_rows({"instances": copies}, size, body_format)[1]
        try:
            return key, self._build_request(key, respelled, size)
        except RecursionError:
            raise bad_request(f"{key}: expected at most {MAX_DEPTH} levels of nesting") from None
        except ValueError as error:
            raise bad_request(f"{key}: {error}") from None

    def _list_records(self, key: str, rows: Any, body_format: BodyFormat) -> list[Record] | None:
        """Return the rows of any layout as records, or None if they are something else."""
        may_be_columns = key == "inputs" or body_format is BodyFormat.MLFLOW
        if self._has_list_records and isinstance(rows, list | DeferredArray):
            rows = list(map(_wrap_list, _load_arrays(rows)))
        elif isinstance(rows, dict) and may_be_columns:
            rows = _transpose_columns(rows, self._max_rows)
        elif not self._has_nested_values and not _begins_with_scalar(rows):  # such a record is no DataFrame
            rows = self._record_layouts.to_records(key, rows)
        if not isinstance(rows, list) or not 1 <= len(rows) <= self._max_rows:
            return None
        if not all(isinstance(row, dict) for row in rows):
            return None
        has_v2_tensors = key == "inputs" and rows[0].keys() >= {"name", "shape", "datatype"}
        return None if has_v2_tensors else rows

    def _respell_keys(self, record: Record) -> Record:
        """Return a record with the spelling of `data` for keys that differ only in case or punctuation."""
        if record.keys() >= self._keys or record.keys() <= self._keys:
            return record
        matches = find_columns(sorted(self._keys.difference(record)), record.keys() - self._keys)
        names = {spelling: name for name, spelling in matches.items()}
        return {names.get(key, key): value for key, value in record.items()}

    def _may_hold_whole_inputs(self, record: Record) -> bool:
        """Return whether other keys may stand for an input, such as its own name, or `b64` for the only file."""
        if record.keys() <= self._keys:
            return False
        return any(map(record.keys().isdisjoint, self._keys_by_input))

    def _build_request(self, key: str, records: list[Record], size: int) -> InferRequest:
        request = InferRequest(len(records), ())
        has_large_records = size > CHUNK_BYTES * len(records)
        if self._tensor_parser is not None and (self.accepts_files or has_large_records):
            tensors = self._remove_tensors(key, records)
            request = self._tensor_parser._map_fields(v1.read_fields(key, tensors, self._specs, self._max_rows))
        if size > CHUNK_BYTES:
            records = list(map(_load_arrays, records))
        self._check_text_sizes(records, size)
        request.records = list(map(pack_record, records))

        _, id_column = self._record_settings
        if id_column is not None:
            for name in find_columns([id_column], set[str]().union(*records)).values():
                request.row_ids = spell_ids([record.get(name) for record in records])
        return request

    def _remove_tensors(self, key: str, records: Sequence[Record]) -> list[Record]:
        tensors = []
        for row, record in enumerate(records):
            try:
                tensors.append({name: record.pop(name) for name in self._tensor_names})
            except KeyError as error:
                raise bad_request(f"{key}[{row}]: missing the key {error}; expected a file or a tensor") from None
        return tensors

    def _check_text_sizes(self, records: Sequence[Record], size: int) -> None:
        for spec in self._text_inputs:
            if size <= spec.itemsize:
                continue
            for name in spec.columns or ():
                if any(_measure_value(record.get(name)) > spec.itemsize for record in records):
                    raise ValueError(f"'{name}': expected at most {spec.itemsize} bytes; raise `maxBytes`")


def _wrap_list(row: Any) -> Any:
    """Return a record that is a bare list under the key of its only input."""
    return row if isinstance(row, dict) else {LIST_KEY: row}


def _begins_with_scalar(rows: Any) -> bool:
    """Return whether the first row is an object whose first value is not a container."""
    if type(rows) is not list or not rows or type(rows[0]) is not dict:
        return False
    return type(next(iter(rows[0].values()), None)) in _SCALAR_TYPES


def _measure_value(value: Any) -> int:
    """Return the bytes of a text, or about those of another value's JSON."""
    return len(str(value).encode())


def _asks_for_explanations(document: Mapping[str, Any]) -> bool:
    parameters = document.get("params") or document.get("parameters")
    return isinstance(parameters, dict) and parameters.get(EXPLAIN_PARAMETER) is True


def _transpose_columns(columns: Mapping[str, Any], max_rows: int) -> list[Record] | None:
    try:
        values = list(map(_load_arrays, columns.values()))
    except (ValueError, RecursionError):
        return None
    if not all(isinstance(column, list) for column in values):
        return None
    lengths = set(map(len, values))
    if len(lengths) != 1 or max(lengths) > max_rows:
        return None
    return [dict(zip(columns, row, strict=True)) for row in zip(*values, strict=True)]


def _load_arrays(value: Any) -> Any:
    """Return a value of a large document with lists in place of its deferred arrays."""
    if isinstance(value, dict):
        return {key: _load_arrays(item) for key, item in value.items()}
    if isinstance(value, list):
        return list(map(_load_arrays, value))
    return value.load() if isinstance(value, DeferredArray) else value
