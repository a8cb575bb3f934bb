"""Repairs the arena after a prediction process or a gateway has died."""

from __future__ import annotations

import logging

import numpy as np

from ensemble_runtime.server.combiner import OPEN
from ensemble_runtime.server.dispatch.sending import SendLock, finish_sending
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.codes import (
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
from ensemble_runtime.server.shm.doorbells import Doorbells, ring
from ensemble_runtime.server.shm.member_queue import MemberLock, recover_in_flight
from ensemble_runtime.server.shm.rings import Entries, Ring

logger = logging.getLogger(__name__)

_MAX_ATTEMPTS = 2


def requeue_in_flight(arena: Arena, doorbells: Doorbells, cell: int) -> None:
    """Requeue a dead cell's in-flight entries, and fail those that were in flight during two crashes."""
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
    # Always ring: the cell may have died between a report and its doorbell, or while waking another process.
    for doorbell in (doorbells.combiner, *doorbells.gateways, *doorbells.processes, *doorbells.turns):
        ring(doorbell)
    if len(entries):
        logger.warning("work requeued", extra={"member": name, "again": len(again), "failed": len(lost)})


def skip_abandoned(arena: Arena, doorbells: Doorbells, member: int) -> bool:
    """If a member has no cell, report the entries of finished requests as skipped, so that their rows are freed.

    Returns:
        Whether the member has no cell.
    """
    supervisor = len(arena.config.cells)
    cells = arena.geometry.cells_of[member]
    if any(arena.state[cell] == READY for cell in cells):
        return False
    if not any(len(queue) for queue in arena.queues[member]):
        return True
    with MemberLock(arena, member, supervisor):  # cells become ready under this lock
        if any(arena.state[cell] == READY for cell in cells):
            return False
        abandoned = [_remove_abandoned(arena, queue) for queue in arena.queues[member]]
        entries = np.concatenate(abandoned)
        _report(arena, member, entries, SKIPPED)
    if len(entries):
        ring(doorbells.combiner)
    return True


def _report(arena: Arena, member: int, entries: Entries, code: int) -> None:
    """Report entries of a member's queue with a code, for every member that is served from that queue."""
    for led, leader in enumerate(arena.geometry.leaders):
        if leader == member and len(entries):
            entries[:, CODE] = code | led << MEMBER_SHIFT
            arena.reports[-1].push(entries.tobytes())


def _remove_abandoned(arena: Arena, queue: Ring) -> Entries:
    """Remove and return the entries of finished or cancelled requests from a queue that has no consumer."""
    tail = queue.tail
    entries = queue.peek(tail - queue.head).copy()
    entries = entries[entries[:, ROW_COUNT] > 0]  # a priority ring keeps removed entries with 0 rows
    slots = entries[:, SLOT]
    over = (arena.requests.phase[slots] == RESPONDED) | ((arena.requests.flags[slots] & CANCELLED) != 0)
    kept = entries[~over]
    abandoned: Entries = entries[over]
    # The gateway may append concurrently, so the kept entries move towards the tail.
    places = np.arange(tail - len(kept), tail) % len(queue.table)
    queue.table[places] = kept
    queue.head = tail - len(kept)
    return abandoned


def cancel_orphaned_requests(arena: Arena, doorbells: Doorbells, gateway: int = 0) -> None:
    """Cancel the requests of a dead gateway, so that cells skip those that they have not started.

    The rows stay allocated until every cell has reported; the next gateway then frees them, as for a disconnected
    client. Neither this gateway nor the combiner may be running. Other gateways are not affected.
    """
    arena.combining[OPEN] = 0
    active = arena.active_slots(gateway)
    arena.requests.flags[active] |= CANCELLED
    arena.requests.phase[active] = RESPONDED
    if arena.geometry.gateways == 1:
        finish_sending(arena, gateway)
    else:
        with SendLock(arena):  # acquiring the lock finishes the dead gateway's send
            pass
    arena.gateway_tables.forget(gateway)
    for ring_ in (arena.controls[gateway], arena.completions[gateway]):
        ring_.head = ring_.tail
    for doorbell in doorbells.processes:
        ring(doorbell)
