"""Lets small requests pass the queued rows of large ones, so that they wait for a batch and not for a whole table."""

from __future__ import annotations

from dataclasses import replace

from ensemble_runtime.server.dispatch.leases import WAITING, RowLease
from ensemble_runtime.server.dispatch.port import RequestOptions

OVERTAKING_PRIORITY = 2**31 - 1
"""The lowest priority, which still goes before rows without one."""
LARGE_REQUEST_ROWS = 1024
_SMALL_REQUEST_ROWS = 16
_ROWS_PER_OVERTAKE = 16
"""A large request gives way once for this many of its rows, so a flood of small ones cannot starve it."""


class Overtaking:
    """Tracks the large requests of one gateway.

    Attributes:
        allowances: How many more times each may be overtaken. The hot path tests it for emptiness without a call.
    """

    def __init__(self) -> None:
        self.allowances: dict[RowLease, int] = {}

    def assign_priority(self, lease: RowLease, options: RequestOptions) -> RequestOptions:
        """Return the options with which a request is submitted. A client's own priority is kept."""
        self.allowances = {large: count for large, count in self.allowances.items() if large.state == WAITING}
        if options.priority:
            return options
        if lease.rows >= LARGE_REQUEST_ROWS:
            self.allowances[lease] = lease.rows // _ROWS_PER_OVERTAKE
            return options
        can_overtake = lease.rows <= _SMALL_REQUEST_ROWS and min(self.allowances.values(), default=0) > 0
        if not can_overtake:
            return options
        for large in self.allowances:
            self.allowances[large] -= 1
        return replace(options, priority=OVERTAKING_PRIORITY)
