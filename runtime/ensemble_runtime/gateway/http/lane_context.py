"""What the connections of the fast lane share, and when they end."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from ensemble_runtime.gateway.http.heads import HeaderParser
from ensemble_runtime.gateway.http.joint_writes import JointWrites
from ensemble_runtime.gateway.inference import InferenceService

if TYPE_CHECKING:
    from ensemble_runtime.gateway.http.fastlane import FastLaneConnection

SCRATCH_BYTES = 262_144
FIRST_READ_BYTES = 8_192
"""Read at once where a request is to begin: a small one whole, of a large one little that has to be copied."""
MAX_LINGERING = 32
"""Connections beyond the limit that have time to read so, at any moment: each takes one of the files that are left."""
IDLE_SECONDS = 3600.0 + 30.0
"""Load balancers keep connections for up to an hour; a request that they send while the server closes one is lost."""
BUSY_IDLE_SECONDS = 75.0
"""The same where half of the connections that there may be are open."""


class FastLaneServer:
    """What the connections of one event loop share.

    Attributes:
        inference: The handler.
        heads: Parsed heads.
        hand_over: Makes an aiohttp protocol for a connection that is not plain.
        crowded: Whether there are too many connections for another one.
        connections: Those in the fast lane.
        turned_away: Connections beyond the limit, until they have had time to read so; the oldest first.
        scratch: Read buffer of all connections: it is emptied before the next read.
        writes: By which answers leave together.
        tick: Seconds, counted by `sweep`.
        idle_seconds: After which a connection without a request is closed.
        leaving: Whether connections close with their next answer.
        draining: Whether connections close as soon as they may.
        empty: Set when the last of them is gone.
    """

    def __init__(
        self,
        inference: InferenceService,
        heads: HeaderParser,
        hand_over: Callable[[], asyncio.Protocol],
        crowded: Callable[[], bool],
        leaving: asyncio.Event,
    ) -> None:
        self.inference = inference
        self.heads = heads
        self.hand_over = hand_over
        self.crowded = crowded
        self.connections: set[FastLaneConnection] = set()
        self.turned_away: dict[FastLaneConnection, None] = {}
        self.scratch = bytearray(SCRATCH_BYTES)
        self.scratch_view = memoryview(self.scratch)
        self.first_view = self.scratch_view[:FIRST_READ_BYTES]
        self.writes = JointWrites(asyncio.get_running_loop())
        self.tick = 0
        self.idle_seconds = IDLE_SECONDS
        self.leaving = leaving
        self.draining = False
        self.empty = asyncio.Event()

    def turn_away(self, connection: FastLaneConnection) -> None:
        """There are too many connections for this one."""
        if len(self.turned_away) >= MAX_LINGERING:
            oldest = next(iter(self.turned_away))
            oldest.drain()
            self.leave(oldest)
        self.turned_away[connection] = None

    def leave(self, connection: FastLaneConnection) -> None:
        """This connection is not in the fast lane any more."""
        self.connections.discard(connection)
        self.turned_away.pop(connection, None)
        if self.draining and not self.connections:
            self.empty.set()

    def sweep(self) -> None:
        """Call once a second: closes connections that have timed out. One timer for all costs a request nothing."""
        self.tick += 1
        for connection in (*self.connections, *self.turned_away):
            connection.sweep()

    async def drain(self, seconds: float) -> None:
        """Close what is idle, let the others finish the request that they have begun, cut off what is left after."""
        self.draining = True
        self.leaving.set()
        self.writes.flush()
        for connection in (*self.connections, *self.turned_away):
            connection.drain()
        if self.connections:
            with suppress(TimeoutError):
                await asyncio.wait_for(self.empty.wait(), seconds)
        for connection in tuple(self.connections):
            connection.abort()
        if self.connections:
            await self.empty.wait()
