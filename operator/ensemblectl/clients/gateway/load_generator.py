"""A closed-loop load generator."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from io import BytesIO
from itertools import cycle, islice
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import Datatype
from ensemble_runtime.data.tables.synthetic import make_synthetic_rows
from ensemble_runtime.errors import DataError
from ensemble_runtime.util.installation import suggest_extras
from ensemblectl.clients.gateway.connection import connect, run_concurrently
from ensemblectl.clients.gateway.files import to_object_array
from ensemblectl.clients.gateway.inference import Arrays, decode_response, encode_request
from ensemblectl.clients.gateway.server import RETRY_STATUSES, ServedModel, TensorMetadata, format_http_error
from ensemblectl.clients.gateway.unknown_categories import UnknownCategories
from ensemblectl.errors import ServerRefusedError

_WARM_UP_RATIO = 0.2
MAX_DISTINCT_REQUESTS, _MAX_REQUEST_BYTES = 8, 32 * 2**20
"""Limits on the distinct requests that are sent in turn. So few rows do not trigger cascade drift detection."""
_VARIABLE_DIMENSION = 16
_TEXT_BYTES = 256
PHOTO_SIZE = (640, 480)
"""The width and height of a synthetic photo."""
_MAX_BACKOFF_SECONDS = 1.0
_TICK_SECONDS = 0.1
_GRACE_SECONDS = 60.0


@dataclass(frozen=True)
class LoadOptions:
    """Parameters of a load test."""

    connections: int
    """Each connection sends its next request after the previous response."""
    rows: int
    """Rows per request."""
    seconds: float
    """Duration of the measurement; a warm-up of a fifth of this precedes it."""


@dataclass(frozen=True)
class LoadResult:
    """Statistics of the responses within the measurement window."""

    load: LoadOptions
    requests: int
    rejected: int
    """Responses with status 429 or 503; the load continues after their `Retry-After` delay."""
    latencies: tuple[float, ...]
    """Latency of each successful request in seconds, ascending."""
    unknown_categories: UnknownCategories = field(default_factory=UnknownCategories)
    """Those of the first response that had any."""

    @property
    def rows_per_second(self) -> float:
        """Throughput in rows per second."""
        return self.requests * self.load.rows / self.load.seconds

    def percentile(self, quantile: float) -> float:
        """Return the latency in seconds at a quantile between 0 and 1."""
        return self.latencies[min(len(self.latencies) - 1, int(quantile * len(self.latencies)))]

    def document(self) -> dict[str, Any]:
        """Return the result as plain data, with rates per second and latencies in milliseconds."""
        return {
            "connections": self.load.connections,
            "rowsPerRequest": self.load.rows,
            "seconds": self.load.seconds,
            "requests": self.requests,
            "refused": self.rejected,
            "requestsPerSecond": self.requests / self.load.seconds,
            "rowsPerSecond": self.rows_per_second,
            "latencyMs": {
                name: self.percentile(quantile) * 1000
                for name, quantile in (("p50", 0.5), ("p95", 0.95), ("p99", 0.99))
            },
        }


@dataclass
class _Recorder:
    """Records latencies in the steady state.

    The measurement window opens once the warm-up is over and there have been as many responses as connections.
    """

    load: LoadOptions
    warm_up_end: float
    """End time of the warm-up."""
    begin: float = math.inf
    responses: int = 0
    rejected: int = 0
    latencies: list[float] = field(default_factory=list)
    unknown_categories: UnknownCategories = field(default_factory=UnknownCategories)

    @property
    def end(self) -> float:
        return self.begin + self.load.seconds

    def record(self, sent: float, now: float) -> None:
        self.responses += 1
        if self.begin < now <= self.end:
            self.latencies.append(now - sent)
        elif self.begin == math.inf and now >= self.warm_up_end and self.responses >= self.load.connections:
            self.begin = now


def generate_load(
    server: ServedModel,
    load: LoadOptions,
    on_progress: Callable[[float], None] = lambda _: None,
    inputs: Arrays | None = None,
) -> LoadResult:
    """Send requests for the duration of the load test.

    Args:
        server: The served model.
        load: The load parameters.
        on_progress: Called periodically with the elapsed fraction of the time, from 0 to 1.
        inputs: Validated rows, of which the first few are sent in turn; by default random ones.

    Raises:
        ServerRefusedError: The server returned an error, or no response in time.
        ServerUnreachableError: The connection was lost.
    """
    requests = _build_requests(server, load.rows, inputs)
    start, expected = time.perf_counter(), load.seconds * (1 + _WARM_UP_RATIO)
    recorder = _Recorder(load, start + load.seconds * _WARM_UP_RATIO)

    async def report_progress() -> None:
        while (now := time.perf_counter()) < recorder.end:
            on_progress(min((now - start) / expected, 1.0))
            await asyncio.sleep(_TICK_SECONDS)

    rotations = (islice(cycle(requests), i % len(requests), None) for i in range(load.connections))
    tasks = [report_progress(), *(_send(server, rotation, recorder) for rotation in rotations)]
    try:
        asyncio.run(asyncio.wait_for(run_concurrently(tasks), expected + _GRACE_SECONDS))
    except TimeoutError:
        message = f"{server.base}: not enough answers within {_GRACE_SECONDS:g} s more than the time to measure"
        raise ServerRefusedError(message) from None
    if not recorder.latencies:
        raise ServerRefusedError(f"no response within {load.seconds:g} s; increase --seconds")
    latencies = tuple(sorted(recorder.latencies))
    return LoadResult(load, len(latencies), recorder.rejected, latencies, recorder.unknown_categories)


def _build_requests(server: ServedModel, rows: int, inputs: Arrays | None) -> list[bytes]:
    """Build several distinct requests, because the members that a cascade runs depend on the rows."""

    def request(seed: int) -> bytes:
        if inputs is None:
            return encode_request(server, random_rows(server, rows, seed), slice(None), {})
        total = len(next(iter(inputs.values())))
        return encode_request(server, inputs, np.arange(seed * rows, (seed + 1) * rows) % total, {})

    first = request(0)
    return [first, *map(request, range(1, min(MAX_DISTINCT_REQUESTS, _MAX_REQUEST_BYTES // len(first))))]


async def _send(server: ServedModel, requests: Iterator[bytes], recorder: _Recorder) -> None:
    with closing(await connect(server.base)) as connection:
        for request in requests:
            if (sent := time.perf_counter()) >= recorder.end:
                break
            response = await connection.request(request)
            if response.status in RETRY_STATUSES:
                recorder.rejected += 1
                await asyncio.sleep(min(response.retry_after or _TICK_SECONDS, _MAX_BACKOFF_SECONDS))
            elif response.status != 200:
                raise ServerRefusedError(format_http_error(response.status, response.body))
            else:
                recorder.record(sent, time.perf_counter())
                # The requests repeat, so decoding later responses would only slow the load.
                if recorder.responses <= MAX_DISTINCT_REQUESTS and not recorder.unknown_categories:
                    result = decode_response(response.body, response.header_length, server.file_outputs)
                    recorder.unknown_categories = result.unknown_categories


def random_rows(server: ServedModel, rows: int, seed: int = 0) -> dict[str, NDArray[np.generic]]:
    """Generate deterministic synthetic inputs: floats, words, or 0 and 1, which are valid as any index."""
    random = np.random.default_rng(seed)
    arrays: dict[str, NDArray[np.generic]] = {}
    for tensor in server.inputs:
        if tensor.media_types:
            arrays[tensor.name] = to_object_array([_make_photo(tensor, random)] * rows)
            continue
        length = min(_VARIABLE_DIMENSION, tensor.max_length or _VARIABLE_DIMENSION)
        shape = (rows, *(length if dim == -1 else dim for dim in tensor.shape))
        is_text = tensor.datatype is Datatype.BYTES
        max_bytes = min(_TEXT_BYTES, tensor.max_bytes or _TEXT_BYTES)
        dtype = np.dtype(f"S{max_bytes}" if is_text else tensor.datatype.numpy)
        if is_text or tensor.examples or tensor.column_types:
            values = make_synthetic_rows(shape, dtype, random, tensor.examples, tensor.column_types)
        else:
            values = random.random(shape) if dtype.kind == "f" else random.integers(0, 2, shape)
        arrays[tensor.name] = values.astype(dtype)
    return arrays


def _make_photo(tensor: TensorMetadata, random: np.random.Generator) -> bytes:
    """Return a JPEG of smooth colours, because noise would take longer to decode than a photo."""
    if not {"image/jpeg", "image/*"} & set(tensor.media_types):
        raise DataError(f"input '{tensor.name}' takes files, which cannot be generated; pass some to `bench --data`")
    try:
        from PIL import Image
    except ImportError as error:
        raise DataError(f"generating photos requires Pillow: {suggest_extras('data')}") from error
    content = BytesIO()
    colours = Image.fromarray(random.integers(0, 256, (48, 64, 3), np.uint8))
    colours.resize(PHOTO_SIZE, Image.Resampling.BILINEAR).save(content, "JPEG", quality=90)
    return content.getvalue()
