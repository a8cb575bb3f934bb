"""Listens for gRPC in the gateway's process."""

from __future__ import annotations

import logging
import socket
from collections.abc import Awaitable, Callable
from typing import Any, TypeAlias

import grpc
from grpc_reflection.v1alpha import reflection
from grpc_reflection.v1alpha.reflection_pb2_grpc import add_ServerReflectionServicer_to_server

from ensemble_runtime.gateway.accepting import Peers
from ensemble_runtime.gateway.auth import ServerCertificate
from ensemble_runtime.gateway.grpc.direct_inference import DirectInference
from ensemble_runtime.gateway.grpc.fastlane import FastServer
from ensemble_runtime.gateway.grpc.messages import HEALTH_SERVICE, INFERENCE_SERVICE, POOL
from ensemble_runtime.gateway.grpc.nghttp2 import library
from ensemble_runtime.gateway.grpc.service import handlers
from ensemble_runtime.gateway.request import InferenceService
from ensemble_runtime.supervise.listeners import Listeners

Stop: TypeAlias = Callable[[float], Awaitable[object]]

_MESSAGE_BYTES = 1 << 20
"""What a request may take besides its tensors."""

_logger = logging.getLogger(__name__)


async def start(
    inference: InferenceService, listeners: Listeners, peers: Peers, certificate: ServerCertificate | None
) -> Stop:
    """Serve gRPC on `serving.grpcPort` of the address that HTTP has; returns what ends it within so many seconds."""
    listen, port = inference.config.listen, inference.config.serving.grpc_port or 0
    host, fast = listen.host, _has_library()
    if fast:
        stop = await _start_fast(inference, listeners.at("grpcPort", listen, port), peers, certificate)
    else:
        address = f"{f'[{host}]' if ':' in host else host}:{port}"
        stop = await _start_grpcio(inference, certificate, address, shared="grpcPort" in listeners.extra)
    _logger.info("gRPC of '%s' on %s:%d%s", inference.config.name, host, port, "" if fast else ", by grpcio")
    return stop


def _has_library() -> bool:
    try:
        library()
    except OSError:
        return False
    return True


async def _start_fast(
    inference: InferenceService, sock: socket.socket, peers: Peers, certificate: ServerCertificate | None
) -> Stop:
    reflected = reflection.aio.ReflectionServicer((INFERENCE_SERVICE, HEALTH_SERVICE, reflection.SERVICE_NAME), POOL)
    found = [*handlers(inference)]
    add_ServerReflectionServicer_to_server(reflected, _Registrar(found))
    server = FastServer(found, DirectInference(inference), inference.max_body + _MESSAGE_BYTES)
    await server.start(sock, peers, None if certificate is None else certificate.grpc)
    return server.stop


class _Registrar:
    """Takes handlers where grpcio's server is expected."""

    def __init__(self, found: list[Any]) -> None:
        self.add_generic_rpc_handlers = found.extend

    def add_registered_method_handlers(self, *_: object) -> None:
        """The same ones."""


async def _start_grpcio(
    inference: InferenceService, certificate: ServerCertificate | None, address: str, *, shared: bool
) -> Stop:
    """Where there is no libnghttp2."""
    options = (
        ("grpc.max_receive_message_length", inference.max_body + _MESSAGE_BYTES),
        ("grpc.max_send_message_length", -1),
        ("grpc.so_reuseport", int(shared)),  # else a second server would take a part of the requests
    )
    server = grpc.aio.server(options=options)
    server.add_generic_rpc_handlers(handlers(inference))
    reflection.enable_server_reflection((INFERENCE_SERVICE, HEALTH_SERVICE, reflection.SERVICE_NAME), server, POOL)
    if certificate is None:
        server.add_insecure_port(address)
    else:
        server.add_secure_port(address, _credentials(certificate))
    await server.start()
    stop: Stop = server.stop
    return stop


def _credentials(certificate: ServerCertificate) -> grpc.ServerCredentials:
    """They are asked for at each connection, and so follow a renewed certificate."""
    served = certificate.pem

    def configuration() -> grpc.ServerCertificateConfiguration:
        return grpc.ssl_server_certificate_configuration([served])

    def renewed() -> grpc.ServerCertificateConfiguration | None:
        nonlocal served
        if served is certificate.pem:
            return None
        served = certificate.pem
        return configuration()

    return grpc.dynamic_ssl_server_credentials(configuration(), renewed)
