"""Sends the rows of a table again as JSON records, which the gateway converts with other code than a file's reader."""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any
from urllib.parse import quote

import numpy as np

from ensemble_runtime.checks.comparison import Comparison
from ensemble_runtime.checks.differences import ValuePair
from ensemble_runtime.checks.tolerances import Tolerance
from ensemble_runtime.config import ColumnType, Datatype
from ensemble_runtime.data.tables.column_values import NULL_TEXT
from ensemble_runtime.data.tables.columns import find_columns
from ensemblectl.checking.verify.commands import MemberCheck
from ensemblectl.checking.verify.item_results import compare_pair
from ensemblectl.checking.verify.rows import Arrays, SelectedRows, take_rows
from ensemblectl.clients.gateway.inference import predict
from ensemblectl.clients.gateway.server import ServedModel, TensorMetadata, post_json
from ensemblectl.errors import ServerRefusedError

RECORDS = "(JSON records)"
_ROWS_PER_REQUEST = 64
_NUMBER_TYPES = (ColumnType.FLOAT, ColumnType.INTEGER, ColumnType.CATEGORY)
"""The columns of a BYTES input for which a client may send numbers."""


def check_records(server: ServedModel, rows: SelectedRows, tolerance: Tolerance) -> MemberCheck | None:
    """Compare the results for records with those for tensors. Return None if the rows are not those of a table."""
    if not _takes_records(server):
        return None
    records = _build_records(server.inputs, rows.inputs, find_columns(server.record_keys, rows.integer_columns))
    # JSON has no infinity.
    positions = np.flatnonzero([not {math.inf, -math.inf} & set(record.values()) for record in records])
    if not len(positions):
        return None
    inputs = take_rows(rows.inputs, positions)

    def request_tensors() -> Arrays:
        return predict(server, inputs, rows_per_request=_ROWS_PER_REQUEST, parameters={}).outputs

    def compare(expected: Arrays, served: Arrays) -> list[Comparison]:
        comparisons = []
        for name, values in expected.items():
            spec = server.outputs.get(name)
            if spec is None or not spec.is_derived:  # a label changes with the smallest difference in a near tie
                pair = ValuePair(values, served[name], are_probabilities=spec is not None and spec.has_probabilities)
                comparisons.append(compare_pair(name, spec, pair, rows.indices[positions], tolerance))
        return comparisons

    of_tensors = request_tensors()
    try:
        of_records = _request_records(server, [records[position] for position in positions], of_tensors)
    except ServerRefusedError as error:
        return MemberCheck(member=RECORDS, cause=f"the server rejects the rows as records: {error}")
    check = MemberCheck(member=RECORDS, library="the rows of --data", comparisons=compare(of_tensors, of_records))
    is_random = check.is_mismatch and any(each.mismatched_rows for each in compare(of_tensors, request_tensors()))
    return None if is_random else check


def _takes_records(server: ServedModel) -> bool:
    """Return whether all inputs are the columns of a table, and all outputs fit into a row of the response."""
    is_table = all(tensor.columns and len(tensor.shape) == 1 for tensor in server.inputs)
    return is_table and not server.file_outputs and all(spec.fixed for spec in server.outputs.values())


def _build_records(
    tensors: Sequence[TensorMetadata], inputs: Arrays, integers: Collection[str]
) -> list[dict[str, Any]]:
    """`integers` are the columns that have only those in the file, even if their input also accepts floats."""
    columns = {}
    for tensor in tensors:
        for position, name in enumerate(tensor.columns):
            column_type = tensor.column_types[position] if tensor.column_types else None
            if name in integers and column_type is ColumnType.FLOAT:
                column_type = ColumnType.INTEGER
            convert = _convert_texts if tensor.datatype is Datatype.BYTES else _convert_numbers
            columns[name] = convert(inputs[tensor.name][:, position].tolist(), column_type)
    return [dict(zip(columns, values, strict=True)) for values in zip(*columns.values(), strict=True)]


def _convert_numbers(numbers: list[Any], column_type: ColumnType | None) -> list[Any]:
    values = [None if math.isnan(number) else number for number in numbers]
    if column_type is ColumnType.BOOLEAN:
        return [None if value is None else bool(value) for value in values]
    if column_type is ColumnType.INTEGER:  # a tensor of floats holds it, but a function can tell 3 from 3.0
        return list(map(_restore_integer, values))
    return values


def _restore_integer(value: Any) -> Any:
    return int(value) if isinstance(value, float) and value.is_integer() else value


def _convert_texts(cells: list[Any], column_type: ColumnType | None) -> list[Any]:
    """Return the JSON values of a column. A client that has read codes such as 110.0 with pandas sends numbers."""
    null = {None: None, ColumnType.TEXT: NULL_TEXT}.get(column_type, "")
    texts = [cell.decode() if isinstance(cell, bytes) else cell for cell in cells]
    texts = [None if text == null else text for text in texts]
    has_numbers = column_type in _NUMBER_TYPES and all(text is None or _is_json_number(text) for text in texts)
    if has_numbers or column_type is ColumnType.BOOLEAN:
        return [None if text is None else json.loads(text) for text in texts]
    return texts


def _is_json_number(text: str) -> bool:
    """Return whether a text is a number that keeps its spelling in JSON, unlike 007 and 7.10."""
    with suppress(ValueError, RecursionError):
        value = json.loads(text)
        return type(value) in (int, float) and abs(value) < 2**53 and json.dumps(value) == text
    return False


def _request_records(server: ServedModel, records: Sequence[dict[str, Any]], like: Arrays) -> Arrays:
    """Return the outputs for some records, with the types and the shapes of `like`."""
    path = f"/v1/models/{quote(server.model)}:predict"
    size = min(_ROWS_PER_REQUEST, server.max_rows)
    predictions = []
    for start in range(0, len(records), size):
        predictions += post_json(server.base, path, {"instances": records[start : start + size]})["predictions"]
    outputs = {}
    for name, tensor in like.items():
        values = [row[name] if isinstance(row, dict) else row for row in predictions]
        # The null that stands for NaN becomes NaN again in an array of floats.
        outputs[name] = np.array(values, tensor.dtype if tensor.dtype.kind == "f" else None).reshape(tensor.shape)
    return outputs
