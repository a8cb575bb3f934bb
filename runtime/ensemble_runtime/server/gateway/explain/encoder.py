"""Encodes explanations as KServe's V1 response, or as the tensors of a V2 response."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import orjson

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.server.explanations.permutations import Attribution
from ensemble_runtime.server.gateway.protocol.explain_request import ExplainedOutput
from ensemble_runtime.server.gateway.protocol.parser import InferRequest
from ensemble_runtime.server.gateway.response import Response, json_response
from ensemble_runtime.util.wire_elements import encode_texts

_NUMBERS = ("prediction", "base_value", "values", "standard_errors")
"""The attributes of an `Attribution`, which are also the names in a response."""


@dataclass(frozen=True, slots=True)
class ExplainedRecord:
    """The explanation of one record."""

    element: int
    """The position of the explained class in its output."""
    attribution: Attribution


def encode_explanations(
    request: InferRequest,
    records: Sequence[ExplainedRecord],
    columns: Sequence[str],
    config: RuntimeConfig,
    revision: str | None,
) -> Response:
    """Return the response in the protocol of the request."""
    output = request.explained
    assert output is not None
    parameters = {name: value for name, value in (("hint", request.hint), ("revision", revision)) if value}
    document: dict[str, Any] = {"id": request.id} if request.id else {}
    if request.v1_key is None:
        document |= {"model_name": config.model_name, "model_version": config.version}
        document["parameters"] = parameters | {"output": output.spec.name}
        return _encode_tensors(document, records, output, is_binary=any(choice.binary for choice in request.outputs))
    document["explanations"] = [_describe_record(record, columns, output) for record in records]
    if parameters:
        document["parameters"] = parameters
    return json_response(orjson.dumps(document))


def _describe_record(record: ExplainedRecord, columns: Sequence[str], output: ExplainedOutput) -> dict[str, Any]:
    attribution = record.attribution
    document: dict[str, Any] = {"output": output.spec.name}
    if output.classes:
        document["class"] = output.classes[record.element]
    return document | {
        "prediction": attribution.prediction,
        "base_value": attribution.base_value,
        "values": dict(zip(columns, attribution.values.tolist(), strict=True)),
        "standard_errors": dict(zip(columns, attribution.standard_errors.tolist(), strict=True)),
    }


def _encode_tensors(
    document: dict[str, Any], records: Sequence[ExplainedRecord], output: ExplainedOutput, *, is_binary: bool
) -> Response:
    entries: list[dict[str, Any]] = []
    tensors = []
    for name in _NUMBERS:
        values = np.array([getattr(record.attribution, name) for record in records], "<f8")
        entries.append({"name": name, "datatype": "FP64", "shape": values.shape, "data": values.ravel()})
        tensors.append(values.tobytes())
    if output.classes:
        classes = [output.classes[record.element] for record in records]
        entries.append({"name": "class", "datatype": "BYTES", "shape": [len(classes)], "data": classes})
        tensors.append(encode_texts(name.encode() for name in classes))

    document["outputs"] = entries
    if not is_binary:
        return json_response(orjson.dumps(document, option=orjson.OPT_SERIALIZE_NUMPY))
    for entry, tensor in zip(entries, tensors, strict=True):
        del entry["data"]
        entry["parameters"] = {"binary_data_size": len(tensor)}
    header = orjson.dumps(document)
    return Response(200, (header, *tensors), len(header))
