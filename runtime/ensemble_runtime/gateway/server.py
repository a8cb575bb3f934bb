"""A gateway process: one event loop that runs the batcher and the HTTP and gRPC servers.

All gateways accept from the same HTTP socket, and the kernel decides which of them gets a connection.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import resource
import signal
import socket
import ssl
import sys
from collections.abc import Awaitable, Callable
from importlib import import_module
from pathlib import Path
from typing import Any

import uvloop
from aiohttp import web

from ensemble_runtime.config import RuntimeConfig, Serving
from ensemble_runtime.dispatch.batching import Batcher
from ensemble_runtime.dispatch.port import Pipeline
from ensemble_runtime.gateway.auth import ApiKeyStore, ServerCertificate
from ensemble_runtime.gateway.http.aiohttp_connection import AiohttpConnection
from ensemble_runtime.gateway.http.app import build_app, build_metrics_app
from ensemble_runtime.gateway.http.fastlane import BUSY_IDLE_SECONDS, IDLE_SECONDS, FastLaneConnection, FastLaneServer
from ensemble_runtime.gateway.http.headers import HeaderParser
from ensemble_runtime.gateway.request import InferenceService
from ensemble_runtime.gateway.response import refresh_date_header
from ensemble_runtime.gateway.shard import ShardService
from ensemble_runtime.gateway.telemetry.tracing import Tracer
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.doorbells import Doorbells
from ensemble_runtime.shm.gateway_tables import GatewayTables, SharedCounters
from ensemble_runtime.supervise.listeners import Listeners
from ensemble_runtime.workers.remote.wire import SHARD_INFER_PATH

MAX_CONNECTIONS = 4096
"""The HTTP connection limit. A low RLIMIT_NOFILE reduces it."""
_BACKLOG = 1024
_SPARE_FILES = 64
_AIOHTTP_SETTINGS: dict[str, Any] = {"access_log": None, "auto_decompress": False}
"""`http.body` decompresses request bodies instead of aiohttp."""
_SPAN_FLUSH_SECONDS = 1.0
RELOAD_SECONDS = 5
"""The interval for checking the API key and certificate files."""

StopServer = Callable[[float], Awaitable[object]]
"""Stops a secondary server within a grace period in seconds."""

_GIL_SWITCH_SECONDS = 1e-4
"""The GIL switch interval, which the event loop may wait at each step of a request.

In a thread that parses large JSON, numpy briefly releases the GIL every half millisecond. That wakes the event loop too
late to acquire it and restarts its wait, so with a longer interval it would never force a switch.
"""

logger = logging.getLogger(__name__)


async def serve(
    pipeline: Pipeline[Any],
    listeners: Listeners,
    stop: asyncio.Event,
    closing: asyncio.Event | None = None,
    tables: GatewayTables | None = None,
    gateway: int = 0,
    on_loaded: Callable[[], None] | None = None,
) -> None:
    """Serve until `stop` is set, then drain the requests in flight for at most `serving.drainMs`.

    Args:
        pipeline: Receives the requests.
        listeners: The sockets, possibly shared with other gateways. They are closed on exit.
        stop: Starts the shutdown.
        closing: Makes each response close its connection. Set it some time before `stop`, so that no client reuses a
            connection just as it is closed.
        tables: State shared between gateways. None creates private tables.
        gateway: The index of this gateway.
        on_loaded: Called after setup, before the main port accepts connections.
    """
    closing = closing or asyncio.Event()
    loop = asyncio.get_running_loop()
    config = pipeline.config
    tables = tables or GatewayTables.alone(config)
    service = (
        InferenceService(pipeline, tables, gateway)
        if config.shard is None
        else ShardService(pipeline, config.shard, tables, gateway)
    )
    service.tracer = _create_tracer(config)
    certificate = ServerCertificate(config.serving.tls) if config.serving.tls is not None else None
    drain_seconds = config.serving.drain_ms / 1e3
    app = build_app(service)

    async def add_close_header(_: web.Request, response: web.StreamResponse) -> None:
        if closing.is_set():
            response.headers["Connection"] = "close"
            response.force_close()

    app.on_response_prepare.append(add_close_header)
    runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=drain_seconds)
    await runner.setup()
    manager = runner.server
    assert manager is not None

    def create_fallback() -> asyncio.Protocol:
        return AiohttpConnection(manager, loop=loop, **_AIOHTTP_SETTINGS)

    max_connections = _compute_connection_limit()

    def is_full() -> bool:
        return len(lane.connections) + len(manager.connections) >= max_connections

    target = f"/v2/models/{config.name}"
    targets = (
        (f"{target}/infer", f"{target}/versions/{config.version}/infer")
        if config.shard is None
        else (SHARD_INFER_PATH,)
    )
    accept_origin = not config.serving.allowed_origins
    header_parser = HeaderParser(
        targets, service.max_body, service.authorization, service.clients, accept_origin=accept_origin
    )
    lane = FastLaneServer(service, header_parser, create_fallback, is_full, closing)
    # Start these first, so that every port serves once readiness is reported.
    context = certificate.https if certificate is not None else None
    other_servers = [
        *await _start_grpc(service, listeners, certificate),
        *await _start_extra_ports(service, listeners, context),
    ]
    if on_loaded is not None:
        on_loaded()
    server = await loop.create_server(
        lambda: FastLaneConnection(lane), sock=listeners.main, backlog=_BACKLOG, ssl=context
    )
    refresh_date_header()
    sweeper = asyncio.create_task(_sweep_periodically(lane, manager, max_connections, service.record_heartbeat))
    refresher = asyncio.create_task(_reload_credentials(service, certificate, header_parser))
    logger.info("gateway of '%s' serves on %s", config.name, listeners.main.getsockname())
    try:
        await stop.wait()
    finally:
        server.close()
        await asyncio.gather(
            lane.drain(drain_seconds), runner.cleanup(), *(stop_server(drain_seconds) for stop_server in other_servers)
        )
        sweeper.cancel()
        refresher.cancel()
        if service.tracer is not None:
            await asyncio.to_thread(service.tracer.stop, _SPAN_FLUSH_SECONDS)


def _create_tracer(config: RuntimeConfig) -> Tracer | None:
    """Return a tracer if traces are exported or propagated to shards. OpenTelemetry is imported on demand."""
    if config.serving.tracing is None:
        return Tracer(config, None) if config.remotes else None
    from ensemble_runtime.gateway.telemetry.otlp import OtlpExporter

    return Tracer(config, OtlpExporter(config, config.serving.tracing))


async def _start_grpc(
    service: InferenceService, listeners: Listeners, certificate: ServerCertificate | None
) -> list[StopServer]:
    """Start the gRPC server if it is configured. grpcio is imported on demand."""
    if not service.config.serving.grpc_port or service.config.shard is not None:
        return []
    from ensemble_runtime.gateway.grpc.server import start_grpc_server

    return [await start_grpc_server(service, certificate, reuse_port="grpcPort" in listeners.extra)]


async def _start_extra_ports(
    service: InferenceService, listeners: Listeners, context: ssl.SSLContext | None
) -> list[StopServer]:
    """Start the metrics and web UI servers if they have ports of their own."""
    config = service.config
    apps: list[tuple[socket.socket, web.Application, ssl.SSLContext | None]] = []
    if (port := config.serving.metrics_port) is not None and config.shard is None:
        apps.append((listeners.at("metricsPort", config.listen, port), build_metrics_app(service), None))
    if (port := config.serving.page_port) is not None and config.shard is None:
        apps.append((listeners.at("pagePort", config.listen, port), build_app(service, ui_port=True), context))
    return [await _start_site(app, sock, tls) for sock, app, tls in apps]


async def _start_site(app: web.Application, sock: socket.socket, context: ssl.SSLContext | None) -> StopServer:
    runner = web.AppRunner(app, handler_cancellation=True, **_AIOHTTP_SETTINGS)
    await runner.setup()
    await web.SockSite(runner, sock, ssl_context=context).start()
    return lambda _: runner.cleanup()


async def _reload_credentials(
    service: InferenceService, certificate: ServerCertificate | None, header_parser: HeaderParser
) -> None:
    """Periodically reload the API keys and the certificate."""
    while service.clients is not None or certificate is not None:
        await asyncio.sleep(RELOAD_SECONDS)
        try:
            if certificate is not None:
                certificate.refresh()
            if service.clients is not None and service.clients.refresh():
                header_parser.clear_cache()
        except OSError as error:  # replaced while being read; the next poll retries
            logger.warning("certificate or keys cannot be read now: %s", error)


def _compute_connection_limit() -> int:
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    opened = len(list(Path("/proc/self/fd").iterdir()))
    return max(1, min(MAX_CONNECTIONS, files - opened - _SPARE_FILES))


async def _sweep_periodically(
    lane: FastLaneServer, manager: web.Server, max_connections: int, record_heartbeat: Callable[[], None]
) -> None:
    while True:
        record_heartbeat()
        await asyncio.sleep(1)
        sweep_connections(lane, manager, max_connections)


def sweep_connections(lane: FastLaneServer, manager: web.Server, max_connections: int) -> None:
    """Advance the timeouts of both HTTP lanes by one second."""
    refresh_date_header()
    is_busy = len(lane.connections) + len(manager.connections) > max_connections / 2
    lane.idle_seconds = BUSY_IDLE_SECONDS if is_busy else IDLE_SECONDS
    lane.sweep()
    for connection in manager.connections:
        assert isinstance(connection, AiohttpConnection)
        connection.sweep(lane.idle_seconds)


def validate_serving_files(serving: Serving) -> None:
    """Fail early on problems that would otherwise crash-loop the gateway.

    Raises:
        ManifestError: The certificate or the API keys cannot be read.
        ModuleNotFoundError: The tracing packages are not installed.
    """
    if serving.tls is not None:
        ServerCertificate(serving.tls)
    if serving.api_keys is not None:
        ApiKeyStore(serving.api_keys)
    if serving.tracing is not None:
        import_module("opentelemetry.exporter.otlp.proto.http")


def serve_until_stopped(arena: Arena, doorbells: Doorbells, listeners: Listeners, gateway: int) -> int:
    """Serve until SIGTERM, drain, and return 0. After SIGUSR1, each HTTP response closes its connection.

    Args:
        arena: The ensemble's arena.
        doorbells: The doorbells of all processes.
        listeners: The supervisor's sockets. They outlive this process, so a restart refuses no HTTP connection.
        gateway: The index of this gateway.
    """

    async def main() -> None:
        loop = asyncio.get_running_loop()
        stop, closing = asyncio.Event(), asyncio.Event()
        loop.add_signal_handler(signal.SIGTERM, stop.set)
        loop.add_signal_handler(signal.SIGUSR1, closing.set)
        pipeline: Pipeline[Any] = Batcher(arena, doorbells, loop, gateway)
        if arena.config.combination.cascade is not None:
            from ensemble_runtime.dispatch.cascade.pipeline import (
                CascadePipeline,  # imported on demand
            )

            pipeline = CascadePipeline(pipeline, loop, counts=SharedCounters(arena.gateway_tables.cascade, gateway))
        await serve(pipeline, listeners, stop, closing, arena.gateway_tables, gateway, on_loaded=_freeze_gc)

    sys.setswitchinterval(_GIL_SWITCH_SECONDS)
    uvloop.run(main())
    return 0


def _freeze_gc() -> None:
    """Exclude long-lived objects from garbage collection. Scanning them would stall every request for 50 ms."""
    gc.collect()
    gc.freeze()
