"""Validates inputs, splits them into requests, and encodes and decodes Open Inference Protocol v2 messages."""

from __future__ import annotations

import asyncio
import json
import math
import re
import uuid
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from http import HTTPStatus
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import Datatype
from ensemble_runtime.data.tables.json_values import JsonText
from ensemble_runtime.data.tables.unknown_categories import RESPONSE_PARAMETER
from ensemble_runtime.errors import DataError, EnsembleError
from ensemble_runtime.util.http_response import RawResponse
from ensemble_runtime.util.wire_elements import decode_texts, encode_texts, from_bf16, to_bf16
from ensemblectl.clients.gateway.connection import Connection, connect, run_concurrently
from ensemblectl.clients.gateway.files import (
    FileValue,
    ListedFile,
    get_upload_name,
    holds_files,
    measure_file,
    name_file,
    read_file,
    to_object_array,
)
from ensemblectl.clients.gateway.server import (
    HEADER_LENGTH,
    RETRY_STATUSES,
    ServedModel,
    TensorMetadata,
    auth_headers,
    format_http_error,
    read_progress,
)
from ensemblectl.clients.gateway.unknown_categories import UnknownCategories, read_unknown_categories
from ensemblectl.errors import ServerRefusedError

Arrays = Mapping[str, NDArray[Any]]
Rows = slice | NDArray[Any]
"""Row selection of one request, as a numpy index."""


_TARGET_SECONDS = 3.0
"""Predicted duration of all concurrent requests: a tenth of the default timeout, as a safety margin."""
_MAX_REQUEST_BYTES = 2**24
_LENGTH_PREFIX_BYTES = 4

ROW_ERROR_STATUSES = (HTTPStatus.BAD_REQUEST, HTTPStatus.REQUEST_ENTITY_TOO_LARGE, HTTPStatus.INTERNAL_SERVER_ERROR)
"""The statuses that one row can cause; a member may fail on a value such as an unknown token."""
ITEM_PREFIX = re.compile(r"(?<=^\d{3} )item 0: ")
ITEM_NUMBER = re.compile(r"(?<=^\d{3} item )\d+(?=: )")
_PROGRESS_SECONDS = 1.0
_JSON_HEADER_BYTES = 4096
"""An allowance for the part of a request that precedes its files."""

CONNECTIONS = 4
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
    if sends_single_items(server, arrays):
        return [slice(row, row + 1) for row in range(rows)]
    max_rows, max_bytes = limit_request(server, max_rows, concurrency)
    row_bytes = _measure_rows(arrays, rows)
    groups = _group_by_shape(arrays, rows)
    if len(groups) == 1:
        return list(split_by_size(row_bytes, max_rows, max_bytes))
    requests: list[Rows] = []
    for indices in map(np.array, groups):
        requests += [indices[part] for part in split_by_size(row_bytes[indices], max_rows, max_bytes)]
    return requests


def limit_request(server: ServedModel, max_rows: int, concurrency: int) -> tuple[int, int]:
    """Return the most rows and bytes of one request. For the arguments, see `split_rows`."""
    predicted_rate = server.predicted_rows_per_second
    rows_in_time = max_rows if predicted_rate is None else int(predicted_rate * _TARGET_SECONDS / concurrency)
    max_bytes = _MAX_REQUEST_BYTES
    if server.max_body_bytes is not None:
        max_bytes = min(max_bytes, server.max_body_bytes - _JSON_HEADER_BYTES)
    return min(max_rows, server.max_rows, rows_in_time), max_bytes


def _measure_rows(arrays: Arrays, rows: int) -> NDArray[np.int64]:
    """Return the bytes that each row has in a request."""
    sizes = np.zeros(rows, np.int64)
    for array in arrays.values():
        if is_ragged(array):
            sizes += [row.nbytes for row in array]
        elif array.dtype == object:
            text_bytes = np.fromiter(map(_measure_text, array.ravel().tolist()), np.int64)
            sizes += text_bytes.reshape(rows, -1).sum(axis=1)
        else:
            sizes += array[:1].nbytes
    return sizes


def _measure_text(text: object) -> int:
    content = text if isinstance(text, bytes) else str(text).encode(errors="replace")
    return _LENGTH_PREFIX_BYTES + len(content)


def split_by_size(row_bytes: NDArray[np.int64], max_rows: int, max_bytes: int) -> Iterator[slice]:
    """Yield runs of rows that are within both limits, or else have one row."""
    start = 0
    while start < len(row_bytes):
        totals = row_bytes[start : start + max(1, max_rows)].cumsum()
        count = max(1, int(np.count_nonzero(totals <= max_bytes)))
        yield slice(start, start + count)
        start += count


def sends_single_items(server: ServedModel, arrays: Arrays) -> bool:
    """Return whether each row needs a request of its own, because it is a file or its result differs in size."""
    return server.has_varying_results or sends_files(server, arrays)


def sends_files(server: ServedModel, arrays: Arrays) -> bool:
    """Return whether the rows of an input are files."""
    return any(_is_sent_as_files(tensor, arrays[tensor.name]) for tensor in server.inputs)


def _is_sent_as_files(tensor: TensorMetadata, array: NDArray[Any]) -> bool:
    return bool(tensor.media_types) and holds_files(array)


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
    if _is_sent_as_files(tensor, array):
        return array
    if tensor.media_types and tensor.datatype is Datatype.BYTES:
        raise DataError(
            f"data '{tensor.name}': got {array.dtype}, expected files of type {', '.join(tensor.media_types)}"
        )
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
    must_be_finite = array.dtype.kind == "f" and not tensor.allow_infinity
    if must_be_finite and np.isinf(array).any():  # the server would count the rows per request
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


def _encode_input(tensor: TensorMetadata, part: NDArray[Any]) -> tuple[Datatype, list[int], list[bytes | memoryview]]:
    """Return the datatype, the shape and the buffers with which some rows of an input are sent."""
    if _is_sent_as_files(tensor, part):
        return Datatype.BYTES, [len(part)], [encode_texts(map(read_file, part))]
    if is_ragged(part):
        return tensor.datatype, [len(part), *part[0].shape], [_encode_tensor(tensor.datatype, row) for row in part]
    return tensor.datatype, list(part.shape), [_encode_tensor(tensor.datatype, part)]


def encode_request(
    server: ServedModel,
    arrays: Arrays,
    rows: Rows,
    parameters: Mapping[str, object],
    outputs: Sequence[str] = (),
    request_id: str | None = None,
) -> bytes:
    """Serialize an HTTP inference request for the selected rows, with binary tensors."""
    described = []
    buffers = []
    for tensor in server.inputs:
        datatype, shape, encoded = _encode_input(tensor, arrays[tensor.name][rows])
        buffers += encoded
        details: dict[str, object] = {"binary_data_size": sum(map(len, encoded))}
        if _is_sent_as_files(tensor, arrays[tensor.name][rows]):
            details["filename"] = list(map(get_upload_name, arrays[tensor.name][rows]))
        described.append({"name": tensor.name, "datatype": datatype.value, "shape": shape, "parameters": details})
    document: dict[str, Any] = {"parameters": {"binary_data_output": True, **parameters}, "inputs": described}
    if outputs:
        document["outputs"] = [{"name": name} for name in outputs]
    if request_id is not None:
        document["id"] = request_id
    header = json.dumps(document, separators=(",", ":")).encode()
    head = (
        f"{format_request_start(server, server.infer_path)}"
        f"Content-Type: application/octet-stream\r\n{HEADER_LENGTH}: {len(header)}\r\n"
        f"Content-Length: {len(header) + sum(map(len, buffers))}\r\n\r\n"
    )
    return b"".join([head.encode(), header, *buffers])


def format_request_start(server: ServedModel, path: str) -> str:
    """Return the first line of a POST request, and the headers that do not describe its body."""
    key = "".join(f"{name}: {value}\r\n" for name, value in auth_headers().items())
    return f"POST {path} HTTP/1.1\r\nHost: {urlsplit(server.base).netloc}\r\n{key}"


@dataclass(frozen=True)
class InferenceResult:
    """The output tensors of a response by name, and its parameters, such as `partial`."""

    outputs: Arrays
    parameters: Mapping[str, object]
    unknown_categories: UnknownCategories = field(default_factory=UnknownCategories)
    """For `describe_unknown_categories`."""


def decode_response(body: bytes, header_length: int | None, file_outputs: Collection[str] = ()) -> InferenceResult:
    """Decode a response with binary tensors, JSON tensors, or both. Each of `file_outputs` is an array of `bytes`.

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
            elif output["name"] in file_outputs:
                values = to_object_array(decode_texts(memoryview(body)[end : end + size], math.prod(shape)))
            else:
                values = _decode_tensor(datatype, body[end : end + size], math.prod(shape))
            end += size or 0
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
    outputs: Sequence[str] = (),
    on_progress: Callable[[float, int], None] = lambda done, total: None,
    row_ids: NDArray[Any] | None = None,
) -> InferenceResult:
    """Run inference on all rows.

    Args:
        server: The served model.
        arrays: The rows of each input, batch axis first. Files are an array of `FileValue`.
        rows_per_request: Maximum rows per request; the server's limit and predicted throughput may lower it.
        parameters: Request parameters, such as ``return_members``.
        outputs: The outputs to return; by default all but those that are computed only on request.
        on_progress: Called with the numbers of finished and total rows. A slow item counts as a fraction.
        row_ids: The ID of each row, under which the server logs it.

    Returns:
        The outputs of all rows; the parameters include `partial` if any response was partial. If a transform returns
        results of different shapes, they are an array of arrays.

    Raises:
        DataError: The rows do not match the model's inputs.
        ServerRefusedError: A request failed.
        ServerUnreachableError: The connection was lost.
    """
    inputs, rows = validate_inputs(server, arrays)
    parts = split_rows(server, inputs, rows, rows_per_request, CONNECTIONS)
    results: dict[int, InferenceResult] = {}
    RequestSender(server, inputs, parameters, outputs, on_progress, row_ids).send(parts, results.__setitem__)
    return _concatenate([results[i] for i in range(len(parts))], parts, allows_ragged=bool(server.transforms))


class RequestSender:
    """Sends validated rows over a few connections. For the arguments, see `predict`."""

    def __init__(
        self,
        server: ServedModel,
        inputs: Arrays,
        parameters: Mapping[str, object],
        outputs: Sequence[str] = (),
        on_progress: Callable[[float, int], None] = lambda done, total: None,
        row_ids: NDArray[Any] | None = None,
    ) -> None:
        server.check_parameters(parameters)
        self._row_ids = row_ids
        self._server = server
        self._inputs = inputs
        self._parameters = parameters
        self._outputs = outputs
        self._on_progress = on_progress
        self._are_single_items = sends_single_items(server, inputs)
        self._total = len(next(iter(inputs.values())))
        self._done = 0
        self._running: dict[str, float] = {}
        """The finished fraction of each single item that is in flight, by its request's ID."""

    def send(
        self,
        parts: Sequence[Rows],
        on_result: Callable[[int, InferenceResult], None],
        on_bad_part: Callable[[int, str], None] | None = None,
    ) -> None:
        """Send one request for each part, and pass on its index with its result, in any order.

        `on_bad_part` receives the reason why a part's own rows failed. Without it, the first failure is raised.
        """
        waiting = enumerate(parts)

        async def send_requests() -> None:
            with closing(await connect(self._server.base)) as connection:
                for index, part in waiting:
                    try:
                        on_result(index, await self._send_part(connection, part))
                    except _BadPartError as failure:
                        if on_bad_part is None:
                            raise self._name_item(failure.error, part) from None
                        on_bad_part(index, ITEM_PREFIX.sub("", str(failure.error)))
                    self._done += part.stop - part.start if isinstance(part, slice) else len(part)
                    self._report_progress()

        async def send_all(finished: asyncio.Event) -> None:
            await run_concurrently(send_requests() for _ in parts[:CONNECTIONS])
            finished.set()

        finished = asyncio.Event()
        asyncio.run(run_concurrently([send_all(finished), self._poll_progress(finished)]))

    async def _send_part(self, connection: Connection, part: Rows) -> InferenceResult:
        request_id = self._create_request_id(part) if self._are_single_items else None
        if request_id is not None:
            self._running[request_id] = 0.0
        try:
            self._check_file_sizes(part)
            parameters = self._parameters
            if self._row_ids is not None:
                parameters = {**parameters, "row_ids": json.dumps(self._row_ids[part].tolist())}
            request = encode_request(self._server, self._inputs, part, parameters, self._outputs, request_id)
            response = await send_with_retries(connection, request, self._server)
            if response.status != HTTPStatus.OK:
                raise ServerRefusedError(format_http_error(response.status, response.body), response.status)
            result = decode_response(response.body, response.header_length, self._server.file_outputs)
            return mark_json_outputs(result, self._server.json_outputs)
        except DataError as error:
            raise _BadPartError(error) from error
        except ServerRefusedError as error:
            is_slow_item = self._are_single_items and error.status == HTTPStatus.GATEWAY_TIMEOUT
            if error.status in ROW_ERROR_STATUSES or is_slow_item:
                raise _BadPartError(error) from error
            raise
        finally:
            self._running.pop(request_id or "", None)

    def _create_request_id(self, part: Rows) -> str:
        """Return a unique ID for one item. It begins with the file's name, since the server's warnings quote it."""
        unique = uuid.uuid4().hex
        value = next(iter(self._inputs.values()))[part][0]
        if not isinstance(value, Path | ListedFile):
            return unique
        name = value.name.encode(errors="replace").decode()  # a file name need not be valid UTF-8
        return f"{name} {unique[:12]}"

    def _check_file_sizes(self, part: Rows) -> None:
        """Reject files that the server would, since it closes the connection before such an upload has ended."""
        limit = self._server.max_body_bytes
        if limit is None:
            return
        rows = (self._inputs[tensor.name][part] for tensor in self._server.inputs if tensor.media_types)
        size = sum(measure_file(file) for files in rows if holds_files(files) for file in files)
        if size + _JSON_HEADER_BYTES > limit:
            raise ServerRefusedError(
                f"got {size:,} bytes, and a request may have {limit:,}; raise `serving.maxBodyMib`",
                HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
            )

    def _name_item(self, error: EnsembleError, part: Rows) -> EnsembleError:
        """Return a request's error with the item's name, or its number in the data, in place of its number there."""
        if not isinstance(error, ServerRefusedError):
            return error
        rows = range(self._total)[part] if isinstance(part, slice) else part.tolist()
        if not self._are_single_items:
            message = ITEM_NUMBER.sub(lambda number: str(rows[int(number[0])]), str(error))
            return error if message == str(error) else ServerRefusedError(message, error.status)
        row = rows[0]
        value = next(iter(self._inputs.values()))[row]
        name = name_file(value, row) if isinstance(value, FileValue) else f"item {row}"
        return ServerRefusedError(f"{name}: {ITEM_PREFIX.sub('', str(error))}", error.status)

    async def _poll_progress(self, finished: asyncio.Event) -> None:
        """Report the progress of slow items. An exception of the callback then cancels their requests."""
        while self._are_single_items and not finished.is_set():
            earlier = set(self._running)
            with suppress(TimeoutError):
                await asyncio.wait_for(finished.wait(), _PROGRESS_SECONDS)
            for request_id in earlier & self._running.keys():
                fraction = await asyncio.to_thread(read_progress, self._server, request_id)
                if fraction is not None and request_id in self._running:
                    self._running[request_id] = fraction
            self._report_progress()

    def _report_progress(self) -> None:
        self._on_progress(self._done + sum(self._running.values()), self._total)


def mark_json_outputs(result: InferenceResult, names: Collection[str]) -> InferenceResult:
    """Return a result in which the rows of some outputs are `JsonText`."""
    if not names:
        return result
    outputs = dict(result.outputs)
    for name in outputs.keys() & names:
        outputs[name] = to_object_array(map(JsonText, outputs[name].tolist()))
    return replace(result, outputs=outputs)


def holds_json(array: NDArray[Any]) -> bool:
    """Return whether the rows of an output are the texts of JSON values."""
    return array.ndim == 1 and len(array) > 0 and isinstance(array[0], JsonText)


class _BadPartError(Exception):
    """A request failed because of its rows."""

    def __init__(self, error: EnsembleError) -> None:
        self.error = error


async def send_with_retries(connection: Connection, request: bytes, server: ServedModel) -> RawResponse:
    """Return the first response that is no backpressure, or raise `ServerRefusedError` if there is none."""
    for _ in range(_MAX_ATTEMPTS):
        response = await connection.request(request)
        # Without Retry-After, the status is a saved function's own, or that function may have run.
        may_have_run = server.record_results is not None and response.retry_after is None
        if response.status not in RETRY_STATUSES or may_have_run:
            return response
        await asyncio.sleep(min(response.retry_after or _BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS))
    raise ServerRefusedError(format_http_error(response.status, response.body), response.status)


def _concatenate(results: Sequence[InferenceResult], parts: Sequence[Rows], *, allows_ragged: bool) -> InferenceResult:
    """Join the responses, and restore the original row order if the requests were grouped by shape."""
    order = slice(None) if isinstance(parts[0], slice) else np.argsort(np.concatenate([*map(np.asarray, parts)]))
    return merge_responses(results, lambda name, arrays: join_rows(name, arrays, allows_ragged=allows_ragged)[order])


def merge_responses(
    results: Sequence[InferenceResult], join: Callable[[str, Sequence[NDArray[Any]]], NDArray[Any]]
) -> InferenceResult:
    """Merge responses, with the parameters and the unknown categories of all. `join` joins the arrays of an output."""
    names = results[0].outputs.keys()
    if any(result.outputs.keys() != names for result in results):
        raise ServerRefusedError(
            "the responses have different outputs because some are partial; retry, or omit --members"
        )
    outputs = {name: join(name, [result.outputs[name] for result in results]) for name in names}
    parameters = {key: value for result in results for key, value in result.parameters.items()}
    parameters.pop(RESPONSE_PARAMETER, None)  # it covers only the last request
    unknown_categories = sum((result.unknown_categories for result in results), UnknownCategories())
    return InferenceResult(outputs, parameters, unknown_categories)


def join_rows(name: str, arrays: Sequence[NDArray[Any]], *, allows_ragged: bool) -> NDArray[Any]:
    """Join the batches of an output. If their rows differ in shape, return an array of arrays or raise `DataError`."""
    if len({array.shape[1:] for array in arrays}) == 1:
        return np.concatenate(arrays)
    if not allows_ragged:
        raise DataError(
            f"data: the shape of output '{name}' differs between rows; predict rows of each size separately"
        )
    return to_object_array(row for array in arrays for row in array)


def mask_nan_labels(outputs: Arrays, server: ServedModel) -> tuple[Arrays, NDArray[Any]]:
    """Return the label outputs, masked in the rows whose result is NaN, and the indices of those rows."""
    if server.record_results == "function":  # its integers and texts, such as IDs, are no labels
        return {}, np.empty(0, np.intp)
    specs = server.outputs
    combined = {name: x for name, x in outputs.items() if (name in specs if specs else "@" not in name)}
    is_nan = {
        name: np.isnan(x).any(axis=tuple(range(1, x.ndim))) for name, x in combined.items() if x.dtype.kind == "f"
    }
    rows = np.flatnonzero(np.any(list(is_nan.values()), axis=0)) if is_nan else np.empty(0, np.intp)
    if not len(rows):
        return {}, rows
    masked: dict[str, NDArray[Any]] = {}
    for name, values in combined.items():
        spec = specs.get(name)
        if values.dtype.kind not in "fO" and (spec is None or spec.labels):
            own = np.flatnonzero(is_nan[spec.of]) if spec and spec.of in is_nan and spec.of else rows
            masked[name] = _mask_labels(values, own, is_derived=spec is not None and spec.is_derived)
    return masked, rows


def _mask_labels(values: NDArray[Any], rows: NDArray[Any], *, is_derived: bool) -> NDArray[Any]:
    labels = np.ma.masked_array(values.copy(), False)
    if not is_derived:  # a vote has a result even without probabilities
        labels[rows] = "" if values.dtype.kind == "U" else np.array(-1).astype(values.dtype)
    labels[rows] = np.ma.masked
    return labels
