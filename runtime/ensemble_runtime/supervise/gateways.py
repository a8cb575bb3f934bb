"""The gateways among the supervisor's processes: they hear its signals together, and each may die alone."""

from __future__ import annotations

import os
from collections.abc import Mapping

from ensemble_runtime.shm.arena import Arena, gateway_roles
from ensemble_runtime.shm.doorbells import Doorbells
from ensemble_runtime.supervise.processes import ProcessRecord
from ensemble_runtime.supervise.recovery import cancel_orphaned_requests


class GatewayGroup:
    """Those of one runtime."""

    def __init__(self, arena: Arena) -> None:
        self._arena = arena
        self.roles = gateway_roles(arena.geometry.gateways)
        self.died: set[str] = set()
        """Their part of the request table must not be used until the combiner has ended as well."""

    def pids(self, records: Mapping[str, ProcessRecord]) -> list[int]:
        """Of those that run."""
        return [pid for role in self.roles if (pid := records[role].pid)]

    def tell(self, records: Mapping[str, ProcessRecord], number: int) -> None:
        """Send a signal to all of them."""
        for pid in self.pids(records):
            os.kill(pid, number)

    def orphan_requests(self, doorbells: Doorbells) -> None:
        """Give up the requests of the dead. Call it while no combiner runs."""
        for role in self.died:
            cancel_orphaned_requests(self._arena, doorbells, self.roles.index(role))
        self.died.clear()

    def forget_unread(self, records: Mapping[str, ProcessRecord]) -> None:
        """Empty the rings of gateways that do not run, before a new combiner tells them everything again."""
        for role, completions in zip(self.roles, self._arena.completions, strict=True):
            if not records[role].pid:
                completions.head = completions.tail
