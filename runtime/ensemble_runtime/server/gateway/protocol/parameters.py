"""Reads what a request needs beyond the declared outputs: its IDs, an explanation, or labels.

The Open Inference Protocol has no fields for these, so this server adds parameters:

- `row_ids` has the IDs by which clients later find their rows in the prediction log.
- `explain`, `output` and `class` select the number that is explained.
- `return_label` adds labels that the manifest does not declare. The gateway computes them only for such requests.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from math import prod
from typing import Any

import numpy as np
import orjson
from numpy.typing import NDArray

from ensemble_runtime.config import RuntimeConfig, TensorSpec
from ensemble_runtime.config.explanation import list_explainable_outputs
from ensemble_runtime.config.outputs import source_index
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.data.tables.column_values import RowIds, spell_id
from ensemble_runtime.data.tables.columns import format_names
from ensemble_runtime.models.members.labels import make_derivation
from ensemble_runtime.server.gateway.errors import RequestError, bad_request
from ensemble_runtime.server.gateway.protocol.columns import DISCARDED, Field, InputPart
from ensemble_runtime.server.gateway.protocol.json_tensors import list_elements
from ensemble_runtime.util.trace_context import TRACE_HEADERS

MAX_LOGGED_ID_LENGTH = 128
REQUEST_ID_HEADER = "x-request-id"
REQUEST_HEADERS = (*TRACE_HEADERS, REQUEST_ID_HEADER)
"""The headers that identify one request, and so differ in each."""
ROW_IDS_PARAMETER = "row_ids"

EXPLAIN_PARAMETER = "explain"
TARGET_PARAMETERS = ("output", "class")
DISABLED_MESSAGE = "explanations are not enabled; use `ensemblectl init --explain`, or `save(..., explain=True)`"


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


@dataclass(frozen=True, slots=True)
class ExplainedOutput:
    """The number that a request's explanations refer to."""

    index: int
    spec: ItemSpec
    element: int | None
    """The position among the `classes`, or None for the class that is predicted for each record."""
    classes: Sequence[str]
    """The name of each value that `read_values` returns for a row; empty if there is only one."""

    def read_values(self, output: NDArray[Any]) -> NDArray[np.float64]:
        """Return a copy of the output in the shape (rows, values). A single probability gains its negative class."""
        values = np.array(output, np.float64).reshape(len(output), -1)
        if values.shape[1] == 1 and self.spec.is_binary:
            return np.hstack([1 - values, values])
        return values


def read_explained_output(parameters: Mapping[str, Any], outputs: Sequence[ItemSpec]) -> ExplainedOutput:
    """Return what the parameters `output` and `class` select.

    Raises:
        RequestError: 400 if the ensemble has no such output or class.
    """
    explainable = {spec.name: spec for spec in list_explainable_outputs(outputs)}
    name = parameters.get("output")
    if name is None:
        name = next(iter(explainable))
    if not isinstance(name, str) or name not in explainable:
        raise bad_request(f"parameters.output: got {name!r:.80}, expected one of {format_names(explainable)}")
    spec = explainable[name]
    classes = _name_values(spec)
    chosen = parameters.get("class")
    element = _choose_default_element(spec, classes) if chosen is None else _find_class(chosen, spec, classes)
    return ExplainedOutput(outputs.index(spec), spec, element, classes)


def _name_values(spec: ItemSpec) -> Sequence[str]:
    count = 2 if spec.is_binary else prod(spec.shape)
    if count == 1:
        return ()
    if len(spec.classes) == count:
        return spec.classes
    if spec.quantiles and len(spec.quantiles) == count:
        return [f"{level:g}" for level in spec.quantiles]
    return [str(index) for index in range(count)]


def _choose_default_element(spec: ItemSpec, classes: Sequence[str]) -> int | None:
    may_hold_classes = spec.has_probabilities or spec.kind is None
    if not classes or not may_hold_classes:
        return 0
    has_positive_class = spec.is_binary or (len(classes) == 2 and not spec.has_sigmoid)
    return 1 if has_positive_class else None


def _find_class(chosen: object, spec: ItemSpec, classes: Sequence[str]) -> int:
    if not classes:
        raise bad_request(f"parameters.class: output '{spec.name}' is a single value; remove the parameter")
    if str(chosen) in classes:
        return classes.index(str(chosen))
    # Among classes that are named by numbers, an index could select another class than the client means.
    has_numeric_names = any(name.lstrip("-").isdecimal() for name in classes)
    if type(chosen) is int and 0 <= chosen < len(classes) and not has_numeric_names:
        return chosen
    raise bad_request(f"parameters.class: got {chosen!r:.80}, expected one of {format_names(classes)}")


class OptionalLabel:
    """A label that is derived from the probabilities of a response, exactly as an output of kind Label would be."""

    def __init__(self, spec: TensorSpec, config: RuntimeConfig) -> None:
        outputs = config.request_signature.outputs
        self.datatype = spec.datatype
        self.source = source_index(spec, outputs)
        """The index of the output with the probabilities."""
        self._source_type = outputs[self.source].numpy
        self._derive = make_derivation(spec, outputs[self.source])

    def derive(self, probabilities: NDArray[Any]) -> NDArray[Any]:
        """Return the labels of a batch, from the probabilities in the precision in which the client receives them."""
        return np.ascontiguousarray(self._derive(np.asarray(probabilities, self._source_type)))
