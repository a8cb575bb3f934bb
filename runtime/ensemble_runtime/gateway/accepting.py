"""Takes connections from a socket on which all gateways of a runtime listen.

Connections last, and the kernel gives a burst of them to whoever wakes first. So a gateway leaves a new one to those
that have fewer, as a load balancer would: by least connections. Brief ones come and go faster than gateways can
take turns, and even out by themselves: for each that ends, a gateway takes another at once.

Gateways that share a core read and send fewer requests at a time, and so fewer in all than one alone. Those that have
no core of their own stand by: they take only the connections that wait because the others are busy, stuck or dead.
"""

from __future__ import annotations

import asyncio
import os
import select
import socket
import ssl
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from ensemble_runtime.devices.discovery import usable_cores
from ensemble_runtime.shm.gateway_tables import CONNECTIONS, LOOKS

BACKLOG = 1024
_PATIENCE_SECONDS = 0.1
"""A gateway that stands by leaves a connection to the others for so long."""
_STUCK_SECONDS = 0.02
"""Nobody leaves connections to a gateway that has not looked at a waiting one for so long, until it does."""
_LOOK_SECONDS = 0.001
"""After which a gateway that has left a connection to others looks again."""
_BRIEF_SECONDS = 0.1
"""A connection that ends sooner was a brief one; for as long its gateway may take another in its place."""
_LEAD = 16
"""A gateway may be ahead of others by this part of its connections: thousands at once are then taken in few turns."""
_AT_ONCE = 8
"""Taken in one turn of the event loop: those beyond the limit are refused in the next, while files are left."""
_PAUSE_SECONDS = 1.0
"""After which a gateway tries again that may not open as many files."""

ProtocolFactory = Callable[[], asyncio.BaseProtocol]


class Accepting(Protocol):
    """What takes connections."""

    def close(self) -> None:
        """Take no more."""


@dataclass(frozen=True, slots=True)
class Peers:
    """The gateways that listen on one port, and which of them this is."""

    gateway: int
    loads: Sequence[memoryview]
    """Of each gateway; see `GatewayTables.connections`."""


def has_core(gateway: int) -> bool:
    """Whether there is a core for this one beside those before it, and one for members."""
    return gateway == 0 or gateway + 1 < len(usable_cores())


async def accept(
    protocol: ProtocolFactory, sock: socket.socket, peers: Peers, context: ssl.SSLContext | None = None
) -> Accepting:
    """Take connections from a bound socket, which is closed at the end."""
    if not has_core(peers.gateway):
        return _StandingBy(protocol, sock, context)
    if len(peers.loads) > 1 and has_core(1):
        return _LeastConnections(protocol, sock, context, peers)
    return await asyncio.get_running_loop().create_server(protocol, sock=sock, backlog=BACKLOG, ssl=context)


class _Acceptor(ABC):
    """Decides itself when it takes a connection, which a server of asyncio does not let one do."""

    def __init__(self, protocol: ProtocolFactory, sock: socket.socket, context: ssl.SSLContext | None) -> None:
        self._protocol = protocol
        self._sock = sock
        self._context = context
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._opening: set[asyncio.Task[None]] = set()
        sock.listen(BACKLOG)
        self._watch()

    def close(self) -> None:
        self._unwatch()
        self._sock.close()

    @abstractmethod
    def _arrived(self) -> None:
        """A connection waits, unless another gateway has been quicker."""

    def _adopted(self, connection: socket.socket) -> socket.socket:
        return connection

    def _watch(self) -> None:
        self._loop.add_reader(self._sock, self._arrived)

    def _look_later(self, seconds: float, look: Callable[[], None]) -> None:
        self._unwatch()
        self._timer = self._loop.call_later(seconds, look)

    def _unwatch(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._loop.remove_reader(self._sock)

    def _take_one(self) -> bool:
        """Whether there was one; if not, this gateway waits for the next."""
        try:
            accepted, _ = self._sock.accept()
        except (BlockingIOError, ConnectionAbortedError):
            self._watch()
            return False
        except OSError:
            self._look_later(_PAUSE_SECONDS, self._watch)
            return False
        opening = self._loop.create_task(self._open(self._adopted(accepted)))
        self._opening.add(opening)
        opening.add_done_callback(self._opening.discard)
        return True

    async def _open(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        with suppress(OSError):  # the client has left, or does not speak TLS
            await self._loop.connect_accepted_socket(self._protocol, connection, ssl=self._context)


class _StandingBy(_Acceptor):
    def _arrived(self) -> None:
        self._look_later(_PATIENCE_SECONDS, self._take_all)

    def _take_all(self) -> None:
        while self._take_one():
            pass


class _LeastConnections(_Acceptor):
    def __init__(
        self, protocol: ProtocolFactory, sock: socket.socket, context: ssl.SSLContext | None, peers: Peers
    ) -> None:
        super().__init__(protocol, sock, context)
        self._loads = peers.loads
        self._own = peers.loads[peers.gateway]
        self._own[LOOKS] = 1
        self._waiting = select.poll()
        self._waiting.register(sock, select.POLLIN)
        self._awaited: dict[int, tuple[int, float]] = {}
        """Of gateways that a connection is left to: how often each had looked by then, and when that was."""
        self._stuck: dict[int, int] = {}
        """How often each had looked that did not in time."""
        self._brief_ends: deque[float] = deque()
        """When brief connections ended whose place none has taken; the oldest first."""

    def close(self) -> None:
        self._own[LOOKS] = 0
        self._awaited.clear()
        super().close()

    def _arrived(self) -> None:
        self._awaited.clear()
        self._look()

    def _look(self) -> None:
        self._own[LOOKS] += 1
        for _ in range(_AT_ONCE):
            if not self._waiting.poll(0):
                break
            if not self._replaces_brief() and self._defers():
                self._look_later(_LOOK_SECONDS, self._look)
                return
            if not self._take_one():
                return
        self._watch()

    def _replaces_brief(self) -> bool:
        """Whether a brief connection has just ended, whose place the one that waits then has."""
        lately = time.monotonic() - _BRIEF_SECONDS
        while self._brief_ends:
            if self._brief_ends.popleft() > lately:
                return True
        return False

    def _defers(self) -> bool:
        """Whether a gateway that has fewer connections may still take the one that waits."""
        fewer, now = self._own[CONNECTIONS] - self._own[CONNECTIONS] // _LEAD, time.monotonic()
        awaited = {}
        for gateway, load in enumerate(self._loads):
            looks = load[LOOKS]
            if looks and load[CONNECTIONS] < fewer and looks != self._stuck.get(gateway):
                before, since = self._awaited.get(gateway, (0, now))
                if looks != before:
                    awaited[gateway] = looks, now
                elif now - since < _STUCK_SECONDS:
                    awaited[gateway] = looks, since
                else:
                    self._stuck[gateway] = looks
        self._awaited = awaited
        return bool(awaited)

    def _adopted(self, connection: socket.socket) -> socket.socket:
        self._own[CONNECTIONS] += 1
        return _WatchedSocket(connection, partial(self._ended, time.monotonic()))

    def _ended(self, opened: float) -> None:
        self._own[CONNECTIONS] -= 1
        if (now := time.monotonic()) - opened < _BRIEF_SECONDS:
            self._brief_ends.append(now)
            if self._awaited:
                self._look_later(0, self._look)


class _WatchedSocket(socket.socket):
    """A connection that tells when it ends, whichever protocol has it by then."""

    def __init__(self, connection: socket.socket, ended: Callable[[], None]) -> None:
        super().__init__(connection.family, connection.type, connection.proto, connection.detach())
        self._ended = ended

    def close(self) -> None:
        if (descriptor := self.detach()) >= 0:
            os.close(descriptor)

    def detach(self) -> int:
        """How uvloop ends it, whose library closes the descriptor."""
        if self.fileno() >= 0:
            self._ended()
        return super().detach()
