"""The latest server-side request errors, for the web UI."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain, cycle
from time import time_ns

from ensemble_runtime.shm.gateway_tables import MAX_RECENT_ERRORS, ErrorRecord


@dataclass(frozen=True, slots=True)
class RecentError:
    """One failed request."""

    at: int
    """Nanoseconds since the epoch."""
    status: int
    message: str


class RecentErrors:
    """A ring buffer of errors per gateway, in shared memory."""

    def __init__(self, slots: Sequence[Sequence[ErrorRecord]], gateway: int) -> None:
        self._slots = slots
        self._next = cycle(sorted(slots[gateway], key=lambda slot: slot.get()[0]))
        """This gateway's slots, oldest first, since a previous process may have filled some."""

    def record(self, status: int, message: str) -> None:
        """Record an error with the current time."""
        next(self._next).set(time_ns(), status, message)

    def latest(self) -> list[RecentError]:
        """Return the latest errors of all gateways, oldest first."""
        found = [RecentError(*slot.get()) for slot in chain(*self._slots)]
        return sorted((record for record in found if record.at), key=lambda record: record.at)[-MAX_RECENT_ERRORS:]
