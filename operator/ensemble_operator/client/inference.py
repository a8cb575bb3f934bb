"""Validates inputs, splits them into requests, and encodes and decodes Open Inference Protocol v2 messages."""

from __future__ import annotations

import asyncio
import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlsplit

import numpy as np
from numpy.typing import NDArray

from ensemble_operator.client.connection import Connection, connect, run_concurrently
from ensemble_operator.client.server import (
    HEADER_LENGTH,
    RETRY_STATUSES,
    ServedModel,
    TensorMetadata,
    auth_headers,
    format_http_error,
)
from ensemble_operator.client.unknown_categories import UnknownCategories, read_unknown_categories
from ensemble_operator.errors import ServerRefusedError
from ensemble_runtime.config import Datatype, TensorSpec
from ensemble_runtime.errors import DataError
from ensemble_runtime.util.unknown_categories import RESPONSE_PARAMETER
from ensemble_runtime.util.wire_elements import decode_texts, encode_texts, from_bf16, to_bf16

Arrays = Mapping[str, NDArray[Any]]
Rows = slice | NDArray[Any]
"""Row selection of one request, as a numpy index."""


_TARGET_SECONDS = 3.0
"""Predicted duration of all concurrent requests: a tenth of the default timeout, as a safety margin."""
_MAX_REQUEST_BYTES = 2**24

_CONNECTIONS = 4
_MAX_ATTEMPTS = 100
_BACKOFF_SECONDS = 0.1
_MAX_BACKOFF_SECONDS = 5.0


def split_rows(server: ServedModel, arrays: Arrays, rows: int, max_rows: int, concurrency: int) -> list[Rows]:
    """Split the rows into requests that have a uniform shape and finish well within the timeout.

    Args:
        server: The served model; its row limit and predicted throughput bound the request size.
        arrays: The rows of each input; images of different sizes are an array of arrays.
        rows: The number of rows.
        max_rows: The user's limit of rows per request.
        concurrency: The number of concurrent requests.
    """
    predicted_rate = server.predicted_rows_per_second
    rows_in_time = max_rows if predicted_rate is None else int(predicted_rate * _TARGET_SECONDS / concurrency)
    groups = _group_by_shape(arrays, rows)
    requests: list[Rows] = []
    for indices in groups:
        row_bytes = sum(getattr(array[indices[0]], "nbytes", 0) for array in arrays.values())
        size = max(1, min(max_rows, server.max_rows, rows_in_time, _MAX_REQUEST_BYTES // max(row_bytes, 1)))
        starts = range(0, len(indices), size)
        if len(groups) == 1:
            requests += [slice(start, min(start + size, rows)) for start in starts]
        else:
            requests += [np.array(indices[start : start + size]) for start in starts]
    return requests


def _group_by_shape(arrays: Arrays, rows: int) -> list[range | list[int]]:
    """Group the row indices so that each group can share a request."""
    ragged = [array for array in arrays.values() if is_ragged(array)]
    if not ragged:
        return [range(rows)]
    groups: dict[tuple[tuple[int, ...], ...], list[int]] = {}
    for index in range(rows):
        groups.setdefault(tuple(array[index].shape for array in ragged), []).append(index)
    return list(groups.values())


def is_ragged(array: NDArray[Any]) -> bool:
    """Return whether an array's rows are arrays of individual shapes; text is an object array, too."""
    return array.dtype == object and array.ndim == 1 and len(array) > 0 and hasattr(array[0], "shape")


def validate_inputs(server: ServedModel, arrays: Arrays) -> tuple[Arrays, int]:
    """Return the arrays cast to the model's datatypes, and their row count.

    Raises:
        DataError: An input is missing or unknown, or has the wrong shape, datatype or value range.
    """
    known = {tensor.name for tensor in server.inputs}
    if len(arrays) == len(known) == 1:  # a single array needs no name
        arrays = dict(zip(known, arrays.values(), strict=True))
    if arrays.keys() != known:
        raise DataError(
            f"data: got {_format_names(arrays)}, expected the inputs of '{server.model}': {_format_names(known)}"
        )
    out = {tensor.name: _validate_input(tensor, arrays[tensor.name]) for tensor in server.inputs}
    rows = {len(array) for array in out.values()}
    if len(rows) != 1 or 0 in rows:
        raise DataError(f"data: got {sorted(rows)} rows, expected the same number, at least one, of every input")
    return out, rows.pop()


def _validate_input(tensor: TensorMetadata, array: NDArray[Any]) -> NDArray[Any]:
    """Check the shape of an input and cast it; a ragged one row by row."""
    if is_ragged(array):
        return np.fromiter((_validate_input(tensor, row[None])[0] for row in array), object)
    fits = array.ndim == len(tensor.shape) + 1 and all(
        want in (-1, have) for want, have in zip(tensor.shape, array.shape[1:], strict=True)
    )
    if not fits:
        raise DataError(f"data '{tensor.name}': got shape {list(array.shape)}, expected {['rows', *tensor.shape]}")
    return _cast(tensor, array)


def _cast(tensor: TensorMetadata, array: NDArray[np.generic]) -> NDArray[np.generic]:
    """Cast an array to the input's datatype. Floats may lose precision, but no value may overflow."""
    if tensor.datatype is Datatype.BYTES:
        if array.dtype.kind not in "OSU":
            raise DataError(f"data '{tensor.name}': got {array.dtype}, expected text")
        return array
    dtype = np.dtype(tensor.datatype.numpy)
    integers = dtype.kind in "iu" and array.dtype.kind in "iu"
    if not integers and not np.can_cast(array.dtype, dtype, "same_kind"):
        raise DataError(f"data '{tensor.name}': got {array.dtype}, expected {tensor.datatype.value} ({dtype})")
    if array.dtype.kind == "f" and np.isinf(array).any():  # the server would count the rows per request
        row, *index = np.argwhere(np.isinf(array))[0].tolist()
        column = f"'{tensor.columns[index[-1]]}'" if tensor.columns else ", ".join(map(str, index)) or "0"
        raise DataError(f"data '{tensor.name}': row {row}, column {column} is infinite; expected a finite number")
    with np.errstate(over="ignore"):
        cast: NDArray[Any] = np.ascontiguousarray(array, dtype)
    if array.dtype == dtype:
        return cast
    overflowed = cast != array if integers else np.isfinite(array) & ~np.isfinite(cast)
    if overflowed.any():
        limits = np.iinfo(dtype) if integers else np.finfo(dtype)
        row, value = np.argwhere(overflowed)[0][0], array[overflowed][0]
        expected = f"{tensor.datatype.value} ({limits.min} to {limits.max})"
        raise DataError(f"data '{tensor.name}': got {value} in row {row}, expected {expected}")
    return cast


def _encode_tensor(datatype: Datatype, array: NDArray[Any]) -> bytes | memoryview:
    """Return the bytes of a binary tensor, without a copy if the array holds them already."""
    if datatype is Datatype.BF16:
        return to_bf16(array).tobytes()
    if datatype is not Datatype.BYTES:
        return array.ravel().view("u1").data
    try:
        return encode_texts(text if isinstance(text, bytes) else str(text).encode() for text in array.ravel().tolist())
    except UnicodeEncodeError as error:
        raise DataError(f"data: {error.object[:40]!r} is not valid Unicode: it contains a lone surrogate") from None


def encode_request(server: ServedModel, arrays: Arrays, rows: Rows, parameters: Mapping[str, object]) -> bytes:
    """Serialize an HTTP inference request for the selected rows, with binary tensors."""
    described, buffers = [], []
    for tensor in server.inputs:
        part = arrays[tensor.name][rows]
        pieces, shape = (part, [len(part), *part[0].shape]) if is_ragged(part) else ([part], list(part.shape))
        encoded = [_encode_tensor(tensor.datatype, piece) for piece in pieces]
        buffers += encoded
        size = {"binary_data_size": sum(map(len, encoded))}
        described.append({"name": tensor.name, "datatype": tensor.datatype.value, "shape": shape, "parameters": size})
    document = {"parameters": {"binary_data_output": True, **parameters}, "inputs": described}
    header = json.dumps(document, separators=(",", ":")).encode()
    key = "".join(f"{name}: {value}\r\n" for name, value in auth_headers().items())
    head = (
        f"POST {server.infer_path} HTTP/1.1\r\nHost: {urlsplit(server.base).netloc}\r\n{key}"
        f"Content-Type: application/octet-stream\r\n{HEADER_LENGTH}: {len(header)}\r\n"
        f"Content-Length: {len(header) + sum(map(len, buffers))}\r\n\r\n"
    )
    return b"".join([head.encode(), header, *buffers])


@dataclass(frozen=True)
class InferenceResult:
    """The output tensors of a response by name, and its parameters, such as `partial`."""

    outputs: Arrays
    parameters: Mapping[str, object]
    unknown_categories: UnknownCategories = field(default_factory=UnknownCategories)
    """For `describe_unknown_categories`."""


def decode_response(body: bytes, header_length: int | None) -> InferenceResult:
    """Decode a response with binary tensors, JSON tensors, or both.

    Raises:
        ServerRefusedError: The body violates the protocol.
    """
    end = len(body) if header_length is None else header_length
    try:
        document = json.loads(body[:end])
        outputs = {}
        for output in document["outputs"]:
            datatype, shape = Datatype(output["datatype"]), output["shape"]
            size = output.get("parameters", {}).get("binary_data_size")
            if size is None:
                values = np.asarray(output["data"], np.str_ if datatype is Datatype.BYTES else datatype.numpy)
            else:
                values = _decode_tensor(datatype, body[end : end + size], math.prod(shape))
                end += size
            outputs[output["name"]] = values.reshape(shape)
        parameters = document.get("parameters", {})
        return InferenceResult(outputs, parameters, read_unknown_categories(parameters))
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise ServerRefusedError(f"the response violates the Open Inference Protocol: {error!r}") from error


def _decode_tensor(datatype: Datatype, raw: bytes, count: int) -> NDArray[Any]:
    """Deserialize a binary tensor of `count` elements into a flat array."""
    if datatype is Datatype.BYTES:
        return np.array([text.decode() for text in decode_texts(raw, count)], np.str_)
    return from_bf16(raw) if datatype is Datatype.BF16 else np.frombuffer(raw, datatype.numpy)


def _format_names(names: Iterable[str]) -> str:
    return ", ".join(sorted(names)) or "nothing"


def predict(
    server: ServedModel,
    arrays: Arrays,
    *,
    rows_per_request: int,
    parameters: Mapping[str, object],
    on_progress: Callable[[int, int], None] = lambda done, total: None,
) -> InferenceResult:
    """Run inference on all rows.

    Args:
        server: The served model.
        arrays: The rows of each input, batch axis first.
        rows_per_request: Maximum rows per request; the server's limit and predicted throughput may lower it.
        parameters: Request parameters, such as ``return_members``.
        on_progress: Called with the numbers of finished and total rows.

    Returns:
        The outputs of all rows; the parameters include `partial` if any response was partial.

    Raises:
        DataError: The rows do not match the model's inputs.
        ServerRefusedError: A request failed.
        ServerUnreachableError: The connection was lost.
    """
    inputs, rows = validate_inputs(server, arrays)
    parts = split_rows(server, inputs, rows, rows_per_request, _CONNECTIONS)
    results: dict[int, InferenceResult] = {}
    waiting, done = enumerate(parts), 0

    async def send_requests() -> None:
        nonlocal done
        with closing(await connect(server.base)) as connection:
            for i, part in waiting:
                results[i] = await _send_with_retries(connection, encode_request(server, inputs, part, parameters))
                done += part.stop - part.start if isinstance(part, slice) else len(part)
                on_progress(done, rows)

    asyncio.run(run_concurrently(send_requests() for _ in parts[:_CONNECTIONS]))
    return _concatenate([results[i] for i in range(len(parts))], parts)


async def _send_with_retries(connection: Connection, request: bytes) -> InferenceResult:
    for _ in range(_MAX_ATTEMPTS):
        response = await connection.request(request)
        if response.status == 200:
            return decode_response(response.body, response.header_length)
        if response.status not in RETRY_STATUSES:
            break
        await asyncio.sleep(min(response.retry_after or _BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS))
    raise ServerRefusedError(format_http_error(response.status, response.body), response.status)


def _concatenate(results: Sequence[InferenceResult], parts: Sequence[Rows]) -> InferenceResult:
    """Join the responses, and restore the original row order if the requests were grouped by shape."""
    if len({tuple(result.outputs) for result in results}) != 1:
        raise ServerRefusedError(
            "the responses have different outputs because some are partial; retry, or omit --members"
        )
    order = slice(None) if isinstance(parts[0], slice) else np.argsort(np.concatenate([*map(np.asarray, parts)]))
    outputs = {}
    for name in results[0].outputs:
        arrays = [result.outputs[name] for result in results]
        if len({array.shape[1:] for array in arrays}) > 1:
            raise DataError(
                f"data: the shape of output '{name}' differs between rows; predict rows of each size separately"
            )
        outputs[name] = np.concatenate(arrays)[order]
    parameters = {key: value for result in results for key, value in result.parameters.items()}
    parameters.pop(RESPONSE_PARAMETER, None)  # it covers only the last request
    unknown_categories = sum((result.unknown_categories for result in results), UnknownCategories())
    return InferenceResult(outputs, parameters, unknown_categories)


def mask_nan_labels(outputs: Arrays, specs: Mapping[str, TensorSpec]) -> tuple[Arrays, NDArray[Any]]:
    """Return the label outputs, masked in the rows whose result is NaN, and the indices of those rows."""
    combined = {name: x for name, x in outputs.items() if (name in specs if specs else "@" not in name)}
    is_nan = {name: np.isnan(x.reshape(len(x), -1)).any(axis=1) for name, x in combined.items() if x.dtype.kind == "f"}
    rows = np.flatnonzero(np.any(list(is_nan.values()), axis=0)) if is_nan else np.empty(0, np.intp)
    if not len(rows):
        return {}, rows
    masked: dict[str, NDArray[Any]] = {}
    for name, values in combined.items():
        spec = specs.get(name)
        if values.dtype.kind != "f" and (spec is None or spec.labels):
            own = np.flatnonzero(is_nan[spec.of]) if spec and spec.of in is_nan and spec.of else rows
            labels = np.ma.masked_array(values.copy(), False)
            if spec is None or not spec.is_derived:  # a vote has a result even without probabilities
                labels[own] = "" if values.dtype.kind == "U" else np.array(-1).astype(values.dtype)
            labels[own] = np.ma.masked
            masked[name] = labels
    return masked, rows
