"""The clients of soak.py: normal, slow, broken and unauthenticated ones. Each checks its responses."""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import json
import secrets
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

import aiohttp
import grpc
import numpy as np
import tritonclient.grpc
import tritonclient.grpc.aio
from numpy.typing import NDArray
from tritonclient.grpc import service_pb2, service_pb2_grpc
from tritonclient.utils import InferenceServerException

from benchmarks.harness.load import Target, infer

Rows = NDArray[np.float32]
Request = Callable[["Scene", Any], Awaitable[None]]
"""Sends one request and checks the response; the second argument is a random generator."""

RECOVERY = 45.0
"""Seconds after a kill in which requests may be rejected: the restart backoff grows up to 30 s."""
MOMENT = 5.0
"""Seconds after a gateway's death in which connections may break."""
MAX_ROWS = 1024
"""The maximum rows of a request."""
API_KEY = secrets.token_hex(16)
AUTHORIZATION = {"authorization": f"Bearer {API_KEY}"}
STREAM_REQUESTS = 40


@dataclass
class Tally:
    """Request results for one kind of client."""

    right: int = 0
    rejected: int = 0
    """503 with Retry-After while a killed process was being replaced."""
    disconnected: int = 0
    """Lost with the gateway that was killed."""
    wrong: Counter[str] = field(default_factory=Counter)
    slowest: float = 0.0


@dataclass
class Response:
    """A response as a client received it."""

    status: int
    message: str = ""
    values: Rows | None = None
    retry_after: bool = False


class DisconnectedError(Exception):
    """The connection closed before the response."""


@dataclass
class Scene:
    """State that all clients share."""

    base: str
    grpc: str
    rows: Rows
    expected: Rows
    """The ensemble's expected outputs for `rows`."""
    kills: list[tuple[float, str]] = field(default_factory=list)
    """The time and role of each kill."""
    tallies: dict[str, Tally] = field(default_factory=dict)
    peak_mib: float = 0.0
    """The largest growth of a gateway's private memory."""
    stop: bool = False

    def last_kill(self) -> str:
        """Format the state for a message."""
        return "; ".join(f"{role} killed {time.monotonic() - at:.1f} s before" for at, role in self.kills[-2:])

    def killed(self, since: float, role: str | None = None) -> bool:
        """Return whether a process was killed since the given time."""
        return any(at >= since and role in (None, killed) for at, killed in self.kills)

    async def client(self, kind: str, seed: int, ask: Request) -> None:
        """Run one client until the test ends."""
        random = np.random.default_rng(seed)
        tally = self.tallies.setdefault(kind, Tally())
        while not self.stop:
            began = time.monotonic()
            try:
                await ask(self, random)
                tally.right += 1
            except RejectedError as error:
                tally.rejected += 1
                await asyncio.sleep(0.05)
                if not (error.retry_after and self.killed(began - RECOVERY)):
                    tally.wrong[f"503 without reason: {error}"[:300]] += 1
            except (DisconnectedError, OSError, aiohttp.ClientError, asyncio.IncompleteReadError) as error:
                tally.disconnected += 1
                await asyncio.sleep(0.05)
                if not self.killed(began - MOMENT, "gateway"):
                    tally.wrong[f"disconnected: {error!r}; {self.last_kill()}"[:300]] += 1
            except (AssertionError, TimeoutError) as error:
                tally.wrong[f"{self.last_kill()}: {type(error).__name__}: {error}"[:300]] += 1
            tally.slowest = max(tally.slowest, time.monotonic() - began)

    async def ask_all(self, ask: Request) -> None:
        """Send one request with all rows, which must succeed."""
        await ask(self, None)

    def some(self, random: Any, most: int = MAX_ROWS) -> slice:
        """Choose a request's rows, favouring small requests; all rows if there is no random generator."""
        if random is None:
            return slice(0, len(self.rows))
        count = int(most ** random.random())
        begin = int(random.integers(0, len(self.rows) - count + 1))
        return slice(begin, begin + count)

    def check(self, answer: Response, part: slice) -> None:
        """Raise unless a response is correct."""
        if answer.status == 503:
            raise RejectedError(answer.message, retry_after=answer.retry_after)
        assert answer.status == 200, f"{answer.status}: {answer.message}"
        assert answer.values is not None
        np.testing.assert_allclose(answer.values, self.expected[part], atol=1e-4, err_msg="a wrong prediction")

    def target(self, part: slice) -> Target:
        """A binary request."""
        return infer(self.base, "soak", self.rows[part])


class RejectedError(Exception):
    """503."""

    def __init__(self, message: str, *, retry_after: bool) -> None:
        super().__init__(message)
        self.retry_after = retry_after


def decode_response(status: int, headers: Any, body: bytes) -> Response:
    """Decode a binary or JSON HTTP response."""
    if status != 200:
        return Response(status, body[:200].decode(errors="replace"), retry_after="Retry-After" in headers)
    size = headers.get("Inference-Header-Content-Length")
    document = json.loads(body[: int(size)] if size else body)
    (output,) = document["outputs"]
    values = np.frombuffer(body[int(size) :], "<f4") if size else np.array(output["data"], "f4")
    return Response(status, values=values.reshape(output["shape"]))


async def post(session: aiohttp.ClientSession, url: str, body: Any, headers: dict[str, str]) -> Response:
    """Send a request by aiohttp's client."""
    async with session.post(url, data=body, headers=headers) as response:
        return decode_response(response.status, response.headers, await response.read())


def binary(session: aiohttp.ClientSession) -> Request:
    """Use the HTTP fast path: a body of known length, sometimes with a priority."""

    async def ask(scene: Scene, random: Any) -> None:
        target = scene.target(part := scene.some(random))
        scene.check(await post(session, target.url, target.body, target.headers), part)

    return ask


def as_json(session: aiohttp.ClientSession) -> Request:
    """Send and receive JSON, with a priority."""

    async def ask(scene: Scene, random: Any) -> None:
        part = scene.some(random, 16)
        rows = scene.rows[part]
        tensor = {"name": "x", "datatype": "FP32", "shape": rows.shape, "data": rows.tolist()}
        body = json.dumps({"inputs": [tensor], "parameters": {"priority": int(random.integers(0, 4))}}).encode()
        target = scene.target(part)
        scene.check(await post(session, target.url, body, {"Content-Type": "application/json"}), part)

    return ask


def other_lane(session: aiohttp.ClientSession) -> Request:
    """Send requests that the fast path leaves to aiohttp: compressed and chunked bodies."""

    async def ask(scene: Scene, random: Any) -> None:
        target = scene.target(part := scene.some(random, 256))

        async def chunks() -> AsyncIterator[bytes]:
            for at in range(0, len(target.body), 50_000):
                yield target.body[at : at + 50_000]

        if random.random() < 0.5:
            headers = target.headers | {"Content-Encoding": "gzip"}
            scene.check(await post(session, target.url, gzip.compress(target.body, 1), headers), part)
        else:
            scene.check(await post(session, target.url, chunks(), target.headers), part)

    return ask


def over_grpc(client: tritonclient.grpc.aio.InferenceServerClient) -> Request:
    """Triton's client for gRPC."""

    async def ask(scene: Scene, random: Any) -> None:
        rows = scene.rows[part := scene.some(random)]
        tensor = tritonclient.grpc.InferInput("x", list(rows.shape), "FP32")
        tensor.set_data_from_numpy(rows)
        try:
            answer = await client.infer("soak", [tensor], headers=AUTHORIZATION)
        except InferenceServerException as error:
            raise _classify(error.status() == str(grpc.StatusCode.UNAVAILABLE), error.message()) from None
        scene.check(Response(200, values=answer.as_numpy("y")), part)

    return ask


def _classify(is_unavailable: bool, message: str) -> Exception:
    """Return the exception for a gRPC error."""
    if not is_unavailable:
        return AssertionError(message)
    if "not ready" in message or "process" in message:
        return RejectedError(message, retry_after=True)
    return DisconnectedError(message)


def _build_message(rows: Rows) -> Any:
    request = service_pb2.ModelInferRequest(model_name="soak", raw_input_contents=[rows.tobytes()])
    request.inputs.add(name="x", datatype="FP32", shape=rows.shape)
    return request


def _open_channel(scene: Scene) -> grpc.Channel:
    """Open a separate connection whose small receive window lets a slow reader block the server's writes.

    It is synchronous, because grpc.aio reports INTERNAL instead of the status of a stream that ends during a write.
    """
    options = [("grpc.use_local_subchannel_pool", 1), ("grpc.http2.bdp_probe", 0)]
    return grpc.insecure_channel(scene.grpc, options)


def over_stream(delay: float) -> Request:
    """Send a gRPC stream at full speed, and start reading after `delay` seconds. Slow readers send large requests."""

    async def ask(scene: Scene, random: Any) -> None:
        parts = [slice(0, MAX_ROWS) if delay else scene.some(random, 64) for _ in range(STREAM_REQUESTS)]
        with _open_channel(scene) as channel:
            responses = service_pb2_grpc.GRPCInferenceServiceStub(channel).ModelStreamInfer(
                (_build_message(scene.rows[part]) for part in parts), metadata=tuple(AUTHORIZATION.items())
            )
            await asyncio.sleep(delay)
            try:
                received = await asyncio.to_thread(list, responses)
            except grpc.RpcError as error:
                raise _classify(error.code() is grpc.StatusCode.UNAVAILABLE, error.details()) from None
        assert len(received) == len(parts), f"{len(received)} of {len(parts)} responses"
        for response, part in zip(received, parts, strict=True):
            if message := response.error_message:
                raise _classify("not ready" in message or "process" in message, message)
            (output,), (raw,) = response.infer_response.outputs, response.infer_response.raw_output_contents
            scene.check(Response(200, values=np.frombuffer(raw, "<f4").reshape(output.shape)), part)

    return ask


async def without_key(scene: Scene, random: Any) -> None:
    """Send large requests without an API key: over HTTP, as gRPC calls and as gRPC streams."""
    await asyncio.sleep(0.2)
    target = scene.target(slice(0, MAX_ROWS))
    async with aiohttp.ClientSession() as session:
        assert (await post(session, target.url, target.body, target.headers)).status == 401
    with _open_channel(scene) as channel:
        stub, message = service_pb2_grpc.GRPCInferenceServiceStub(channel), _build_message(scene.rows[:MAX_ROWS])
        for call in (stub.ModelInfer.future(message), stub.ModelStreamInfer(iter([message] * 10))):
            if (code := await asyncio.to_thread(call.code)) is not grpc.StatusCode.UNAUTHENTICATED:
                raise _classify(code is grpc.StatusCode.UNAVAILABLE, f"{code}: {call.details()}")


def _head(target: Target, length: int) -> bytes:
    path = target.url.partition("//")[2].partition("/")[2]
    headers = {"Host": "soak", "Content-Length": str(length), **target.headers, **AUTHORIZATION}
    return (
        f"POST /{path} HTTP/1.1\r\n".encode() + b"".join(f"{n}: {v}\r\n".encode() for n, v in headers.items()) + b"\r\n"
    )


@contextlib.asynccontextmanager
async def _wire(scene: Scene) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    host, port = scene.base.removeprefix("http://").split(":")
    reader, writer = await asyncio.open_connection(host, int(port), limit=2**16)
    try:
        yield reader, writer
    finally:
        writer.close()


async def _read_response(reader: asyncio.StreamReader, pause: float = 0.0) -> Response:
    """Read a response in small pieces, with pauses between them."""
    head = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
    headers = {name.title(): value.strip() for name, _, value in (line.partition(":") for line in head[1:] if line)}
    left, body = int(headers["Content-Length"]), bytearray()
    while len(body) < left:
        if not (block := await reader.read(min(16_384, left - len(body)))):
            raise DisconnectedError("the response is truncated")
        body += block
        await asyncio.sleep(pause)
    return decode_response(int(head[0].split()[1]), headers, bytes(body))


async def slow(scene: Scene, random: Any) -> None:
    """Simulate a slow link: sending and reading take a second each."""
    target = scene.target(part := scene.some(random))
    data = _head(target, len(target.body)) + target.body
    step = len(data) // 10 + 1
    async with _wire(scene) as (reader, writer):
        for at in range(0, len(data), step):
            writer.write(data[at : at + step])
            await writer.drain()
            await asyncio.sleep(0.1)
        scene.check(await _read_response(reader, 0.1), part)


async def leaving(scene: Scene, random: Any) -> None:
    """Disconnect during a request, or right after it."""
    target = scene.target(scene.some(random))
    data = _head(target, len(target.body)) + target.body
    async with _wire(scene) as (_, writer):
        writer.write(data[: int(random.integers(1, len(data) + 1))])
        await writer.drain()
        await asyncio.sleep(random.random() * 0.02)


_INVALID_REQUESTS = (
    (b"{", {}, 400),
    (b'{"inputs": []}', {}, 400),
    (b'{"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 784], "data": [1, 2]}]}', {}, 400),
    (b'{"inputs": [{"name": "x", "datatype": "INT8", "shape": [1, 784], "data": []}]}', {}, 400),
    (b'{"inputs": []}', {"Inference-Header-Content-Length": "99"}, 400),
    (b"no gzip", {"Content-Encoding": "gzip"}, 400),
    (b"{}", {"Content-Encoding": "br"}, 415),
)


def broken(session: aiohttp.ClientSession) -> Request:
    """Send invalid requests and check the status of each."""

    async def ask(scene: Scene, random: Any) -> None:
        body, headers, expected = _INVALID_REQUESTS[int(random.integers(len(_INVALID_REQUESTS)))]
        answer = await post(session, f"{scene.base}/v2/models/soak/infer", body, dict(headers))
        if answer.status == 503:
            raise RejectedError(answer.message, retry_after=answer.retry_after)
        assert answer.status == expected, f"{answer.status} for {body!r}: {answer.message}"
        await asyncio.sleep(0.02)

    return ask
