"""Encodes the results of items, which may be files or differ in shape."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterable, Sequence
from math import prod
from typing import Any

import numpy as np
import orjson
from numpy.typing import NDArray

from ensemble_runtime.config import Datatype, RuntimeConfig
from ensemble_runtime.server.dispatch.port import COMPLETE, InferenceOutcome, Lease
from ensemble_runtime.server.gateway.admission import LARGE_BODY_BYTES
from ensemble_runtime.server.gateway.errors import bad_request
from ensemble_runtime.server.gateway.items.parser import FileRequest
from ensemble_runtime.server.gateway.protocol import v1
from ensemble_runtime.server.gateway.protocol.encoder import EncodedOutput, ResponseEncoder
from ensemble_runtime.server.gateway.protocol.parser import InferRequest, RequestedOutput
from ensemble_runtime.server.gateway.protocol.shared_memory import SharedMemoryRegistry
from ensemble_runtime.server.gateway.response import (
    CHUNK_ELEMENTS,
    ChunkedArrayWriter,
    FileResponse,
    Response,
    ResponseTemplate,
    join_buffers,
)
from ensemble_runtime.util.wire_elements import LENGTH_PREFIX, measure_elements, round_to_bf16

SHAPES_PARAMETER = "item_shapes"
"""The parameter of a padded output that lists the shape of each item's result."""

_MAX_PADDING_BYTES = 256 << 20
"""A wide and a tall result would be padded to a huge square."""
_BYTES_PER_ELEMENT = 16
"""About the JSON of one number."""
_BASE64_CHUNK_BYTES = 3 << 18
"""A multiple of three, so that the encoded chunks can be concatenated. Each takes about a millisecond."""


class ItemEncoder(ResponseEncoder):
    """Encodes the outputs of the request signature. A lease returns them as one array for each item."""

    def __init__(self, config: RuntimeConfig, regions: SharedMemoryRegistry, revision: str | None) -> None:
        outputs = config.request_signature.outputs
        super().__init__(config, regions, revision, outputs)
        self._media_types = {spec.name: spec.media_types[0] for spec in outputs if spec.is_file and spec.media_types}
        """The media type of each output that is a file."""
        self._json_outputs = frozenset(spec.name for spec in outputs if spec.is_json)
        self._has_fixed_shapes = all(spec.fixed and not spec.is_file and not spec.is_json for spec in outputs)
        if not self._has_fixed_shapes:
            self._plain_output = None
        self._has_prediction_log = config.serving.prediction_log is not None

    def template(self, request: InferRequest, outcome: InferenceOutcome = COMPLETE) -> ResponseTemplate | None:
        """Return None, because the shapes of the results are only known on completion."""
        return None

    def encode(self, request: InferRequest, outcome: InferenceOutcome, lease: Lease) -> Response:
        """See `ResponseEncoder.encode`."""
        if not (outcome.answered and isinstance(request, FileRequest) and request.returns_file):
            return super().encode(request, outcome, lease)
        (choice,) = request.outputs
        body = _copy_parts(_read_files(choice, lease))
        parameters = self._parameters(request, outcome)
        if self._has_prediction_log and request.id:  # the client needs a generated ID to label the request later
            parameters["id"] = request.id
        return FileResponse(body, self._media_types[choice.name], parameters)

    def needs_thread(self, request: InferRequest, lease: Lease) -> bool:
        """See `ResponseEncoder.needs_thread`."""
        if self._has_fixed_shapes and request.rows * len(request.outputs) <= self._max_inline_rows:
            return False
        elements = 0
        for choice in request.outputs:
            if choice.signal is not None:
                elements += request.rows
                continue
            results = self._read_results(choice, lease)
            if self._specs[choice.index].text:
                arrays = [results] if isinstance(results, np.ndarray) else results
                elements += sum(map(measure_elements, arrays)) // _BYTES_PER_ELEMENT
            shapes = _list_shapes(results)
            elements += request.rows * prod(_get_padded_shape(shapes))
        return elements > CHUNK_ELEMENTS or request.rows * (len(request.outputs) - 1) > v1.MAX_INLINE_OBJECTS

    def _read_results(self, choice: RequestedOutput, lease: Lease) -> Sequence[NDArray[Any]]:
        """Return the combined result of each item. A file is an array of its bytes."""
        if choice.name in self._media_types:
            return [np.frombuffer(file, np.uint8) for file in _read_files(choice, lease)]
        results: Any = lease.output(choice.index)
        return results  # type: ignore[no-any-return]

    def _list_unequal_shapes(self, choice: RequestedOutput, lease: Lease) -> list[tuple[int, ...]]:
        """Return the shape of each item's result, or nothing if all have the same."""
        if choice.signal is not None or lease.rows == 1:
            return []
        shapes = _list_shapes(self._read_values(choice, lease))
        return shapes if len(set(shapes)) > 1 else []

    def _read_values(self, choice: RequestedOutput, lease: Lease) -> Any:
        if choice.member is not None:
            return lease.member_output(choice.member, choice.index)
        results: Any = lease.output(choice.index)
        if choice.label is None:
            return results
        if isinstance(results, np.ndarray):
            return choice.label.derive(results)
        # The results may differ in shape, and their padding must not get a label.
        return [choice.label.derive(result[np.newaxis])[0, ...] for result in results]

    def _read_output(self, choice: RequestedOutput, lease: Lease) -> NDArray[Any]:
        if choice.signal is not None:
            return super()._read_output(choice, lease)
        values = _stack_results(choice.name, self._read_values(choice, lease))
        if choice.label is not None:
            return values
        self._check_defined(choice, values)
        # A text keeps its length, because a cast to the declared one would cut it off silently.
        return np.ascontiguousarray(values, None if values.dtype.kind in "SO" else self._types[choice.index])

    def _encode_output(self, choice: RequestedOutput, lease: Lease, arrays: ChunkedArrayWriter) -> EncodedOutput:
        if choice.name in self._media_types:
            return self._encode_files(choice, _read_files(choice, lease), arrays)
        shapes = self._list_unequal_shapes(choice, lease)
        if shapes and choice.top_k:
            raise bad_request(f"classification: the items' results for '{choice.name}' differ in shape; send one item")
        entry, tensor = super()._encode_output(choice, lease, arrays)
        if shapes:
            entry.setdefault("parameters", {})[SHAPES_PARAMETER] = orjson.dumps(shapes).decode()
        return entry, tensor

    def _encode_files(
        self, choice: RequestedOutput, files: Sequence[memoryview], arrays: ChunkedArrayWriter
    ) -> EncodedOutput:
        parts: list[bytes | memoryview] = []
        if choice.binary:
            for file in files:
                parts += [LENGTH_PREFIX.pack(len(file)), file]
            tensor = _copy_parts(parts)
            return self._entry(choice, (len(files),), len(tensor)), tensor
        for file in files:
            parts += [b"," if parts else b"[", *_encode_base64(file)]
        entry = self._entry(choice, (len(files),))
        entry["parameters"] = {"content_type": "base64"}
        entry["data"] = arrays.insert([*parts, b"]"])
        return entry, None

    def _read_v1_output(self, choice: RequestedOutput, lease: Lease) -> v1.Rows:
        if choice.name in self._media_types:
            key = b'{"%b":' % v1.BASE64_KEY.encode()
            return [v1.Serialized([key, *_encode_base64(file), b"}"]) for file in _read_files(choice, lease)]
        if choice.name in self._json_outputs:
            return [v1.Serialized([text]) for text in self._read_output(choice, lease).tolist()]
        if not self._list_unequal_shapes(choice, lease):
            return super()._read_v1_output(choice, lease)
        results = [np.asarray(result) for result in self._read_values(choice, lease)]  # V1 needs no padding
        if (choice.label or self._specs[choice.index]).datatype is Datatype.BF16:
            return [round_to_bf16(result) for result in results]
        return results

    def _check_finite(self, choices: Iterable[RequestedOutput], lease: Lease) -> None:
        unchecked = self._json_outputs.union(self._media_types)
        super()._check_finite([choice for choice in choices if choice.name not in unchecked], lease)


def _read_files(choice: RequestedOutput, lease: Lease) -> list[memoryview]:
    return [memoryview(file) for file in lease.output(choice.index)]


def _copy_parts(parts: Sequence[bytes | memoryview]) -> bytes | memoryview:
    """Join parts of a lease into memory that outlives it. The type of the result marks a large one."""
    return join_buffers(parts) if sum(map(len, parts)) > LARGE_BODY_BYTES else b"".join(parts)


def _encode_base64(file: memoryview) -> list[bytes]:
    """Return a file as a JSON string, in parts."""
    starts = range(0, len(file), _BASE64_CHUNK_BYTES)
    return [b'"', *(b64encode(file[start : start + _BASE64_CHUNK_BYTES]) for start in starts), b'"']


def _list_shapes(results: Sequence[NDArray[Any]]) -> list[tuple[int, ...]]:
    """Return the shape of each result, or only one shape if they are already stacked."""
    if isinstance(results, np.ndarray):
        return [results.shape[1:]]
    return [result.shape for result in results]


def _get_padded_shape(shapes: Sequence[tuple[int, ...]]) -> tuple[int, ...]:
    return tuple(max(sizes) for sizes in zip(*shapes, strict=True))


def _stack_results(name: str, results: Sequence[NDArray[Any]]) -> NDArray[Any]:
    """Return the results as one tensor, in which smaller ones are padded with zeros at the end of each dimension.

    Raises:
        RequestError: 400 if that needs too much padding.
    """
    if isinstance(results, np.ndarray):
        return results
    if len(results) == 1:
        return results[0][np.newaxis]
    shape = (len(results), *_get_padded_shape(_list_shapes(results)))
    dtype = max((result.dtype for result in results), key=lambda dtype: dtype.itemsize)
    if (prod(shape) - sum(result.size for result in results)) * dtype.itemsize > _MAX_PADDING_BYTES:
        raise bad_request(f"output '{name}': the items' results differ too much in shape; send them one at a time")
    stacked = np.full(shape, b"", dtype) if dtype.hasobject else np.zeros(shape, dtype)
    for item, result in enumerate(results):
        corner = tuple(slice(size) for size in result.shape)
        stacked[(slice(item, item + 1), *corner)] = result
    return stacked
