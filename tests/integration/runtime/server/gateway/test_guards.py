"""Each guard of the gateway, on each port and protocol."""

from __future__ import annotations

import http.client
import json
import logging
import queue
import re
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import grpc
import pytest
from tritonclient.grpc import service_pb2, service_pb2_grpc

from ensemble_runtime.server.gateway import limits, server
from ensemble_runtime.server.gateway.grpc import server as grpc_server
from support import http2
from support.testbed.certificates import certificate
from support.testbed.processes import free_ports

KEY, ADMIN_KEY = "correct-horse-1", "battery-staple-2"
TIMEOUT = 20.0
HTTP = ("fast lane", "aiohttp", "pagePort")
GRPC = ("gRPC call", "gRPC stream")
INFERENCE = (*HTTP, *GRPC)
PORTS = ("fast lane", "pagePort", "metricsPort", "gRPC call")
ALL = (*INFERENCE, "metricsPort")
BODY = json.dumps({"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 4], "data": [1, 2, 3, 4]}]}).encode()
PATH = "/v2/models/digits/infer"
STATUS = {"UNAUTHENTICATED": 401, "RESOURCE_EXHAUSTED": 413, "INVALID_ARGUMENT": 400, "UNAVAILABLE": 503}


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


class Gateway:
    """A gateway with API keys and all ports, and one persistent client of the entry point under test."""

    def __init__(self, start: Callable[..., Any], entry: str, keys: Path, stack: ExitStack, **serving: Any) -> None:
        self.entry, self.keys, self._stack = entry, keys, stack
        keys.write_text(f"alice={KEY}\nadmin={ADMIN_KEY}\n")
        self.ports = dict(zip(("grpcPort", "pagePort", "metricsPort"), free_ports(3), strict=True))
        enabled = {name: port for name, port in self.ports.items() if name != "grpcPort" or entry in GRPC}
        api_keys = {"file": str(keys), **serving.pop("apiKeys", {})}
        self.served = start(serving={**enabled, "apiKeys": api_keys, "maxBodyMib": 1, **serving})
        self.port = self.ports.get("grpcPort" if entry in GRPC else entry, self.served.address[1])
        with socket.create_connection(self.served.address, TIMEOUT) as probe:  # the main port starts last
            probe.sendall(b"GET /v2/health/live HTTP/1.1\r\nHost: here\r\nConnection: close\r\n\r\n")
            read_to_end(probe)
        self.http = stack.enter_context(closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT)))
        if entry in GRPC:
            options = [("grpc.use_local_subchannel_pool", 1)]
            self._channel = stack.enter_context(grpc.insecure_channel(f"127.0.0.1:{self.port}", options))
            self._stub = service_pb2_grpc.GRPCInferenceServiceStub(self._channel)
        self._stream: Any = None

    def request(self, key: str | None = KEY, size: int = 16) -> int:
        """Send a request on the persistent connection or stream, and return its HTTP status."""
        headers = {} if key is None else {"authorization": f"Bearer {key}"}
        if self.entry in GRPC:
            return self._request_grpc(tuple(headers.items()), size)
        if self.entry == "metricsPort":
            self.http.request("GET", "/metrics")
        else:
            self.http.request("POST", PATH, BODY.ljust(size), headers | self._lane_headers())
        response = self.http.getresponse()
        response.read()
        return response.status

    def _lane_headers(self) -> dict[str, str]:
        return {"Content-Encoding": "identity"} if self.entry == "aiohttp" else {}

    def _request_grpc(self, metadata: tuple[Any, ...], size: int) -> int:
        message = service_pb2.ModelInferRequest(model_name="digits", raw_input_contents=[bytes(size)])
        message.inputs.add(name="x", datatype="FP32", shape=[1, 4])
        try:
            if self.entry == "gRPC call":
                self._stub.ModelInfer(message, metadata=metadata, timeout=TIMEOUT)
                return 200
            if self._stream is None:
                self._requests: queue.Queue[Any] = queue.Queue()
                self._stack.callback(self._requests.put, None)
                requests = iter(self._requests.get, None)
                self._stream = self._stub.ModelStreamInfer(requests, metadata=metadata, timeout=TIMEOUT)
            self._requests.put(message)
            error = next(self._stream).error_message
        except grpc.RpcError as failure:
            self._stream = None
            return 429 if "maxRequests" in failure.details() else STATUS[failure.code().name]
        return 429 if "maxRequests" in error else 400 if error else 200

    def wait_for_goaway(self) -> None:
        """Wait until the gRPC client has received GOAWAY, and so starts no more calls on its connection."""
        ready, _ = grpc.ChannelConnectivity.READY.value
        # The public `subscribe` polls in a thread, which can raise when the channel closes.
        wait_until(lambda: self._channel._channel.check_connectivity_state(False) != ready)

    def finish_stream(self) -> None:
        """End the requests of the persistent stream, and wait for its status."""
        self._requests.put(None)
        assert list(self._stream) == []

    def connect(self) -> socket.socket:
        return self._stack.enter_context(socket.create_connection(("127.0.0.1", self.port), TIMEOUT))

    def begin_upload(self, key: str | None, size: int, body: bytes = b"") -> socket.socket:
        """Announce a request of `size` bytes, and send only `body`."""
        headers = {} if key is None else {"authorization": f"Bearer {key}"}
        if self.entry in GRPC:
            client = self._stack.enter_context(http2.connect(self.port))
            call = http2.start_call(1, "ModelInfer" if self.entry == "gRPC call" else "ModelStreamInfer", **headers)
            client.sendall(call + http2.frame(http2.DATA, 0, 1, http2.grpc_message(body, size)))
            return client
        headers |= {"Host": "here", "Content-Length": str(size), **self._lane_headers()}
        lines = (f"POST {PATH} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items()), "", "")
        client = self.connect()
        client.sendall("\r\n".join(lines).encode() + body)
        return client

    def read_error(self, client: socket.socket) -> bytes:
        """Return the error that ends the request on a raw connection."""
        if self.entry in GRPC:
            return http2.read_until(client, http2.RST_STREAM)
        response = http.client.HTTPResponse(client)
        response.begin()
        with response:
            return b"%d %b" % (response.status, response.read())

    def count(self, metric: str, label: str) -> float:
        """Sum the samples of a metric that have a label value."""
        with closing(http.client.HTTPConnection("127.0.0.1", self.ports["metricsPort"], timeout=TIMEOUT)) as client:
            client.request("GET", "/metrics")
            text = client.getresponse().read().decode()
        return sum(map(float, re.findall(rf'^ensemble_{metric}_total{{.*"{label}".*}} (\S+)$', text, re.MULTILINE)))

    def count_rejected(self, reason: str) -> float:
        return self.count("gateway_rejections", reason)


Open = Callable[..., Gateway]


@pytest.fixture
def open_gateway(start: Callable[..., Any], entry: str, tmp_path: Path) -> Iterator[Open]:
    with ExitStack() as stack:
        yield lambda **serving: Gateway(start, entry, tmp_path / "keys", stack, **serving)


def read_to_end(client: socket.socket) -> bytes:
    data = b""
    with suppress(ConnectionResetError):
        while chunk := client.recv(65_536):
            data += chunk
    return data


@pytest.mark.parametrize("entry", INFERENCE)
def test_api_key_is_checked_before_the_body_and_rejections_are_counted(open_gateway: Open) -> None:
    gateway = open_gateway()
    assert b"Bearer" in gateway.read_error(gateway.begin_upload(None, 1 << 20))
    assert [gateway.request(key) for key in (None, "a-wrong-key", KEY)] == [401, 401, 200]
    assert gateway.count_rejected("unauthenticated") == gateway.count("inference_request_failure", "invalid") == 3


@pytest.mark.parametrize("entry", INFERENCE)
@pytest.mark.parametrize(
    "rest",
    [f"admin={ADMIN_KEY}", "alice=a-rotated-key", "# empty", None],
    ids=["removed", "rotated", "last", "file deleted"],
)
def test_revoked_key_fails_on_open_connection(
    open_gateway: Open, monkeypatch: pytest.MonkeyPatch, rest: str | None
) -> None:
    monkeypatch.setattr(server, "RELOAD_SECONDS", 0.01)
    gateway = open_gateway()
    assert gateway.request() == 200
    if rest is None:
        gateway.keys.unlink()
    else:
        gateway.keys.write_text(rest)
    wait_until(lambda: gateway.request() == 401)


@pytest.mark.parametrize("entry", ALL)
def test_key_in_malformed_header_is_not_logged(
    open_gateway: Open, entry: str, caplog: pytest.LogCaptureFixture, capfd: pytest.CaptureFixture[str]
) -> None:
    caplog.set_level(logging.DEBUG)
    gateway = open_gateway()
    for key in (f"{KEY}\r", f"{KEY}\0", f"{KEY} " + "x" * (20_000 if entry not in GRPC else 0)):
        error = gateway.read_error(gateway.begin_upload(key, 1, b"\xff"))
        assert KEY.encode() not in error and (entry in GRPC or re.match(rb'4\d\d {"error"', error))
    assert KEY not in caplog.text + "".join(capfd.readouterr())


@pytest.mark.parametrize("entry", INFERENCE)
def test_oversized_request_is_rejected_and_counted(open_gateway: Open, entry: str) -> None:
    gateway = open_gateway()
    assert b"larger than" in gateway.read_error(gateway.begin_upload(KEY, 3 << 20))
    wait_until(lambda: gateway.count_rejected("aborted" if entry in GRPC else "too_large") == 1)
    assert gateway.request(size=(1 << 20) + 16) != 200
    assert gateway.count_rejected("too_large") == (1 if entry in GRPC else 2)


@pytest.mark.parametrize("entry", INFERENCE)
def test_client_concurrency_limit(open_gateway: Open) -> None:
    gateway = open_gateway(apiKeys={"maxRequests": 1})
    gateway.served.pipeline.held.add("a")
    with gateway.served.wire() as wire:
        wire.send(gateway.served.head(BODY, Authorization=f"Bearer {KEY}") + BODY)
        wait_until(lambda: gateway.served.pipeline.in_flight)
        assert gateway.request() == 429
    assert gateway.count("inference_request_failure", "rejected") == 1


@pytest.mark.parametrize("entry", INFERENCE)
def test_stalled_uploads_block_nobody(open_gateway: Open, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grpc_server, "_read_private_bytes", lambda: 0)  # the test's own memory is no upload
    gateway = open_gateway(timeoutMs=600_000)
    for _ in range(grpc_server.MAX_READS + 2):
        gateway.begin_upload(KEY, 1 << 20, b"{")
    assert gateway.request() == 200


@pytest.mark.parametrize("entry", INFERENCE)
def test_stalled_uploads_time_out(open_gateway: Open, entry: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A stream that stalls within a message looks idle to the server."""
    monkeypatch.setattr(server, "_SWEEP_SECONDS", 0.3)
    if entry == "gRPC stream":
        monkeypatch.setattr(limits, "IDLE_SECONDS", 0.6)
    gateway = open_gateway(timeoutMs=600)
    stalled = [gateway.begin_upload(KEY, 1 << 20, b"{") for _ in range(grpc_server.MAX_READS)]
    for client in stalled:
        assert re.search(rb"0\.6 s|idle", gateway.read_error(client))


@pytest.mark.parametrize("entry", ALL)
def test_malformed_framing_is_rejected_at_once(open_gateway: Open, entry: str) -> None:
    gateway = open_gateway(timeoutMs=600_000)
    if entry in GRPC:
        assert b"not a valid" in gateway.read_error(gateway.begin_upload(KEY, 1, b"\xff"))
    else:
        client = gateway.connect()
        head = f"POST {PATH} HTTP/1.1\r\nHost: here\r\nAuthorization: Bearer {KEY}\r\nTransfer-Encoding: chunked\r\n"
        client.sendall(head.encode() + (b"Content-Length: 1\r\n\r\n" if entry == "metricsPort" else b"\r\n1\r\n{\r\n"))
        assert gateway.served.get("/v2/health/live").status == 200  # meanwhile, the gateway reads the first part
        with suppress(ConnectionError):
            client.sendall(b"zz\r\n")
        assert read_to_end(client).startswith(b"HTTP/1.1 400")
    assert gateway.count_rejected("invalid") or gateway.count("inference_request_failure", "invalid")


@pytest.mark.parametrize("entry", PORTS)
@pytest.mark.parametrize("tls", [False, True])
def test_silent_and_half_open_connections_time_out(
    open_gateway: Open, entry: str, tls: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "_SWEEP_SECONDS", 0.05)
    monkeypatch.setattr(limits, "HEADER_TIMEOUT_SECONDS", 0.1)
    monkeypatch.setattr(limits, "FIRST_BYTE_TIMEOUT_SECONDS", 2)
    monkeypatch.setattr(grpc_server, "KEEPALIVE_SECONDS", 0.1)
    serving, starts = {}, [b"", b"PRI * HT", b"GET /v2 HTTP/1.1\r\nHo"]
    if tls:
        chain, key = certificate(tmp_path / "tls", "server", "IP:127.0.0.1")
        serving, starts = {"tls": {"certificateFile": str(chain), "keyFile": str(key)}}, [b"", b"\x16\x03\x01\x02"]
    elif entry in GRPC:  # a peer that has vanished after the handshake
        starts.append(http2.PREFACE + http2.frame(http2.SETTINGS, 0, 0))
    gateway = open_gateway(**serving)
    clients = [gateway.connect() for _ in starts]
    for client, data in zip(clients, starts, strict=True):
        client.sendall(data)
    for client in clients:
        read_to_end(client)  # raises TimeoutError if the connection stays open


@pytest.mark.parametrize("entry", PORTS)
def test_idle_connection_times_out(open_gateway: Open, entry: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "_SWEEP_SECONDS", 0.02)
    monkeypatch.setattr(limits, "IDLE_SECONDS", 5)
    monkeypatch.setattr(limits, "BUSY_IDLE_SECONDS", 0.1)
    # The fast sweeps shorten the other timeouts too.
    monkeypatch.setattr(limits, "FIRST_BYTE_TIMEOUT_SECONDS", 10_000)
    monkeypatch.setattr(limits, "HEADER_TIMEOUT_SECONDS", 10_000)
    gateway = open_gateway(timeoutMs=600_000)
    if entry in GRPC:
        with http2.connect(gateway.port) as client:
            http2.read_until(client, http2.GOAWAY)
    else:
        assert gateway.request() == 200 and read_to_end(gateway.http.sock) == b""


@pytest.mark.parametrize("entry", PORTS)
def test_full_port_rejects_connections_and_other_ports_still_serve(
    open_gateway: Open, entry: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MAX_CONNECTIONS", 16)
    gateway = open_gateway()
    for _ in range(16):
        client = gateway.connect()
        if entry in GRPC:
            client.sendall(http2.PREFACE + http2.frame(http2.SETTINGS, 0, 0))
            assert client.recv(1)
    assert read_to_end(gateway.connect())[:12] == (b"" if entry in GRPC else b"HTTP/1.1 503")
    if entry == "fast lane":
        assert gateway.count_rejected("unavailable") == 1
    else:
        assert gateway.served.get("/v2/health/live").status == 200


@pytest.mark.parametrize("entry", ALL)
@pytest.mark.parametrize("cause", ["age", "drain"])
def test_connection_is_asked_to_reconnect_without_failures(open_gateway: Open, entry: str, cause: str) -> None:
    gateway = open_gateway(maxConnectionAgeMs=200 if cause == "age" else None)
    assert gateway.request() == 200
    with ExitStack() as stack:
        if entry in GRPC:
            observer = stack.enter_context(http2.connect(gateway.port))
            assert observer.recv(1, socket.MSG_PEEK)
        elif cause == "drain":
            assert gateway.http.sock is not None
        if cause == "drain":
            gateway.served.close_connections()
        if entry in GRPC:
            http2.read_until(observer, http2.GOAWAY)
            gateway.wait_for_goaway()  # grpcio cancels a call that crosses the GOAWAY of a shutdown
        else:  # http.client drops its socket on `Connection: close`, and raises if the server closes unannounced
            wait_until(lambda: gateway.request() == 200 and gateway.http.sock is None)
    assert gateway.request() == 200


@pytest.mark.parametrize("entry", ["gRPC stream"])
@pytest.mark.parametrize("cause", ["age", "drain"])
def test_status_of_a_stream_is_delayed_after_goaway(
    open_gateway: Open, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    gateway = open_gateway(maxConnectionAgeMs=200 if cause == "age" else None)
    assert gateway.request() == 200
    if cause == "drain":
        gateway.served.close_connections()
    gateway.wait_for_goaway()
    monkeypatch.setattr(
        grpc_server, "monotonic", lambda: time.monotonic() + 60
    )  # the delay grows with the stream's age
    started = time.monotonic()
    gateway.finish_stream()
    assert time.monotonic() - started > 0.2  # a lower bound holds on a busy machine too


@pytest.mark.parametrize("entry", INFERENCE)
def test_internal_error_reveals_no_details(open_gateway: Open, entry: str, monkeypatch: pytest.MonkeyPatch) -> None:
    gateway = open_gateway()
    monkeypatch.setattr(gateway.served.pipeline, "lease", lambda *_: 1 / 0)
    message = service_pb2.ModelInferRequest(model_name="digits").SerializeToString()
    monkeypatch.setattr("ensemble_runtime.server.gateway.grpc.service.to_http_body", lambda _: 1 / 0)
    body = message if entry in GRPC else BODY
    error = gateway.read_error(gateway.begin_upload(KEY, len(body), body))
    assert b"internal error" in error and b"ivision" not in error


@pytest.mark.parametrize("entry", ["fast lane", "pagePort"])
def test_only_health_routes_are_open(open_gateway: Open) -> None:
    gateway = open_gateway()

    def get(path: str, accept: str = "*/*") -> tuple[int, bytes]:
        gateway.http.request("GET", path, headers={"Accept": accept})
        response = gateway.http.getresponse()
        return response.status, response.read()

    for path in (
        "/",
        "/v2",
        "/openapi.json",
        "/metrics",
        "/v2/models/other/ready",
        "/v2/models/digits/versions/9/ready",
    ):
        for accept in ("*/*", "text/html"):
            status, body = get(path, accept)
            assert status == (404 if path.endswith("ready") else 401) and b"'digits'" not in body
    assert get("/v2/health/ready")[0] == 200


@pytest.mark.parametrize("entry", ["gRPC call"])
def test_only_health_methods_are_open(open_gateway: Open) -> None:
    from ensemble_runtime.server.gateway.grpc.messages import (
        HEALTH_SERVICE,
        INFERENCE_SERVICE,
        POOL,
        REFLECTION_SERVICES,
    )

    public = set()
    with grpc.insecure_channel(f"127.0.0.1:{open_gateway().port}") as channel:
        for service in (INFERENCE_SERVICE, HEALTH_SERVICE, *REFLECTION_SERVICES):
            for method in POOL.FindServiceByName(service).methods:
                responses = channel.unary_stream(f"/{service}/{method.name}")(b"", timeout=TIMEOUT)
                try:
                    next(responses)
                    public.add(method.name)
                    responses.cancel()
                except grpc.RpcError as error:
                    assert error.code() is grpc.StatusCode.UNAUTHENTICATED, method.name
    assert public == {"ServerLive", "ServerReady", "ModelReady", "Check", "Watch"}


@pytest.mark.parametrize("entry", ["fast lane", "pagePort", "metricsPort"])
def test_long_url_and_large_headers_get_their_own_status(open_gateway: Open) -> None:
    gateway = open_gateway()
    for target, headers, status in (
        ("/v2/health/live", "X: " + "x" * 9000 + "\r\n", b"200"),
        ("/v2/health/live", "X: " + "x" * 17_000 + "\r\n", b"431"),
        ("/v2/health/live", "X: x\r\n" * 200, b"431"),
        ("/" + "x" * 9000, "", b"414"),
    ):
        client = gateway.connect()
        client.sendall(f"GET {target} HTTP/1.1\r\nHost: here\r\n{headers}\r\n".encode())
        assert gateway.read_error(client)[:3] == status
    assert gateway.count_rejected("too_large") == 3


@pytest.mark.parametrize(
    ("in_pod", "age_ms", "expected"),
    [(False, None, float("inf")), (True, None, 30), (True, 0, float("inf")), (False, 5000, 5)],
)
def test_connection_age_defaults_to_on_in_a_pod(
    start: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, in_pod: bool, age_ms: int | None, expected: float
) -> None:
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    if in_pod:
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "localhost")
    config = start(serving={"maxConnectionAgeMs": age_ms}).config
    assert limits.ConnectionLimits.from_config(config).max_age_seconds == expected
