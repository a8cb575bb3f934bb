"""Connection limits and timeouts that apply to every port and protocol."""

from __future__ import annotations

import math
import os
import resource
from dataclasses import dataclass
from pathlib import Path

from ensemble_runtime.config import RuntimeConfig

MAX_CONNECTIONS = 4096
"""The connection limit of the HTTP port, and of the gRPC port. A low RLIMIT_NOFILE reduces it."""
HEADER_TIMEOUT_SECONDS = 10.0
"""The time for the headers of a request, a TLS handshake, or the HTTP/2 preface."""
FIRST_BYTE_TIMEOUT_SECONDS = 20.0
"""A new HTTP connection that sends nothing for this long is closed."""
IDLE_SECONDS = 3600.0 + 30.0
"""Longer than the hour for which load balancers keep connections, so that a close cannot race with a request."""
BUSY_IDLE_SECONDS = 75.0
"""The idle timeout of a port that is more than half full, and of gRPC, where GOAWAY makes the close safe."""
WRITE_TIMEOUT_SECONDS = 60.0
"""The time for which a client may leave a response unread."""
CLUSTER_CONNECTION_AGE_SECONDS = 30.0
"""The default of `serving.maxConnectionAgeMs` in a pod."""
CONNECTION_AGE_JITTER = 0.1
"""Spreads reconnections by this fraction in both directions. grpcio uses the same value."""

_SIDE_PORT_SHARE = 1 / 8
"""The connection limit of `pagePort` and `metricsPort`, relative to that of the main port."""
_SPARE_FILES = 64


@dataclass(frozen=True, slots=True)
class ConnectionLimits:
    """The limits of one gateway. Each port has its own quota, so a full port does not lock out the others."""

    main: int
    """The maximum connections of the HTTP port, and of the gRPC port."""
    side: int
    """The maximum connections of `pagePort`, and of `metricsPort`."""
    max_age_seconds: float
    """The age at which a connection is asked to reconnect, or infinity."""

    @staticmethod
    def from_config(config: RuntimeConfig) -> ConnectionLimits:
        """Divide the free file descriptors between the configured ports."""
        files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        ports = config.serving.ports
        free = files - len(list(Path("/proc/self/fd").iterdir())) - _SPARE_FILES * (1 + len(ports))
        shares = 1 + sum(1 if name == "grpcPort" else _SIDE_PORT_SHARE for name in ports)
        main = max(1, min(MAX_CONNECTIONS, int(free / shares)))
        return ConnectionLimits(main, math.ceil(main * _SIDE_PORT_SHARE), _get_max_age(config))


def _get_max_age(config: RuntimeConfig) -> float:
    if config.shard is not None:  # only its head connects to it
        return math.inf
    if (age_ms := config.serving.max_connection_age_ms) is not None:
        return age_ms / 1e3 or math.inf
    # The kubelet sets this variable in every pod. A default in the pod's configuration would change the pod's hash.
    return CLUSTER_CONNECTION_AGE_SECONDS if "KUBERNETES_SERVICE_HOST" in os.environ else math.inf
