"""The client side of the shard protocol: the HTTP connection, and requests built from rows in the arena."""

from __future__ import annotations

import socket
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from urllib.parse import urlsplit

import numpy as np
import orjson
from numpy.typing import NDArray

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.capacity.sharding import shard_summed_members
from ensemble_runtime.models.backends.base import Array, dtype_of
from ensemble_runtime.models.backends.checks import random_rows
from ensemble_runtime.models.combine.rules.base import ElementwiseMaximum, WeightedSum
from ensemble_runtime.models.combine.rules.registry import make_accumulator
from ensemble_runtime.server.cells.remote.wire import PartialSumSpec, ShardCodec, ShardResponse
from ensemble_runtime.server.shm.arena import Arena, batch_input_shapes, read_variable_rows, write_variable_rows
from ensemble_runtime.server.shm.codes import DISAGREE, INDIVIDUAL, PROPAGATES_TRACE, ROW_COUNT, SLOT
from ensemble_runtime.server.shm.rings import Entries, entry_rows, group_by_input_shape
from ensemble_runtime.util.http_response import ResponseReader

CONNECT_SECONDS = 1.0
_USER_TIMEOUT_MS = 5000
"""TCP_USER_TIMEOUT: a peer that acknowledges nothing for this long is considered dead."""
_MAX_HEADER_BYTES = 16_384
_HEADER_END = b"\r\n\r\n"
_MAX_IOVECS = 512

_OK = 200
_WARM_UP_LENGTH = 1


class ConnectionLostError(Exception):
    """The connection was lost or could not be established; the message gives the reason."""


@dataclass(frozen=True, slots=True)
class HttpResponse:
    """A shard's HTTP response."""

    status: int
    json: memoryview
    tensors: memoryview


class ShardConnection:
    """A persistent HTTP/1.1 connection to a shard, which sends rows without copying them."""

    def __init__(self, url: str, authorization: bytes, target: str, seconds: float) -> None:
        """Connect to a shard.

        Args:
            url: The shard's URL, e.g. ``http://host:8000``.
            authorization: Value of the Authorization header.
            target: The request path.
            seconds: Timeout of each socket operation.

        Raises:
            ConnectionLostError: The connection failed.
        """
        address = urlsplit(url)
        try:
            self._socket = socket.create_connection((address.hostname or "", address.port or 80), CONNECT_SECONDS)
        except OSError as error:
            raise ConnectionLostError(error.strerror or str(error)) from error
        self._socket.settimeout(seconds)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in (
            (socket.TCP_KEEPIDLE, 2),
            (socket.TCP_KEEPINTVL, 1),
            (socket.TCP_KEEPCNT, 3),
            (socket.TCP_USER_TIMEOUT, _USER_TIMEOUT_MS),
        ):
            self._socket.setsockopt(socket.IPPROTO_TCP, option, value)
        self._head = (
            f"POST {target} HTTP/1.1\r\nHost: {address.netloc}\r\nContent-Type: application/octet-stream\r\n"
            "Authorization: "
        ).encode() + authorization
        self._buffer = memoryview(bytearray(65_536))
        self.received = 0
        """Size of the last response in bytes."""

    def fileno(self) -> int:
        """Return the descriptor, which becomes readable on a response or when the peer closes."""
        return self._socket.fileno()

    def set_timeout(self, seconds: float) -> None:
        """Set the timeout of all further calls."""
        self._socket.settimeout(seconds)

    def close(self) -> None:
        """Close the connection."""
        self._socket.close()

    def send(self, json: bytes, tensors: Sequence[memoryview], headers: bytes = b"") -> int:
        """Send a request and return its size in bytes.

        Args:
            json: The JSON part of the body.
            tensors: The binary tensors that follow it.
            headers: Extra headers, each preceded by CRLF.

        Raises:
            ConnectionLostError: The connection has ended.
        """
        body = len(json) + sum(len(tensor) for tensor in tensors)
        sizes = f"\r\nInference-Header-Content-Length: {len(json)}\r\nContent-Length: {body}".encode()
        head = self._head + sizes + headers + _HEADER_END
        parts = [memoryview(head + json), *tensors]
        try:
            while parts:
                parts = _unsent_parts(parts, self._socket.sendmsg(parts[:_MAX_IOVECS]))
        except OSError as error:
            raise ConnectionLostError(error.strerror or str(error)) from error
        return len(head) + body

    def receive(self) -> HttpResponse:
        """Receive the response to the last request.

        Raises:
            ConnectionLostError: The connection ended early, or the response is not HTTP.
        """
        reader = ResponseReader(_MAX_HEADER_BYTES)
        self.received = 0
        try:
            while not reader.is_complete:
                count = self._socket.recv_into(self._buffer)
                if not count:
                    raise ConnectionLostError("the connection was closed")
                self.received += count
                reader.feed(self._buffer[:count])
            response = reader.to_response()
        except OSError as error:
            raise ConnectionLostError(error.strerror or str(error)) from error
        except ValueError as error:
            raise ConnectionLostError(f"the response is not valid HTTP: {error}") from error
        body = memoryview(response.body)
        json_bytes = len(body) if response.header_length is None else response.header_length
        return HttpResponse(response.status, body[:json_bytes], body[json_bytes:])


def _unsent_parts(parts: list[memoryview], sent: int) -> list[memoryview]:
    """Return the parts that remain after `sent` bytes."""
    for i, part in enumerate(parts):
        if sent < len(part):
            return [part[sent:], *parts[i + 1 :]]
        sent -= len(part)
    return []


class RowAccess:
    """Reads input batches from the arena and writes the shard's outputs to it."""

    def __init__(self, arena: Arena) -> None:
        self._arena = arena
        self._config = config = arena.config
        self._fixed_inputs = all(spec.fixed for spec in config.inputs)
        self._fixed_outputs = all(spec.fixed for spec in config.outputs)
        if self._fixed_inputs:
            self._input_rows = [arena.input_rows(i) for i in range(len(config.inputs))]
        if self._fixed_outputs:
            outputs = range(len(config.outputs))
            self._output_rows = [[arena.member_rows(m, o) for o in outputs] for m in range(len(config.members))]
            self._partial_rows = {m: [arena.partial_rows(m, o) for o in outputs] for m in arena.partials}

    def group_by_shape(self, entries: Entries) -> Iterator[Entries]:
        """Group entries by input shape, and by version, whose weights the shard applies to its sum."""
        requests = self._arena.requests
        versions = requests.version[entries[:, SLOT]]
        for number in set(versions.tolist()):
            yield from group_by_input_shape(
                requests.input_shapes, entries[versions == number], fixed=self._fixed_inputs
            )

    def shapes(self, batch: Entries) -> list[tuple[int, ...]]:
        """Return the shapes of a batch's inputs, without the batch axis."""
        if self._fixed_inputs:
            return [spec.shape for spec in self._config.inputs]
        return batch_input_shapes(self._arena, batch)

    def gather(self, batch: Entries) -> list[memoryview]:
        """Return a batch's bytes, input by input. Contiguous rows are views of the arena, not copies."""
        if self._fixed_inputs:
            rows = entry_rows(batch)
            return [np.ascontiguousarray(table[rows]).data.cast("B") for table in self._input_rows]
        shapes = enumerate(self.shapes(batch))
        return [
            rows_.data.cast("B") for i, shape in shapes for rows_ in read_variable_rows(self._arena, i, shape, batch)
        ]

    def put(self, member: int, batch: Entries, outputs: Sequence[Array]) -> NDArray[np.bool_]:
        """Write a member's outputs; return a mask of the entries whose shape differs from the rest of their request."""
        if not self._fixed_outputs:
            return write_variable_rows(self._arena, member, batch, outputs)
        rows = entry_rows(batch)
        for table, values in zip(self._output_rows[member], outputs, strict=True):
            table[rows] = values
        return np.zeros(len(batch), np.bool_)

    def put_partial(self, members: Sequence[int], batch: Entries, sums: Sequence[Array], neutral: float) -> None:
        """Write a shard's partial sum into the area of the first member, and the neutral element into the others'."""
        rows = entry_rows(batch)
        for place, member in enumerate(members):
            for o, values in enumerate(sums):
                self._partial_rows[member][o][rows] = neutral if place else values


@dataclass(frozen=True, slots=True)
class ShardJob:
    """Rows that are sent to several members in one request."""

    members: tuple[int, ...]
    batch: Entries
    individual: tuple[int, ...]
    """Members whose own outputs are needed; the others return only their sum."""
    partial: PartialSumSpec | None
    headers: bytes = b""
    """Trace headers; see `TraceTable.headers`."""


class ShardRequestBuilder:
    """Builds the requests to a shard, and caches their JSON."""

    def __init__(self, arena: Arena, rows: RowAccess) -> None:
        self._arena = arena
        self._rows = rows
        self._names = [member.name for member in arena.config.members]
        self._codec = ShardCodec(arena.config)
        self.shares, self.neutral = _shard_shares(arena.config)
        """The weights of the members that shards sum, and the rule's neutral element."""
        self._partials: dict[tuple[int, tuple[int, ...]], PartialSumSpec] = {}
        self._json_cache: dict[tuple[object, ...], bytes] = {}

    def job(self, members: tuple[int, ...], batch: Entries) -> ShardJob:
        """Create a job that requests per-member outputs if any request needs them, and partial sums otherwise."""
        summed = [m for m in members if m in self.shares]
        requests, slots = self._arena.requests, batch[:, SLOT]
        flags = int(np.bitwise_or.reduce(requests.flags[slots]))
        individual = members if flags & (DISAGREE | INDIVIDUAL) else tuple(m for m in members if m not in self.shares)
        headers = self._arena.traces.headers(requests, slots.tolist()) if flags & PROPAGATES_TRACE else b""
        return ShardJob(
            members, batch, individual, self._partial(int(requests.version[slots[0]]), tuple(summed)), headers
        )

    def _partial(self, version: int, members: tuple[int, ...]) -> PartialSumSpec | None:
        if not members:
            return None
        known = self._partials.get((version, members))
        if known is None:
            live = self._arena.versions.read().live
            self._partials = {key: spec for key, spec in self._partials.items() if key[0] in live}
            combination, (weights, _) = self._arena.config.combination, _shard_shares(live[version].config)
            shares = {self._names[m]: weights[m] for m in members}
            known = PartialSumSpec(rule=combination.rule, predictions=combination.predictions, shares=shares)
            self._partials[version, members] = known
        return known

    def encode_request(self, job: ShardJob) -> bytes:
        """Return the JSON part of a job's request."""
        shapes, rows = self._rows.shapes(job.batch), int(job.batch[:, ROW_COUNT].sum())
        key = (job.members, job.individual, int(self._arena.requests.version[job.batch[0, SLOT]]), rows, *shapes)
        known = self._json_cache.get(key)
        if known is None:
            if len(self._json_cache) >= 1024:
                self._json_cache.clear()
            known = self._codec.encode_request([self._names[m] for m in job.individual], job.partial, rows, shapes)
            self._json_cache[key] = known
        return known

    def sample(self, members: Sequence[int]) -> tuple[bytes, list[memoryview]]:
        """Return the JSON and the tensors of a request with one synthetic row for these members."""
        config = self._arena.config
        shapes = [tuple(_WARM_UP_LENGTH if dim == -1 else dim for dim in spec.shape) for spec in config.inputs]
        rows = [
            random_rows(spec, 1, _WARM_UP_LENGTH, np.random.default_rng(0)).data.cast("B")
            if spec.text
            else np.zeros((1, *shape), dtype_of(spec)).data.cast("B")
            for spec, shape in zip(config.inputs, shapes, strict=True)
        ]
        return self._codec.encode_request([self._names[m] for m in members], None, 1, shapes), rows

    def decode_response(self, job: ShardJob, reply: HttpResponse) -> ShardResponse:
        """Decode the response to a job; raises like `read`."""
        return self.read(job.individual, job.partial, int(job.batch[:, ROW_COUNT].sum()), reply)

    def read(
        self, members: Sequence[int], partial: PartialSumSpec | None, rows: int, reply: HttpResponse
    ) -> ShardResponse:
        """Decode a shard's response.

        Raises:
            ConnectionLostError: The shard returned an error.
            InvalidResponseError: The response does not match the request.
        """
        if reply.status != _OK:
            raise ConnectionLostError(_format_error(reply))
        return self._codec.decode_response([self._names[m] for m in members], partial, rows, reply.json, reply.tensors)


def _shard_shares(config: RuntimeConfig) -> tuple[dict[int, float], float]:
    """Return the weights of the members that shards sum, and the rule's neutral element."""
    combined, summed = config.combined_members, shard_summed_members(config)
    if not summed:
        return {}, 0.0
    weights = [config.members[m].weight for m in combined]
    accumulator = make_accumulator(config.combination, weights, config.outputs[0].numpy)
    if isinstance(accumulator, WeightedSum):
        return {m: accumulator.shares[combined.index(m)] for m in summed}, accumulator.neutral
    return dict.fromkeys(summed, 1.0), ElementwiseMaximum.neutral


def _format_error(reply: HttpResponse) -> str:
    """Format a shard's error response."""
    try:
        message = str(orjson.loads(reply.json)["error"])
    except (orjson.JSONDecodeError, KeyError, TypeError):
        message = "no reason given"
    return f"returned {reply.status} ({message[:300]})"
