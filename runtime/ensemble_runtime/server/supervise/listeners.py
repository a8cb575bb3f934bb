"""The listening sockets of a runtime.

The supervisor owns them and the gateways inherit them, so no connection is refused while a gateway restarts.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping
from dataclasses import dataclass, field

from ensemble_runtime.config import Listen, RuntimeConfig
from ensemble_runtime.errors import PortTakenError

_BACKLOG = 1024
_KEEPALIVE_OPTIONS = ((socket.TCP_KEEPIDLE, 60), (socket.TCP_KEEPINTVL, 15), (socket.TCP_KEEPCNT, 4))
"""TCP keepalive detects vanished clients and keeps idle connections open in NATs and load balancers."""


@dataclass(frozen=True, slots=True)
class Listeners:
    """The sockets of one runtime."""

    main: socket.socket
    """The HTTP socket, which is already listening."""
    extra: Mapping[str, socket.socket] = field(default_factory=dict)
    """Further sockets, by the `serving` field that sets their port. They are bound, and a gateway starts listening."""

    @staticmethod
    def of(config: RuntimeConfig) -> Listeners:
        """Bind the configured ports.

        Raises:
            PortTakenError: Another process listens on one of them.
        """
        host = config.listen.host
        main, extra = bind_socket(host, config.listen.port, listening=True), {}
        if config.shard is None:
            for name, port in config.serving.ports.items():
                where = f" (serving.{name})"
                # Bind exclusively first: a `shared` socket could coexist with another runtime's.
                bind_socket(host, port, where).close()
                extra[name] = bind_socket(host, port, where, shared=True)
        return Listeners(main, extra)

    def at(self, name: str, listen: Listen, port: int) -> socket.socket:
        """Return the socket for an extra port, binding it if necessary."""
        return self.extra.get(name) or bind_socket(listen.host, port)

    def close(self) -> None:
        """Close all sockets in this process."""
        for listener in (self.main, *self.extra.values()):
            listener.close()


def bind_socket(
    host: str, port: int, where: str = "", *, listening: bool = False, shared: bool = False
) -> socket.socket:
    """Return a socket bound to an address; `::` covers both IPv4 and IPv6.

    With `shared`, a library that opens its own sockets can bind the same address.

    Raises:
        PortTakenError: Another process listens there.
    """
    everywhere = host == "::"
    if everywhere and not socket.has_dualstack_ipv6():  # a kernel without IPv6
        host = "0.0.0.0"  # noqa: S104  # asked for
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if shared:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if everywhere and family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)  # accepted connections inherit it
        for option, value in _KEEPALIVE_OPTIONS:
            listener.setsockopt(socket.IPPROTO_TCP, option, value)
        listener.bind((host, port))
        if listening:
            listener.listen(_BACKLOG)
    except OSError as error:
        listener.close()
        reason = error.strerror or str(error)
        raise PortTakenError(f"cannot listen on {host}:{port}{where}: {reason}") from error
    listener.setblocking(False)
    return listener
