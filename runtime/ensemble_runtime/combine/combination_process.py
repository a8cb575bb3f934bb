"""The main loop of the combination process: runs the combiner, and wakes gateways for completions."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping

from ensemble_runtime.combine.combiner import Combiner
from ensemble_runtime.combine.lock import CombinerLock
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.members.storage import FetchedModel
from ensemble_runtime.shm.arena import SERVICES, Arena, gateway_roles
from ensemble_runtime.shm.doorbells import Doorbells, ring, spin_wait, wait_for_ring_timeout

_POLL_SECONDS = 0.001
_MAX_SLEEP_SECONDS = 0.25
"""Seconds of sleep. A cell skips the wake-up while another member still has to report on the same requests; if that one
skips it by mistake or dies, its reports wait no longer than this."""
_SPIN_RETRY_TURNS = 16
"""Turns after which lingering is tried again where the last time no work came."""


def run_combination(arena: Arena, doorbells: Doorbells, models: Mapping[str, FetchedModel]) -> int:
    """Run the combination process.

    Args:
        arena: The ensemble's arena.
        doorbells: One for each process that sleeps.
        models: Holds the stacking model's file under its reserved name, where the rule asks for one.
    """
    lock = CombinerLock(arena)
    lock.acquire()
    combiner = _recover_combiner(arena, doorbells, models)
    arena.service_pids[SERVICES.index("combiner")] = os.getpid()
    pays, turns = True, 0
    while True:
        completed = combiner.turn()
        for gateway in completed:
            ring(doorbells.gateways[gateway])
        arena.combiner_busy_since[0] = 0
        if completed and doorbells.spins and (pays or turns % _SPIN_RETRY_TURNS == 0):
            pays = spin_wait(combiner.waiting)
        turns += 1
        if not combiner.waiting():
            lock.release(open_to_cells=combiner.regular)
            wait_for_ring_timeout(_MAX_SLEEP_SECONDS, doorbells.combiner)
            if not lock.acquire():  # a cell has died while it held the lock
                combiner = _recover_combiner(arena, doorbells, models)
        arena.combiner_busy_since[0] = time.monotonic_ns()


def _recover_combiner(arena: Arena, doorbells: Doorbells, models: Mapping[str, FetchedModel]) -> Combiner:
    """A combiner that goes on where another process ended."""
    try:
        combiner = Combiner(arena, models)
    except EnsembleError as error:
        arena.combiner_error.set(str(error))
        raise
    # Until a gateway has read the last combiner's completions, the request table does not say what is answered.
    while unread := gateways_with_unread_completions(arena):
        for gateway in unread:
            ring(doorbells.gateways[gateway])
        time.sleep(_POLL_SECONDS)
    arena.combiner_busy_since[0] = time.monotonic_ns()
    combiner.recover()
    return combiner


def gateways_with_unread_completions(arena: Arena) -> list[int]:
    """The gateways that run and have completions to read. One that has died hears of all its requests again."""
    pids = [arena.service_pids[arena.services.index(role)] for role in gateway_roles(arena.geometry.gateways)]
    return [gateway for gateway, pid in enumerate(pids) if pid and len(arena.completions[gateway])]
