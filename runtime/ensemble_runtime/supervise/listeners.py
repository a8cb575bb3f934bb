"""The sockets at which clients reach a runtime.

Its supervisor holds them, and its gateways share them: no connection is refused while one of these starts anew.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping
from dataclasses import dataclass, field

from ensemble_runtime.config import Listen, RuntimeConfig
from ensemble_runtime.errors import PortTakenError

_BACKLOG = 1024
_KEEPALIVE_OPTIONS = ((socket.TCP_KEEPIDLE, 60), (socket.TCP_KEEPINTVL, 15), (socket.TCP_KEEPCNT, 4))
"""Idle connections are asked for a sign of life: who is gone is noticed, and what lies between does not forget them."""


@dataclass(frozen=True, slots=True)
class Listeners:
    """Those of one runtime."""

    main: socket.socket
    """Listens already."""
    extra: Mapping[str, socket.socket] = field(default_factory=dict)
    """By the field of `serving` that names their port; they listen once a gateway does."""

    @staticmethod
    def of(config: RuntimeConfig) -> Listeners:
        """Sockets where the configuration says.

        Raises:
            PortTakenError: another process listens there, or on one of the ports beside it.
        """
        host = config.listen.host
        main, extra = bind_socket(host, config.listen.port, listening=True), {}
        if config.shard is None:
            for name, port in config.serving.ports.items():
                where = f" (serving.{name})"
                # First: `shared` ones may stand beside those of another runtime.
                bind_socket(host, port, where).close()
                extra[name] = bind_socket(host, port, where, shared=True)
        return Listeners(main, extra)

    def at(self, name: str, listen: Listen, port: int) -> socket.socket:
        """The socket for a port beside the main one."""
        return self.extra.get(name) or bind_socket(listen.host, port)

    def close(self) -> None:
        """Close them in this process."""
        for listener in (self.main, *self.extra.values()):
            listener.close()


def bind_socket(
    host: str, port: int, where: str = "", *, listening: bool = False, shared: bool = False
) -> socket.socket:
    """A socket that is bound to an address; on `::` to every one, of whichever family.

    `shared`: a library that opens sockets of its own may do so at the same address.

    Raises:
        PortTakenError: another process listens there.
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
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)  # its connections have it from it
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
