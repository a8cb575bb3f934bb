"""Fixtures that run the real gateway on a real socket, in front of a fake pipeline of numpy arrays."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import pytest
import uvloop
from numpy.typing import NDArray

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.models.combine.disagreement import SIGNALS
from ensemble_runtime.server.dispatch.port import (
    COMPLETE,
    CascadeStatus,
    CellStatus,
    Health,
    InferenceOutcome,
    OutcomeKind,
    OverloadedError,
    RequestOptions,
    RequestTooLargeError,
)
from ensemble_runtime.server.gateway.server import serve
from ensemble_runtime.server.supervise.listeners import Listeners
from ensemble_runtime.util.wire_elements import decode_texts
from support.browser import Browser, find_chromium

DIGEST = "0" * 64
POLL_SECONDS = 0.01
LEASE_WAIT_SECONDS = 20
"""Less than the default `serving.timeoutMs`, which would free a leaked lease."""


def make_config(**changes: Any) -> RuntimeConfig:
    """Return a configuration with members a, b and c and one FP32 input `x` of width 4. Outputs mirror inputs."""
    tensors = changes.pop("tensors", [{"name": "x", "datatype": "FP32", "shape": [4]}])
    members = changes.pop("members", ["a", "b", "c"])
    model = {"uri": "file://./model.onnx", "format": "ONNX", "sha256": DIGEST}
    return RuntimeConfig.model_validate(
        {
            "name": "digits",
            "version": "3",
            "members": [{"name": name, "model": model} for name in members],
            "inputs": tensors,
            "outputs": [dict(tensor, name=tensor["name"].replace("x", "y")) for tensor in tensors],
            "devices": [{"name": "cpu-0", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1 << 30, "cores": [0]}],
            "cells": [{"device": "cpu-0", "member": name, "batchSize": 8} for name in members],
            **changes,
        }
    )


@dataclass(eq=False)
class ArrayLease:
    """A lease backed by arrays. Member k returns its inputs, plus k for float tensors."""

    config: RuntimeConfig
    rows: int
    shapes: Sequence[tuple[int, ...]]
    used: tuple[str, ...] = ()
    timers: list[asyncio.TimerHandle] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.inputs = [
            np.zeros((self.rows, *shape), spec.numpy)
            for spec, shape in zip(self.config.inputs, self.shapes, strict=True)
        ]

    def input(self, index: int) -> memoryview:
        return self.inputs[index].data.cast("B")

    def output(self, index: int) -> NDArray[Any]:
        values = [self.member_output(member, index) for member in self.used]
        return np.mean(values, axis=0).astype(values[0].dtype) if values[0].dtype.kind == "f" else values[0]

    def member_output(self, member: str, index: int) -> NDArray[Any]:
        values = self.inputs[index]
        place = [m.name for m in self.config.members].index(member)
        return values + values.dtype.type(place) if values.dtype.kind == "f" else values

    def disagreement(self) -> dict[str, NDArray[np.float32]]:
        names = ("variance", "predictive_entropy", "mutual_information", "vote_margin")
        return {name: np.full(self.rows, i / 2, np.float32) for i, name in enumerate(names)}


class ArrayPipeline:
    """A fake pipeline whose members can be made slow or failing."""

    def __init__(self, config: RuntimeConfig) -> None:
        self.config = config
        self.max_rows = 64
        self.in_flight = 0
        self.lease_count = 0
        """The leases that were ever granted."""
        self.delays: dict[str, float] = {}
        self.held: set[str] = set()
        """Members that return no output until the test removes them from this set."""
        self.failing: dict[str, str] = {}
        self.reason, self.live = "", True
        self.has_capacity = True
        self.seen: list[RequestOptions] = []
        self.health_calls = 0
        self.cascade: CascadeStatus | None = None

    def lease(self, rows: int, shapes: Sequence[tuple[int, ...]]) -> ArrayLease:
        if rows > self.max_rows:
            raise RequestTooLargeError("too many rows")
        if not self.has_capacity:
            raise OverloadedError("the queue is full", 2.5)
        self.lease_count += 1
        self.in_flight += 1
        return ArrayLease(self.config, rows, shapes)

    def submit(self, lease: ArrayLease, options: RequestOptions, done: Callable[[InferenceOutcome], None]) -> None:
        self.seen.append(options)
        loop = asyncio.get_running_loop()
        serving = self.config.serving
        quorum = serving.quorum
        members = [member.name for member in self.config.members]
        least = options.min_members or (quorum.min_members if quorum else len(members))
        deadline = options.deadline or (quorum.deadline_ms / 1e3 if quorum else None)

        def settle(missing: dict[str, str], verdict: OutcomeKind) -> None:
            for timer in lease.timers:
                timer.cancel()
            lease.used = tuple(member for member in members if member not in missing)
            done(InferenceOutcome(verdict, missing) if missing else COMPLETE)

        def arrive(member: str) -> None:
            if member in self.held:
                lease.timers.append(loop.call_later(POLL_SECONDS, arrive, member))
                return
            arrived.add(member)
            if len(arrived) == len(members):
                missing = {m: self.failing[m] for m in members if m in self.failing}
                enough = len(members) - len(missing) >= least
                settle(missing, OutcomeKind.PARTIAL if enough else OutcomeKind.MEMBER_FAILED)

        def late(verdict: OutcomeKind) -> None:
            missing = {m: "deadline passed" for m in members if m not in arrived} | {
                m: self.failing[m] for m in members if m in self.failing
            }
            if verdict is OutcomeKind.TIMED_OUT or len(members) - len(missing) >= least:
                settle(missing, verdict)

        arrived: set[str] = set()
        for member in members:
            lease.timers.append(loop.call_later(self.delays.get(member, 0), arrive, member))
        if deadline is not None:
            lease.timers.append(loop.call_later(deadline - options.age, late, OutcomeKind.PARTIAL))
        timeout = options.timeout or serving.timeout_ms / 1e3
        lease.timers.append(loop.call_later(timeout - options.age, late, OutcomeKind.TIMED_OUT))

    def cancel(self, lease: ArrayLease) -> None:
        for timer in lease.timers:
            timer.cancel()
        self.in_flight -= 1

    def release(self, lease: ArrayLease) -> None:
        self.in_flight -= 1

    def health(self) -> Health:
        self.health_calls += 1
        cells = tuple(
            CellStatus(
                c.device,
                c.member,
                c.batch_size,
                "Ready",
                os.getpid(),
                0,
                5,
                7,
                0.25,
                0,
                "core 0",
                ("reference",),
                ("onnx.cpu.x",),
            )
            for c in self.config.cells
        )
        waiting = {member.name: 0 for member in self.config.members}
        return Health(
            not self.reason, self.reason, cells, {"gateway": os.getpid()}, waiting, cascade=self.cascade, live=self.live
        )


@dataclass(eq=False)
class ArrayItemLease:
    """A lease of items, in which a file is bytes."""

    config: RuntimeConfig
    rows: int
    shapes: Sequence[tuple[int, ...] | None]
    inputs: list[bytearray]
    results: list[dict[str, Any]] = field(default_factory=list)
    progress: float = 0.0
    timers: list[asyncio.TimerHandle] = field(default_factory=list)

    def input(self, index: int) -> memoryview:
        return memoryview(self.inputs[index])

    def list_items(self) -> list[dict[str, Any]]:
        columns = {}
        for spec, shape, data in zip(self.config.request_signature.inputs, self.shapes, self.inputs, strict=True):
            if shape is None:
                columns[spec.name] = decode_texts(data, self.rows)
            else:
                columns[spec.name] = list(np.frombuffer(data, spec.numpy).reshape(self.rows, *shape))
        return [{name: values[item] for name, values in columns.items()} for item in range(self.rows)]

    def output(self, index: int) -> list[NDArray[Any]]:
        values = [result[self.config.request_signature.outputs[index].name] for result in self.results]
        return [np.frombuffer(value, np.uint8) if isinstance(value, bytes) else np.asarray(value) for value in values]

    def member_output(self, member: str, index: int) -> list[NDArray[Any]]:
        return [values + [m.name for m in self.config.members].index(member) for values in self.output(index)]

    def disagreement(self) -> dict[str, NDArray[np.float32]]:
        return {name: np.zeros(self.rows, np.float32) for name in SIGNALS}


class ArrayItemPipeline(ArrayPipeline):
    """A fake transform dispatcher. `transform` maps an item to its result, or to the outcome of a failure."""

    transform: Callable[[dict[str, Any]], dict[str, Any] | InferenceOutcome]

    def __init__(self, config: RuntimeConfig) -> None:
        super().__init__(config)
        self.delay = 0.0
        self.outcome = COMPLETE
        self.max_bytes = 1 << 30
        self.leases: list[ArrayItemLease] = []

    def lease(self, rows: int, shapes: Any, sizes: Sequence[int] = (), records: Sequence[bytes] = ()) -> Any:
        if not self.has_capacity:
            raise OverloadedError("the queue is full", 2.5)
        if sum(sizes) > self.max_bytes:
            raise RequestTooLargeError("the inputs need too much memory")
        self.lease_count += 1
        self.in_flight += 1
        self.leases.append(ArrayItemLease(self.config, rows, shapes, [bytearray(size) for size in sizes]))
        return self.leases[-1]

    def submit(self, lease: Any, options: RequestOptions, done: Callable[[InferenceOutcome], None]) -> None:
        def finish() -> None:
            for index, item in enumerate(lease.list_items()):
                result = self.transform(item)
                if isinstance(result, InferenceOutcome):
                    return done(replace(result, item=index))
                lease.results.append(result)
            return done(self.outcome)

        lease.timers.append(asyncio.get_running_loop().call_later(self.delay, finish))
        self.seen.append(options)


@dataclass
class Response:
    """A parsed HTTP response."""

    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        size = self.headers.get("inference-header-content-length")
        return json.loads(self.body if size is None else self.body[: int(size)])

    @property
    def tensors(self) -> bytes:
        return self.body[int(self.headers["inference-header-content-length"]) :]


class Wire:
    """A raw connection that sends bytes verbatim and reads one response at a time."""

    def __init__(self, address: tuple[str, int], tls: ssl.SSLContext | None = None) -> None:
        self.socket = socket.create_connection(address, timeout=20)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_hostname=address[0])
        self._reader = self.socket.makefile("rb")

    def send(self, data: bytes) -> None:
        self.socket.sendall(data)

    def receive(self) -> Response | None:
        """Return the next response, or None if the server has closed the connection."""
        line = self._reader.readline()
        if not line:
            return None
        assert line.startswith((b"HTTP/1.1 ", b"HTTP/1.0 ")), line
        status = int(line.split()[1])
        headers: dict[str, str] = {}
        while (field_line := self._reader.readline()) not in (b"\r\n", b""):
            name, _, value = field_line.decode().partition(":")
            headers[name.strip().lower()] = value.strip()
        if status == 100:
            return Response(status, headers, b"")
        return Response(status, headers, self._reader.read(int(headers.get("content-length", "0"))))

    def close(self) -> None:
        self._reader.close()
        self.socket.close()


class Served:
    """A running gateway."""

    close_connections: Callable[[], object]
    """Has the effect of SIGUSR1."""
    call_on_loop: Callable[[Callable[[], object]], object]

    def __init__(self, pipeline: ArrayPipeline, address: tuple[str, int], stop: Callable[[], None]) -> None:
        self.pipeline = pipeline
        self.stop = stop
        self.config = pipeline.config
        self.address = address
        self.url = f"{address[0]}:{address[1]}"
        self.path = f"/v2/models/{self.config.name}/infer"

    @contextmanager
    def wire(self, tls: ssl.SSLContext | None = None) -> Iterator[Wire]:
        with closing(Wire(self.address, tls)) as wire:
            yield wire

    def head(self, body: bytes, lane: str = "fast", *, path: str | None = None, **headers: Any) -> bytes:
        """Build the headers of a POST. The aiohttp lane is selected with a header that the fast lane rejects."""
        fields = {"Host": self.url, "Content-Length": len(body)}
        if lane == "aiohttp":
            fields["Content-Encoding"] = "identity"
        fields |= {name.replace("_", "-"): value for name, value in headers.items()}
        lines = [f"POST {path or self.path} HTTP/1.1", *(f"{k}: {v}" for k, v in fields.items() if v is not None)]
        return "\r\n".join((*lines, "", "")).encode()

    def post(self, body: bytes, lane: str = "fast", *, path: str | None = None, **headers: Any) -> Response:
        """Send one POST on a new connection."""
        return self.exchange(self.head(body, lane, path=path, **headers) + body)

    def post_json(self, document: object, lane: str = "fast", **headers: Any) -> Response:
        return self.post(json.dumps(document).encode(), lane, **headers)

    def post_binary(self, document: object, tensors: bytes, lane: str = "fast", **headers: Any) -> Response:
        header = json.dumps(document).encode()
        headers = {"Inference_Header_Content_Length": len(header)} | headers
        return self.post(header + tensors, lane, **headers)

    def get(self, path: str, method: str = "GET") -> Response:
        return self.exchange(f"{method} {path} HTTP/1.1\r\nHost: {self.url}\r\n\r\n".encode())

    def exchange(self, data: bytes) -> Response:
        with self.wire() as wire:
            wire.send(data)
            response = wire.receive()
            assert response is not None, "the server closed the connection without a word"
            return response

    def wait_for_leases(self, count: int) -> bool:
        """Wait until `count` requests hold a lease, and return whether that happened in time."""
        deadline = time.monotonic() + LEASE_WAIT_SECONDS
        while self.pipeline.in_flight != count:
            if time.monotonic() > deadline:
                return False
            time.sleep(POLL_SECONDS)
        return True

    def idle(self) -> bool:
        """Wait until no request holds a lease, and return whether that happened in time."""
        return self.wait_for_leases(0)


@contextmanager
def running(config: RuntimeConfig) -> Iterator[Served]:
    """Run a gateway on its own event loop in a thread."""
    while (sock := socket.create_server(("127.0.0.1", 0))).getsockname()[1] in config.serving.ports.values():
        sock.close()  # the kernel can reuse a port that `free_ports` has just released
    address = sock.getsockname()
    pipeline = ArrayItemPipeline(config) if config.transforms else ArrayPipeline(config)
    failures: list[dict[str, Any]] = []
    loop = uvloop.new_event_loop()
    loop.set_exception_handler(lambda _, context: failures.append(context))
    stopping, draining = asyncio.Event(), asyncio.Event()

    def stop() -> None:
        # The loop is closed if the gateway has already stopped.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(stopping.set)

    def work() -> None:
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            runner.run(serve(pipeline, Listeners(sock), stopping, draining))

    thread = threading.Thread(target=work)
    thread.start()
    served = Served(pipeline, address, stop)
    served.close_connections = lambda: loop.call_soon_threadsafe(draining.set)
    served.call_on_loop = loop.call_soon_threadsafe
    try:
        yield served
        assert served.idle(), "a request still holds a lease"
    finally:
        stop()
        thread.join(20)
    assert not thread.is_alive(), "the gateway did not end"
    assert not failures, failures


Starter = Callable[..., Served]


@pytest.fixture
def start() -> Iterator[Starter]:
    """Return a function that starts a gateway with overrides to the default configuration."""
    with ExitStack() as stack:
        yield lambda **changes: stack.enter_context(running(make_config(**changes)))


@pytest.fixture
def start_items(start: Starter) -> Starter:
    """Return a function that starts a gateway with this request signature, in front of a fake transform."""

    def start_with_transform(inputs: Any, outputs: Any, transform: Any, **changes: Any) -> Served:
        options = {"className": "Fake", "inputs": inputs, "outputs": outputs}
        files = {"code": {"uri": "file://./fake.py"}}
        served = start(
            transforms=[{"type": "Python", "options": options, "files": files, "allowCode": True}], **changes
        )
        served.pipeline.transform = transform
        return served

    return start_with_transform


@pytest.fixture
def served(start: Starter) -> Served:
    """A gateway with the default configuration."""
    return start()


@pytest.fixture(params=["fast", "aiohttp"])
def lane(request: pytest.FixtureRequest) -> str:
    """The HTTP lane under test."""
    return str(request.param)


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    """A headless Chromium."""
    with Browser(find_chromium(), tmp_path_factory.mktemp("browser")) as opened:
        yield opened
