"""Requests that failed lately through no fault of their clients, for the page."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain, cycle
from time import time_ns

from ensemble_runtime.shm.gateway_tables import MAX_RECENT_ERRORS, ErrorRecord


@dataclass(frozen=True, slots=True)
class RecentError:
    """One of them."""

    at: int
    """Nanoseconds since the epoch."""
    status: int
    message: str


class RecentErrors:
    """Those of all gateways, each of which notes its own."""

    def __init__(self, slots: Sequence[Sequence[ErrorRecord]], gateway: int) -> None:
        self._slots = slots
        self._next = cycle(sorted(slots[gateway], key=lambda slot: slot.get()[0]))
        """Those of this gateway, the oldest first: an earlier process may have written some."""

    def record(self, status: int, message: str) -> None:
        """One has failed now."""
        next(self._next).set(time_ns(), status, message)

    def latest(self) -> list[RecentError]:
        """The latest, in the order in which they came."""
        found = [RecentError(*slot.get()) for slot in chain(*self._slots)]
        return sorted((record for record in found if record.at), key=lambda record: record.at)[-MAX_RECENT_ERRORS:]
