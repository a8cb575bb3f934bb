"""The protocol between an ensemble's head pod and a shard.

It uses binary Open Inference Protocol requests for per-member outputs, on a separate path. The response lists the
missing members and the reasons.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import orjson

from ensemble_runtime.config import Name, Predictions, RuntimeConfig, Schema, TensorSpec
from ensemble_runtime.config.base import RuleName
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.server.shm.codes import DIED, REASONS

SHARD_INFER_PATH = "/v2/ensemble/shard/infer"
"""The path of a shard's endpoint."""

PARTIAL_SUM_FIELD = "partial"
"""The request field that specifies how to sum members' outputs."""

UNKNOWN_ROWS_FIELD = "unknown_category_rows"
"""The response parameter with the positions of the rows that have unknown categories, by member and column."""


class InvalidResponseError(Exception):
    """The response does not come from a shard of this ensemble."""


def read_authorization(token_file: str) -> bytes:
    """Return the Authorization header that the pods of an ensemble use with each other.

    Raises:
        ManifestError: the file cannot be read, or holds no token that a header can carry.
    """
    try:
        token = Path(token_file).read_text("ascii").strip()
    except (OSError, UnicodeDecodeError) as error:
        raise ManifestError(f"tokenFile: cannot read a token from {token_file}: {type(error).__name__}") from None
    if not token or not token.isprintable() or " " in token:
        raise ManifestError(f"tokenFile: {token_file} holds no token; expected one word of printable characters")
    return f"Bearer {token}".encode()


class PartialSumSpec(Schema):
    """Specifies how a shard sums some members' outputs, so that only the sum is returned."""

    rule: RuleName
    predictions: Predictions
    shares: dict[Name, float]


@dataclass(frozen=True, slots=True)
class ShardResponse:
    """A shard's decoded response: per-member outputs, the reason for each missing member, and the partial sum."""

    outputs: dict[str, list[Array]]
    missing: dict[str, str]
    partial: list[Array]
    """Sum over the requested members that are not missing; empty if there are none."""
    unknown_categories: dict[tuple[str, str], Array] = field(default_factory=dict)
    """The positions of the rows with an unknown category, by member and column."""


class ShardCodec:
    """Encodes shard requests and decodes shard responses for one ensemble."""

    def __init__(self, config: RuntimeConfig) -> None:
        self._inputs = config.inputs
        self._outputs = config.outputs

    def encode_request(
        self, members: Sequence[str], partial: PartialSumSpec | None, rows: int, shapes: Sequence[tuple[int, ...]]
    ) -> bytes:
        """Return the JSON that precedes the input tensors.

        Args:
            members: Members whose own outputs are requested.
            partial: The partial sum to compute, if any.
            rows: Number of rows.
            shapes: Shape of each input, without the batch axis.
        """
        names = [f"{spec.name}@{member}" for member in members for spec in self._outputs]
        document: dict[str, Any] = {
            "inputs": [_encode_input(spec, (rows, *shape)) for spec, shape in zip(self._inputs, shapes, strict=True)],
        }
        if partial is not None:
            names += [spec.name for spec in self._outputs]
            document[PARTIAL_SUM_FIELD] = partial.model_dump(mode="json", by_alias=True)
        document["outputs"] = [{"name": name, "parameters": {"binary_data": True}} for name in names]
        return orjson.dumps(document)

    def decode_response(
        self, members: Sequence[str], partial: PartialSumSpec | None, rows: int, json: memoryview, tensors: memoryview
    ) -> ShardResponse:
        """Decode a response; the arrays are views of `tensors`.

        Raises:
            InvalidResponseError: The response does not match the request.
        """
        try:
            document = orjson.loads(json)
            missing = dict(document.get("parameters", {}).get("missing", {}))
            found, offset = {}, 0
            for entry in document["outputs"]:
                shape, size = tuple(entry["shape"]), int(entry["parameters"]["binary_data_size"])
                found[entry["name"]] = (entry["datatype"], shape, tensors[offset : offset + size])
                offset += size
            outputs = {
                member: [_decode_output(spec, rows, *found[f"{spec.name}@{member}"]) for spec in self._outputs]
                for member in members
                if member not in missing
            }
            summed = partial is not None and not partial.shares.keys() <= missing.keys()
            sums = [_decode_output(spec, rows, *found[spec.name]) for spec in self._outputs] if summed else []
            unknown = _decode_unknown_rows(document.get("parameters", {}), rows)
        except (LookupError, TypeError, ValueError, AttributeError) as error:
            raise InvalidResponseError(f"invalid response ({type(error).__name__}: {error})") from error
        return ShardResponse(outputs, missing, sums, unknown)


def reason_to_code(reason: str) -> int:
    """Return the report code for a reason given by a shard. Timeouts and unknown reasons map to DIED."""
    return next((code for code, text in REASONS.items() if code and reason.startswith(text)), DIED)


def _decode_unknown_rows(parameters: dict[str, Any], rows: int) -> dict[tuple[str, str], Array]:
    return {
        (member, column): np.arange(rows)[positions]  # rejects a position outside the batch
        for member, columns in parameters.get(UNKNOWN_ROWS_FIELD, {}).items()
        for column, positions in columns.items()
    }


def _encode_input(spec: TensorSpec, shape: tuple[int, ...]) -> dict[str, Any]:
    parameters = {"binary_data_size": spec.itemsize * math.prod(shape)}
    return {"name": spec.name, "shape": shape, "datatype": spec.datatype.value, "parameters": parameters}


def _decode_output(spec: TensorSpec, rows: int, datatype: str, shape: tuple[int, ...], data: memoryview) -> Array:
    fits = len(shape) == len(spec.shape) + 1 and all(
        0 <= got <= spec.max_length if dim == -1 else got == dim for got, dim in zip(shape[1:], spec.shape, strict=True)
    )
    if datatype != spec.datatype.value or shape[0] != rows or not fits:
        raise ValueError(f"output '{spec.name}' is {datatype} {list(shape)}")
    array: Array = np.frombuffer(data, spec.numpy).reshape(shape)
    return array
