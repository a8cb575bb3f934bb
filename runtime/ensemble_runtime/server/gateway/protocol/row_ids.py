"""Reads the IDs by which clients later find their requests and rows in the prediction log."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping

import orjson

from ensemble_runtime.data.tables.column_values import RowIds, spell_id
from ensemble_runtime.server.gateway.errors import RequestError, bad_request
from ensemble_runtime.server.gateway.protocol.columns import DISCARDED, Field, InputPart
from ensemble_runtime.server.gateway.protocol.json_tensors import list_elements
from ensemble_runtime.util.trace_context import TRACE_HEADERS

REQUEST_ID_HEADER = "x-request-id"
REQUEST_HEADERS = (*TRACE_HEADERS, REQUEST_ID_HEADER)
"""The headers that identify one request, and so differ in each."""
ROW_IDS_PARAMETER = "row_ids"


def spell_ids(values: Iterable[object]) -> RowIds:
    """Return the IDs in the values of a column."""
    return tuple(map(spell_id, values))


def read_id_field(name: str, field: Field, rows: int) -> RowIds:
    """Return the IDs in a column, or none if it is binary.

    Raises:
        RequestError: 400 unless it has one value for each row.
    """
    if field.gaps is not None:
        return spell_ids(field.gaps.fill(name))
    if field.shape[0] != rows or field.width != 1:
        raise _describe_wrong_count(name, rows)
    if field.size is not None:
        return ()
    try:
        values = list_elements(field.data, rows).tolist()
        return spell_ids(map(orjson.loads, values) if field.has_json_elements else values)
    except ValueError:
        raise _describe_wrong_count(name, rows) from None


def describe_id_part(name: str, field: Field, buffer: int) -> InputPart:
    """Return the part for a binary ID column, which will arrive in the staging buffer `buffer`."""
    assert field.datatype is not None  # every V2 tensor has one
    return InputPart(name, DISCARDED, 0, 1, field.datatype, buffer, field.has_json_elements)


def read_id_part(part: InputPart, rows: int, buffers: Mapping[int, bytearray]) -> RowIds:
    """Return the IDs in a binary column that has arrived.

    Raises:
        RequestError: 400 unless it has one value for each row.
    """
    try:
        values = part.list_values(rows, buffers)
    except struct.error:
        values = None
    if values is None:
        raise _describe_wrong_count(part.name, rows)
    return spell_ids(values)


def _describe_wrong_count(name: str, rows: int) -> RequestError:
    return bad_request(f"inputs: ID column '{name[:80]}': expected {rows} strings or integers, one for each row")


def parse_row_ids(parameter: object, rows: int) -> RowIds:
    """Return the IDs in the parameter `row_ids`: an array, which gRPC's scalar parameters hold as a string.

    Raises:
        RequestError: 400 unless it has one ID for each row.
    """
    values = parameter
    if isinstance(parameter, str):
        try:
            values = orjson.loads(parameter)
        except orjson.JSONDecodeError:
            values = None
    if not isinstance(values, list) or len(values) != rows:
        raise bad_request(f"parameters.{ROW_IDS_PARAMETER}: expected a JSON array of {rows} IDs, one for each row")
    return spell_ids(values)
