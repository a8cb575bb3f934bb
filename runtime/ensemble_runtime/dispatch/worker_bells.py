"""Which processes are woken for new requests."""

from __future__ import annotations

from collections.abc import Sequence

from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.doorbells import Doorbells, ring


class WorkerNotifier:
    """The doorbells of the prediction processes, by member."""

    def __init__(self, arena: Arena, doorbells: Doorbells) -> None:
        self._queues = arena.queues
        self._idle = arena.idle
        self._workers = doorbells.workers
        self._processes = arena.geometry.processes_of
        self._leaders = sorted(set(arena.geometry.leaders))
        self._scattered = any(len(processes) > 1 for processes in self._processes)
        self._next = [0] * len(self._processes)

    def ring(self, requests: int, asked: Sequence[int] | None = None) -> None:
        """Wake as many processes of each member as there is work for, idle ones first, but at least one.

        Args:
            requests: That were sent.
            asked: The members whose queues they went to; None: all.
        """
        workers = self._workers
        if not self._scattered and asked is None:
            for doorbell in workers:
                ring(doorbell)
            return
        idle = self._idle
        rung: set[int] = set()
        for member in self._leaders if asked is None else asked:
            processes = self._processes[member]
            waiting = sum(map(len, self._queues[member])) if requests < len(processes) else len(processes)
            wanted = [p for p in processes if idle[p]][: max(waiting, 1)]
            if not wanted:
                self._next[member] = turn = (self._next[member] + 1) % len(processes)
                wanted = [processes[turn]]
            rung.update(wanted)
        for process in rung:
            ring(workers[process])
