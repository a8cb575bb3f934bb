"""What travels between the head of an ensemble and a shard.

The Open Inference Protocol's binary requests, over a path of their own, for outputs of single members; the answer says
which of these are missing and why.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import orjson
from numpy.typing import NDArray

from ensemble_runtime.config import Name, Predictions, Rule, RuntimeConfig, Schema, TensorSpec
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.shm.codes import DIED, REASONS

SHARD_INFER_PATH = "/v2/ensemble/shard/infer"
"""The path of a shard's endpoint."""

PARTIAL_SUM_FIELD = "partial"
"""The field of a question that says how to sum members' rows."""

Array = NDArray[Any]


class InvalidResponseError(Exception):
    """What came back is not the answer of a shard of this ensemble."""


def read_authorization(token_file: str) -> bytes:
    """The Authorization header between the shards of an ensemble.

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
    """How a shard sums some members' rows, so that only the sum travels back; see `rules.partial_accumulator`."""

    rule: Rule
    predictions: Predictions
    shares: dict[Name, float]


@dataclass(frozen=True, slots=True)
class ShardResponse:
    """What a shard answered: members' outputs in their order, or the reason why there are none; and their sum."""

    outputs: dict[str, list[Array]]
    missing: dict[str, str]
    partial: list[Array]
    """Of those members that were to be summed and are not missing; empty if there are none."""


class ShardCodec:
    """Questions and answers of one ensemble."""

    def __init__(self, config: RuntimeConfig) -> None:
        self._inputs = config.inputs
        self._outputs = config.outputs

    def question(
        self, members: Sequence[str], partial: PartialSumSpec | None, rows: int, shapes: Sequence[tuple[int, ...]]
    ) -> bytes:
        """The JSON before the input tensors.

        Args:
            members: Whose own outputs are asked for.
            partial: Who is asked for a sum, and how to make it.
            rows: How many rows follow.
            shapes: Of each input, without the batch axis.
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

    def answers(
        self, members: Sequence[str], partial: PartialSumSpec | None, rows: int, json: memoryview, tensors: memoryview
    ) -> ShardResponse:
        """Read an answer; the arrays are views of `tensors`.

        Raises:
            InvalidResponseError: it does not fit what was asked.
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
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            raise InvalidResponseError(f"an answer that cannot be read ({type(error).__name__}: {error})") from error
        return ShardResponse(outputs, missing, sums)


def reason_to_code(reason: str) -> int:
    """The code of a report whose reason another runtime gave; what came too late has died on the request."""
    return next((code for code, text in REASONS.items() if code and reason.startswith(text)), DIED)


def _encode_input(spec: TensorSpec, shape: tuple[int, ...]) -> dict[str, Any]:
    size = spec.itemsize
    for dim in shape:
        size *= dim
    return {
        "name": spec.name,
        "shape": shape,
        "datatype": spec.datatype.value,
        "parameters": {"binary_data_size": size},
    }


def _decode_output(spec: TensorSpec, rows: int, datatype: str, shape: tuple[int, ...], data: memoryview) -> Array:
    fits = len(shape) == len(spec.shape) + 1 and all(
        1 <= got <= spec.max_length if dim == -1 else got == dim for got, dim in zip(shape[1:], spec.shape, strict=True)
    )
    if datatype != spec.datatype.value or shape[0] != rows or not fits:
        raise ValueError(f"output '{spec.name}' is {datatype} {list(shape)}")
    array: Array = np.frombuffer(data, spec.numpy).reshape(shape)
    return array
