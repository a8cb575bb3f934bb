"""A kept-alive HTTP/1.1 connection to a shard, which sends rows without copying them."""

from __future__ import annotations

import socket
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

import numpy as np
import orjson
from numpy.typing import NDArray

from ensemble_runtime.backends.base import dtype_of
from ensemble_runtime.backends.checks import random_rows
from ensemble_runtime.combine.rules.base import ElementwiseMaximum, WeightedSum
from ensemble_runtime.combine.rules.registry import make_accumulator
from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.sharding import shard_summed_members
from ensemble_runtime.shm.arena import Arena, batch_input_shapes, read_variable_rows, write_variable_rows
from ensemble_runtime.shm.codes import DISAGREE, INDIVIDUAL, PROPAGATES_TRACE, ROW_COUNT, SLOT
from ensemble_runtime.shm.rings import Entries, entry_rows, group_by_input_shape
from ensemble_runtime.workers.remote.wire import PartialSumSpec, ShardCodec, ShardResponse

CONNECT_SECONDS = 1.0
_USER_TIMEOUT_MS = 5000
"""A peer that acknowledges nothing for so long is gone, and its node perhaps as well."""
_MAX_HEADER_BYTES = 16_384
_HEADER_END = b"\r\n\r\n"
_MAX_IOVECS = 512


class ConnectionLostError(Exception):
    """There is no connection any more, or there never was one; the message says why."""


@dataclass(frozen=True, slots=True)
class HttpResponse:
    """An answer. Its views hold until the next one is received."""

    status: int
    json: memoryview
    tensors: memoryview


class ShardConnection:
    """A connection."""

    def __init__(self, url: str, authorization: bytes, target: str, seconds: float) -> None:
        """Connect.

        Args:
            url: The shard's, e.g. ``http://host:8000``.
            authorization: Value of the header of that name.
            target: Where requests go.
            seconds: How long a peer that is there may take for anything.

        Raises:
            ConnectionLostError: no server answers there.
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
        self._buffer = bytearray(65_536)
        self.received = 0
        """Bytes of the last answer."""

    def fileno(self) -> int:
        """For poll: readable when an answer comes, or the end."""
        return self._socket.fileno()

    def set_timeout(self, seconds: float) -> None:
        """Set the timeout of all further calls."""
        self._socket.settimeout(seconds)

    def close(self) -> None:
        """End the connection."""
        self._socket.close()

    def send(self, json: bytes, tensors: Sequence[memoryview], headers: bytes = b"") -> int:
        """Send a request; returns its bytes.

        Args:
            json: Its beginning.
            tensors: What follows.
            headers: Further ones, each with a line break before it.

        Raises:
            ConnectionLostError: the connection has ended.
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
        """The answer to the request that was sent last.

        Raises:
            ConnectionLostError: the connection ends before it does, or it is no HTTP.
        """
        filled = self._fill(0, 1)
        while (end := self._buffer.find(_HEADER_END, 0, filled)) < 0:
            if filled > _MAX_HEADER_BYTES:
                raise ConnectionLostError("an answer whose head does not end")
            filled = self._fill(filled, filled + 1)
        start = end + len(_HEADER_END)
        try:
            status, fields = _parse_headers(bytes(self._buffer[:end]))
            length = int(fields.get(b"content-length", b"0"))
            json_bytes = int(fields.get(b"inference-header-content-length", length))
        except ValueError as error:
            raise ConnectionLostError("an answer that is no HTTP") from error
        self.received = self._fill(filled, start + length)
        body = memoryview(self._buffer)[start : start + length]
        return HttpResponse(status, body[:json_bytes], body[json_bytes:])

    def _fill(self, filled: int, wanted: int) -> int:
        """Read until so many bytes are there, or more."""
        if len(self._buffer) < wanted:
            grown = bytearray(max(wanted, 2 * len(self._buffer)))
            grown[:filled] = self._buffer[:filled]
            self._buffer = grown  # views of the old one may be held still
        view = memoryview(self._buffer)
        try:
            while filled < wanted:
                count = self._socket.recv_into(view[filled:])
                if not count:
                    raise ConnectionLostError("the connection was closed")
                filled += count
        except OSError as error:
            raise ConnectionLostError(error.strerror or str(error)) from error
        return filled


def _unsent_parts(parts: list[memoryview], sent: int) -> list[memoryview]:
    """What is left to send."""
    for i, part in enumerate(parts):
        if sent < len(part):
            return [part[sent:], *parts[i + 1 :]]
        sent -= len(part)
    return []


def _parse_headers(head: bytes) -> tuple[int, dict[bytes, bytes]]:
    first, *lines = head.split(b"\r\n")
    version, status, *_ = first.split(b" ", 2)
    if not version.startswith(b"HTTP/1."):
        raise ValueError("no HTTP")
    fields = (line.partition(b":") for line in lines)
    return int(status), {name.strip().lower(): value.strip() for name, _, value in fields}


# Reads and writes the arena's rows for the process of a remote.


Array = NDArray[Any]


class RowAccess:
    """Takes batches out of the inputs and puts members' outputs in."""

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

    def alike(self, entries: Entries) -> Iterator[Entries]:
        """Entries whose inputs have the same shapes: only those fit into one batch."""
        return group_by_input_shape(self._arena.requests.input_shapes, entries, fixed=self._fixed_inputs)

    def shapes(self, batch: Entries) -> list[tuple[int, ...]]:
        """Of a batch's inputs, without the batch axis."""
        if self._fixed_inputs:
            return [spec.shape for spec in self._config.inputs]
        return batch_input_shapes(self._arena, batch)

    def gather(self, batch: Entries) -> list[memoryview]:
        """A batch's input bytes, input by input; a run of rows is a view of the arena, not a copy."""
        if self._fixed_inputs:
            rows = entry_rows(batch)
            return [np.ascontiguousarray(table[rows]).data.cast("B") for table in self._input_rows]
        shapes = enumerate(self.shapes(batch))
        return [
            rows_.data.cast("B") for i, shape in shapes for rows_ in read_variable_rows(self._arena, i, shape, batch)
        ]

    def put(self, member: int, batch: Entries, outputs: Sequence[Array]) -> NDArray[np.bool_]:
        """Write a member's rows; returns which entries do not fit the shape that the rest of their request came in."""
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


# Encodes requests to a shard, and decodes its answers.


_OK = 200
_WARM_UP_LENGTH = 1


@dataclass(frozen=True, slots=True)
class ShardJob:
    """Rows that go to some members together."""

    members: tuple[int, ...]
    batch: Entries
    alone: tuple[int, ...]
    """Members whose own outputs are wanted; of the others, only what they add up to."""
    partial: PartialSumSpec | None
    headers: bytes = b""
    """Those of traces; see `TraceTable.headers`."""


class ShardRequestBuilder:
    """Builds the requests to a shard, and caches their JSON."""

    def __init__(self, arena: Arena, desk: RowAccess) -> None:
        self._arena = arena
        self._rows = desk
        self._names = [member.name for member in arena.config.members]
        self._wire = ShardCodec(arena.config)
        self.shares, self.neutral = _shard_shares(arena.config)
        """The shares of the members that their shard sums, and the neutral element for the areas of all but one."""
        self._partials: dict[tuple[int, ...], PartialSumSpec] = {}
        self._questions: dict[tuple[object, ...], bytes] = {}

    def job(self, members: tuple[int, ...], batch: Entries) -> ShardJob:
        """A job for some members: asks for their own rows where a request needs them, else for partial sums."""
        summed = [m for m in members if m in self.shares]
        requests, slots = self._arena.requests, batch[:, SLOT]
        flags = int(np.bitwise_or.reduce(requests.flags[slots]))
        alone = members if flags & (DISAGREE | INDIVIDUAL) else tuple(m for m in members if m not in self.shares)
        headers = self._arena.traces.headers(requests, slots.tolist()) if flags & PROPAGATES_TRACE else b""
        return ShardJob(members, batch, alone, self._partial(tuple(summed)), headers)

    def _partial(self, members: tuple[int, ...]) -> PartialSumSpec | None:
        if not members:
            return None
        known = self._partials.get(members)
        if known is None:
            combination = self._arena.config.combination
            shares = {self._names[m]: self.shares[m] for m in members}
            known = PartialSumSpec(rule=combination.rule, predictions=combination.predictions, shares=shares)
            self._partials[members] = known
        return known

    def question(self, job: ShardJob) -> bytes:
        """The JSON that asks for a job."""
        shapes, rows = self._rows.shapes(job.batch), int(job.batch[:, ROW_COUNT].sum())
        key = (job.members, job.alone, rows, *shapes)
        known = self._questions.get(key)
        if known is None:
            if len(self._questions) >= 1024:
                self._questions.clear()
            known = self._wire.question([self._names[m] for m in job.alone], job.partial, rows, shapes)
            self._questions[key] = known
        return known

    def sample(self, members: Sequence[int]) -> tuple[bytes, list[memoryview]]:
        """The JSON and the tensors of a made-up row for all of these members."""
        config = self._arena.config
        shapes = [tuple(_WARM_UP_LENGTH if dim == -1 else dim for dim in spec.shape) for spec in config.inputs]
        rows = [
            random_rows(spec, 1, _WARM_UP_LENGTH, np.random.default_rng(0)).data.cast("B")
            if spec.text
            else np.zeros((1, *shape), dtype_of(spec)).data.cast("B")
            for spec, shape in zip(config.inputs, shapes, strict=True)
        ]
        return self._wire.question([self._names[m] for m in members], None, 1, shapes), rows

    def answers(self, job: ShardJob, reply: HttpResponse) -> ShardResponse:
        """What a shard answered to a job; raises as `read` does."""
        return self.read(job.alone, job.partial, int(job.batch[:, ROW_COUNT].sum()), reply)

    def read(
        self, members: Sequence[int], partial: PartialSumSpec | None, rows: int, reply: HttpResponse
    ) -> ShardResponse:
        """What a shard answered.

        Raises:
            ConnectionLostError: a refusal.
            UnreadableError: no answer to this question.
        """
        if reply.status != _OK:
            raise ConnectionLostError(_format_error(reply))
        return self._wire.answers([self._names[m] for m in members], partial, rows, reply.json, reply.tensors)


def _shard_shares(config: RuntimeConfig) -> tuple[dict[int, float], float]:
    """The shares of the members that their shard sums, and the neutral element for the areas of all but one."""
    combined = [m for m, member in enumerate(config.members) if not member.shadow]
    summed = shard_summed_members(config)
    if not summed:
        return {}, 0.0
    weights = [config.members[m].weight for m in combined]
    accumulator = make_accumulator(config.combination, weights, config.outputs[0].numpy)
    if isinstance(accumulator, WeightedSum):
        return {m: accumulator.shares[combined.index(m)] for m in summed}, accumulator.neutral
    return dict.fromkeys(summed, 1.0), ElementwiseMaximum.neutral


def _format_error(reply: HttpResponse) -> str:
    """The message of a shard's error."""
    try:
        said = str(orjson.loads(reply.json)["error"])
    except (orjson.JSONDecodeError, KeyError, TypeError):
        said = "no reason given"
    return f"answered {reply.status} ({said[:300]})"
