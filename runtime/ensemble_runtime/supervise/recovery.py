"""Repairs the arena after a process has died."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping

import numpy as np

from ensemble_runtime.combine.combiner import OPEN
from ensemble_runtime.dispatch.sending import SendLock, finish_sending
from ensemble_runtime.shm.arena import Arena, gateway_roles
from ensemble_runtime.shm.codes import (
    ATTEMPTS,
    CANCELLED,
    CODE,
    DIED,
    MEMBER_SHIFT,
    READY,
    RESPONDED,
    RETRY,
    ROW_COUNT,
    SKIPPED,
    SLOT,
)
from ensemble_runtime.shm.doorbells import Doorbells, ring
from ensemble_runtime.shm.member_queue import MemberLock, recover_in_flight
from ensemble_runtime.shm.rings import Entries, Ring
from ensemble_runtime.supervise.processes import ProcessRecord

log = logging.getLogger(__name__)

_MAX_ATTEMPTS = 2


def requeue_in_flight(arena: Arena, doorbells: Doorbells, cell: int) -> None:
    """Queue a dead cell's entries in flight again; those that were in flight in two crashes have failed."""
    config = arena.config
    name = config.cells[cell].member
    member = arena.geometry.member_of[cell]
    supervisor = len(config.cells)
    with MemberLock(arena, member, supervisor):
        entries = recover_in_flight(arena, cell)
        entries[:, ATTEMPTS] += 1
        again = entries[entries[:, ATTEMPTS] < _MAX_ATTEMPTS]
        arena.queues[member][RETRY].push(again.tobytes())
    lost = entries[entries[:, ATTEMPTS] >= _MAX_ATTEMPTS]
    _report(arena, member, lost, DIED)
    # In any case: the cell may have died between its last report and the doorbell, or while it rang another process.
    for doorbell in (doorbells.combiner, *doorbells.gateways, *doorbells.workers):
        ring(doorbell)
    if len(entries):
        log.warning("work queued again", extra={"member": name, "again": len(again), "failed": len(lost)})


def skip_abandoned(arena: Arena, doorbells: Doorbells, member: int) -> bool:
    """Report entries of ended requests as skipped where the member has no worker, so that their rows are freed.

    Returns:
        Whether the member has no worker.
    """
    supervisor = len(arena.config.cells)
    cells = arena.geometry.cells_of[member]
    if any(arena.state[cell] == READY for cell in cells):
        return False
    if not any(len(queue) for queue in arena.queues[member]):
        return True
    with MemberLock(arena, member, supervisor):  # in which a cell becomes ready, too
        if any(arena.state[cell] == READY for cell in cells):
            return False
        abandoned = [_remove_abandoned(arena, queue) for queue in arena.queues[member]]
        entries = np.concatenate(abandoned)
        _report(arena, member, entries, SKIPPED)
    if len(entries):
        ring(doorbells.combiner)
    return True


def _report(arena: Arena, member: int, entries: Entries, code: int) -> None:
    """Report what became of entries of a member's queue: for all members whose requests go there."""
    for led, leader in enumerate(arena.geometry.leaders):
        if leader == member and len(entries):
            entries[:, CODE] = code | led << MEMBER_SHIFT
            arena.reports[-1].push(entries.tobytes())


def _remove_abandoned(arena: Arena, queue: Ring) -> Entries:
    """Remove the entries of requests that are answered or cancelled from a queue that no cell takes from."""
    tail = queue.tail
    entries = queue.peek(tail - queue.head).copy()
    entries = entries[entries[:, ROW_COUNT] > 0]  # others have left; see `urgent_ring`
    slots = entries[:, SLOT]
    over = (arena.requests.phase[slots] == RESPONDED) | ((arena.requests.flags[slots] & CANCELLED) != 0)
    kept = entries[~over]
    abandoned: Entries = entries[over]
    # The gateway appends behind the tail meanwhile, so what is kept moves towards it.
    places = np.arange(tail - len(kept), tail) % len(queue.table)
    queue.table[places] = kept
    queue.head = tail - len(kept)
    return abandoned


def cancel_orphaned_requests(arena: Arena, doorbells: Doorbells, gateway: int = 0) -> None:
    """Cancel the requests of a gateway that has died: cells skip what they have not begun.

    Their rows stay allocated until every cell has reported; the next gateway frees them then, as it does for a client
    that has disconnected. Call it while neither this gateway nor the combiner runs: a new combiner finds out what is
    missing. Other gateways go on.
    """
    arena.combining[OPEN] = 0
    active = arena.active_slots(gateway)
    arena.requests.flags[active] |= CANCELLED
    arena.requests.phase[active] = RESPONDED
    if arena.geometry.gateways == 1:
        finish_sending(arena, gateway)
    else:
        with SendLock(arena):  # whoever has it now has finished that
            pass
    arena.gateway_tables.forget(gateway)
    for ring_ in (arena.controls[gateway], arena.completions[gateway]):
        ring_.head = ring_.tail
    for doorbell in doorbells.workers:
        ring(doorbell)


# The gateways among the supervisor's processes: they hear its signals together, and each may die alone.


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
