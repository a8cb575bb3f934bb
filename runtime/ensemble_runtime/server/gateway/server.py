"""A gateway process: one event loop that runs the batcher and the HTTP and gRPC servers.

All gateways accept from the same HTTP socket, and the kernel decides which of them gets a connection.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import signal
import socket
import ssl
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING

import uvloop
from aiohttp import web

from ensemble_runtime.config import RuntimeConfig, Serving
from ensemble_runtime.server.cells.remote.wire import SHARD_INFER_PATH
from ensemble_runtime.server.dispatch.batching import Batcher
from ensemble_runtime.server.dispatch.port import Lease, Pipeline
from ensemble_runtime.server.gateway import limits
from ensemble_runtime.server.gateway.auth import ServerCertificate
from ensemble_runtime.server.gateway.http.aiohttp_connection import AiohttpConnection
from ensemble_runtime.server.gateway.http.app import build_app, build_metrics_app
from ensemble_runtime.server.gateway.http.backlog import Acceptor
from ensemble_runtime.server.gateway.http.fastlane import FastLaneConnection, FastLaneServer
from ensemble_runtime.server.gateway.http.headers import HeaderParser
from ensemble_runtime.server.gateway.protocol.layouts import INVOCATIONS_PATH
from ensemble_runtime.server.gateway.response import refresh_date_header
from ensemble_runtime.server.gateway.service import InferenceService, serves_app
from ensemble_runtime.server.gateway.shard import ShardService
from ensemble_runtime.server.gateway.telemetry.tracing import RequestTracer
from ensemble_runtime.server.gateway.updates import VersionWatcher
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.doorbells import Doorbells
from ensemble_runtime.server.shm.gateway_tables import GatewayTables
from ensemble_runtime.server.supervise.listeners import Listeners

if TYPE_CHECKING:
    from ensemble_runtime.server.gateway.grpc.server import GrpcPort

_SWEEP_SECONDS = 1.0
_SPAN_FLUSH_SECONDS = 1.0
RELOAD_SECONDS = 2
"""The interval for checking the API key and certificate files."""

_GIL_SWITCH_SECONDS = 1e-4
"""The GIL switch interval, which the event loop may wait at each step of a request.

In a thread that parses large JSON, numpy briefly releases the GIL every half millisecond. That wakes the event loop too
late to acquire it and restarts its wait, so with a longer interval it would never force a switch.
"""

logger = logging.getLogger(__name__)


class HttpPort:
    """An HTTP server with the limits and timeouts of `limits`. Connections start in the fast lane."""

    _manager: web.Server
    _acceptor: Acceptor

    def __init__(
        self,
        service: InferenceService,
        app: web.Application,
        header_parser: HeaderParser,
        closing: asyncio.Event,
        max_connections: int,
        max_age_seconds: float,
    ) -> None:
        self._drain_seconds = service.config.serving.drain_ms / 1e3
        self._runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=self._drain_seconds)
        self._max_connections = max_connections
        self._lane: FastLaneServer = FastLaneServer(
            service,
            header_parser,
            lambda expires: AiohttpConnection(self._manager, self._lane, expires),
            lambda: self.connection_count >= max_connections,
            closing,
            max_age_seconds,
        )

    @property
    def connection_count(self) -> int:
        """The number of open connections in both lanes."""
        return len(self._lane.connections) + len(self._manager.connections)

    async def start(
        self,
        sock: socket.socket,
        context: ssl.SSLContext | None,
        create_connection: Callable[[FastLaneServer], asyncio.BaseProtocol] = FastLaneConnection,
    ) -> None:
        """Accept connections from a bound socket, with TLS if there is a `context`."""
        await self._runner.setup()
        assert self._runner.server is not None
        self._manager = self._runner.server
        self._acceptor = Acceptor(
            sock,
            context,
            lambda: create_connection(self._lane),
            lambda: self._max_connections - self.connection_count,
            self._lane.service.config.serving.gateway_count,
        )
        await self._acceptor.start()

    def sweep(self) -> None:
        """Advance the timeouts of both lanes by one second."""
        is_busy = self.connection_count > self._max_connections / 2
        self._lane.idle_seconds = limits.BUSY_IDLE_SECONDS if is_busy else limits.IDLE_SECONDS
        self._lane.sweep()
        for connection in self._manager.connections:
            assert isinstance(connection, AiohttpConnection)
            connection.sweep()

    async def stop(self) -> None:
        """Stop accepting, and drain the requests in flight for at most `serving.drainMs`."""
        await self._acceptor.stop()
        await asyncio.gather(self._lane.drain(self._drain_seconds), self._runner.cleanup())


async def serve(
    pipeline: Pipeline[Lease],
    listeners: Listeners,
    stop: asyncio.Event,
    closing: asyncio.Event | None = None,
    tables: GatewayTables | None = None,
    gateway: int = 0,
    on_loaded: Callable[[], None] | None = None,
    watcher: VersionWatcher | None = None,
) -> None:
    """Serve until `stop` is set, then drain the requests in flight for at most `serving.drainMs`.

    Args:
        pipeline: Receives the requests.
        listeners: The sockets, possibly shared with other gateways. They are closed on exit.
        stop: Starts the shutdown.
        closing: Asks clients to reconnect, with `Connection: close` and GOAWAY. Set it some time before `stop`, so that
            no client reuses a connection just as it is closed.
        tables: State shared between gateways. None creates private tables.
        gateway: The index of this gateway.
        on_loaded: Called after setup, before the main port accepts connections.
        watcher: Replaces the pipeline when another version becomes current.
    """
    closing = closing or asyncio.Event()
    config = pipeline.config
    service = _create_service(pipeline, tables, gateway)
    service.tracer = _create_tracer(config)
    _start_prediction_log(service, watcher)
    if watcher is not None:
        watcher.attach(service)
    certificate = ServerCertificate(config.serving.tls) if config.serving.tls is not None else None
    context = certificate.https if certificate is not None else None
    allowed = limits.ConnectionLimits.from_config(config)

    # The other ports start first, so that every port serves once readiness is reported.
    grpc_port = await _start_grpc_port(service, certificate, allowed, closing)
    side_ports = await _start_side_ports(service, listeners, context, allowed, closing)
    header_parser = HeaderParser(_list_targets(config), service.max_body, service.authorization, service.clients)
    main_port = HttpPort(service, build_app(service), header_parser, closing, allowed.main, allowed.max_age_seconds)
    if on_loaded is not None:
        on_loaded()
    refresh_date_header()
    await main_port.start(listeners.main, context, _choose_connection_class(config))

    http_ports = [*side_ports, main_port]
    sweeper = asyncio.create_task(_sweep_periodically(http_ports, service.record_heartbeat))
    refresher = asyncio.create_task(_reload_credentials(service, certificate, header_parser))
    logger.info("serving '%s' over HTTP on %s", config.name, listeners.main.getsockname())
    try:
        await stop.wait()
        if isinstance(service, ShardService):
            await service.wait_for_head(lambda: main_port.connection_count > 0)
    finally:
        await _drain_ports(grpc_port, http_ports)
        sweeper.cancel()
        refresher.cancel()
        await _flush_telemetry(service, config.serving)


def _choose_connection_class(config: RuntimeConfig) -> Callable[[FastLaneServer], asyncio.BaseProtocol]:
    if not serves_app(config):
        return FastLaneConnection
    from ensemble_runtime.server.gateway.apps.connection import AppConnection  # imported on demand

    return AppConnection


async def _start_grpc_port(
    service: InferenceService,
    certificate: ServerCertificate | None,
    allowed: limits.ConnectionLimits,
    closing: asyncio.Event,
) -> GrpcPort | None:
    config = service.config
    if not config.serving.grpc_port or config.shard is not None:
        return None
    from ensemble_runtime.server.gateway.grpc.server import GrpcPort  # grpcio is imported on demand

    port = GrpcPort(service, certificate, allowed, closing)
    await port.start()
    return port


async def _start_side_ports(
    service: InferenceService,
    listeners: Listeners,
    context: ssl.SSLContext | None,
    allowed: limits.ConnectionLimits,
    closing: asyncio.Event,
) -> list[HttpPort]:
    """Start the ports of the web UI and of the metrics, if they have their own. The metrics have no TLS."""
    config = service.config
    if config.shard is not None:
        return []
    ports = []
    for name, number in config.serving.ports.items():
        if name == "grpcPort":
            continue
        is_ui = name == "pagePort"
        app = build_app(service, ui_port=True) if is_ui else build_metrics_app(service)
        port = HttpPort(service, app, HeaderParser((), 0), closing, allowed.side, allowed.max_age_seconds)
        await port.start(listeners.at(name, config.listen, number), context if is_ui else None)
        ports.append(port)
    return ports


async def _drain_ports(grpc_port: GrpcPort | None, http_ports: list[HttpPort]) -> None:
    grpc_stops = [] if grpc_port is None else [grpc_port.stop()]
    await asyncio.gather(*grpc_stops, *(port.stop() for port in http_ports))


async def _flush_telemetry(service: InferenceService, serving: Serving) -> None:
    if service.prediction_log is not None:
        await service.prediction_log.close(serving.drain_ms / 1e3 + 1)
    if service.tracer is not None:
        await asyncio.to_thread(service.tracer.stop, _SPAN_FLUSH_SECONDS)


def _list_targets(config: RuntimeConfig) -> list[str]:
    """Return the paths that the fast lane serves."""
    if config.shard is not None:
        return [SHARD_INFER_PATH]
    targets = [INVOCATIONS_PATH]
    for model in (config.model_name, f"{config.model_name}/versions/{config.version}"):
        targets += [f"/v2/models/{model}/infer", f"/v1/models/{model}:predict"]
    return targets


def _create_service(pipeline: Pipeline[Lease], tables: GatewayTables | None, gateway: int) -> InferenceService:
    config = pipeline.config
    if config.shard is not None:
        return ShardService(pipeline, config.shard, tables, gateway)
    if config.transforms:
        from ensemble_runtime.server.gateway.items.service import ItemService  # imported on demand

        return ItemService(pipeline, tables, gateway)
    return InferenceService(pipeline, tables, gateway)


def _start_prediction_log(service: InferenceService, watcher: VersionWatcher | None) -> None:
    config = service.config
    settings = config.serving.prediction_log
    if settings is None:
        return
    # These modules import PyArrow.
    from ensemble_runtime.server.gateway.telemetry.item_log import ItemLogger
    from ensemble_runtime.server.gateway.telemetry.prediction_log import PredictionLogger

    if config.transforms:
        assert watcher is not None  # it connects the transform dispatcher to the members
        service.prediction_log = ItemLogger(config, settings, service.counters, watcher.get_current_version)
    else:
        service.prediction_log = PredictionLogger(config, settings, service.counters)


def _create_tracer(config: RuntimeConfig) -> RequestTracer | None:
    """Return a tracer if traces are exported or propagated to shards. OpenTelemetry is imported on demand."""
    if config.serving.tracing is None:
        return RequestTracer(config, None) if config.remotes else None
    from ensemble_runtime.server.gateway.telemetry.otlp import OtlpExporter

    return RequestTracer(config, OtlpExporter(config, config.serving.tracing))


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
            logger.warning("cannot read the TLS certificate or the API keys, will retry: %s", error)


async def _sweep_periodically(ports: list[HttpPort], record_heartbeat: Callable[[], None]) -> None:
    while True:
        record_heartbeat()
        await asyncio.sleep(_SWEEP_SECONDS)
        refresh_date_header()
        for port in ports:
            port.sweep()


def serve_until_stopped(arena: Arena, doorbells: Doorbells, listeners: Listeners, gateway: int) -> int:
    """Serve until SIGTERM, drain, and return 0. After SIGUSR1, clients are asked to reconnect.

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
        is_shard = arena.config.shard is not None  # its head has nowhere else to connect
        loop.add_signal_handler(signal.SIGUSR1, (lambda: None) if is_shard else closing.set)
        dispatcher = None
        if arena.config.transforms:
            from ensemble_runtime.server.dispatch.transforms.pipeline import TransformDispatcher  # imported on demand

            dispatcher = TransformDispatcher(arena, doorbells.transforms[gateway], loop, gateway)
        watcher = VersionWatcher(arena, Batcher(arena, doorbells, loop, gateway), gateway, dispatcher)
        await serve(watcher.pipeline, listeners, stop, closing, arena.gateway_tables, gateway, _freeze_gc, watcher)

    sys.setswitchinterval(_GIL_SWITCH_SECONDS)
    uvloop.run(main())
    return 0


def _freeze_gc() -> None:
    """Exclude long-lived objects from garbage collection. Scanning them would stall every request for 50 ms."""
    gc.collect()
    gc.freeze()
