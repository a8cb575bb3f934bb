"""Keeps the workers that load engines for a running server from taking the cores of its waiting requests.

A lower priority would do that too, but these processes become the serving workers, and only a privileged process can
raise its priority again. So the supervisor stops them for most of the time in which requests wait. They still advance,
and after a while at full speed, because an overloaded server needs its engines most.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Collection
from contextlib import suppress

PAUSE_FACTOR = 3
"""While requests wait, the processes pause for this multiple of the time for which they have run."""
MAX_PAUSED_SECONDS = 20.0


class LoadThrottle:
    """The pauses of one start. The supervisor calls `step` in every iteration."""

    def __init__(self) -> None:
        self.stopped_pids: frozenset[int] = frozenset()
        self._last_step: float | None = None
        """It is None unless the processes competed with requests then."""
        self._owed_seconds = 0.0
        self._paused_seconds = 0.0

    def step(self, pids: Collection[int], now: float, *, has_waiting_requests: bool) -> None:
        """Stop or continue the processes that load. Any other that was stopped continues."""
        elapsed = 0.0 if self._last_step is None else now - self._last_step
        if self.stopped_pids:
            self._paused_seconds += elapsed
            self._owed_seconds -= elapsed
        else:
            self._owed_seconds += PAUSE_FACTOR * elapsed

        competes = bool(pids) and has_waiting_requests and self._paused_seconds < MAX_PAUSED_SECONDS
        self._last_step = now if competes else None
        stopped = frozenset(pids if competes and self._owed_seconds > 0 else ())
        _send_signal(self.stopped_pids - stopped, signal.SIGCONT)
        _send_signal(stopped - self.stopped_pids, signal.SIGSTOP)
        self.stopped_pids = stopped


def _send_signal(pids: Collection[int], number: int) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)
