"""Sends a worker's calls of modules to the processes of their GPUs, and waits for the results."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress

import torch

from ensemble_runtime.config.call_outcomes import CallOutcome
from ensemble_runtime.models.modules.noise import widen
from ensemble_runtime.models.modules.trees import Tree
from ensemble_runtime.programs.calls.module_calls import Results
from ensemble_runtime.programs.functions.predict.modules import LoadedModule
from ensemble_runtime.server.cells.modules.channel import Channel, Reply, Request
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.codes import READY

_MAX_ATTEMPTS = 4
"""A process that dies names no culprit, so a call that it has taken with it must not be sent forever."""


class ModuleClient:
    """A `ModuleBackend`. It survives a fork, and the restart of a GPU's process."""

    device = "cpu"
    outcome = CallOutcome.CELL

    def __init__(self, arena: Arena) -> None:
        self._arena = arena
        self._cells: dict[str, list[int]] = defaultdict(list)
        for cell in arena.config.list_module_cells():
            self._cells[arena.config.cells[cell].member].append(cell)
        self._idle: dict[tuple[int, int], list[Channel]] = defaultdict(list)
        """By the pid of this process, and the number of a GPU's. Each thread that waits has a channel of its own."""

    def warm_up(self) -> None:
        """Do nothing, because the process of each GPU warms up its own modules."""

    def can_compute(self, loaded: LoadedModule) -> bool:
        """See `ModuleBackend.can_compute`."""
        return loaded.state.is_unchanged()

    def compute(self, members: Sequence[str], arguments: Tree, call_own_method: Callable[[], object]) -> Results:
        """See `ModuleBackend.compute`."""
        member = members[0]
        is_suspect = False
        for _ in range(_MAX_ATTEMPTS):
            results, has_lost_gpu = self._exchange([member] if is_suspect else members, arguments, is_suspect)
            if member in results:
                return results
            if has_lost_gpu and is_suspect:
                break
            if has_lost_gpu:
                # An assertion on a GPU names no call. On a CPU, the same fault is an exception, which spares the GPU
                # a second restart. A result from here is not used.
                is_suspect = True
                call_own_method()
        return {member: RuntimeError(f"member '{member}': the process of its GPU has failed on this call")}

    def _exchange(self, members: Sequence[str], arguments: Tree, runs_alone: bool) -> tuple[Results, bool]:
        """Return the results that have arrived, and whether the call was in flight on a GPU that was lost."""
        sent = []
        results: Results = {}
        has_lost_gpu = False
        with torch._C.DisableTorchFunction():  # the program's placement does not concern these copies
            for process, own_members in self._choose_processes(members).items():
                channel = self._take_channel(process)
                with suppress(OSError):  # `receive` fails too
                    channel.send(Request(tuple(own_members), arguments, runs_alone))
                sent.append((process, channel))
            for process, channel in sent:
                try:
                    reply: Reply = channel.receive()
                except OSError:
                    self._close_channels(process, channel)
                    continue
                if reply is None:
                    has_lost_gpu = True
                    self._close_channels(process, channel)
                    continue
                results |= {member: _copy_result(result) for member, result in reply.items()}
                self._idle[os.getpid(), process].append(channel)
        return results, has_lost_gpu

    def _choose_processes(self, members: Sequence[str]) -> dict[int, list[str]]:
        """Return the members to call in each process. Each goes to the least busy of those that are ready."""
        arena = self._arena
        chosen: dict[int, list[str]] = {}

        def rank(cell: int) -> tuple[bool, int]:
            process = arena.geometry.hosts[cell]
            return arena.state[cell] != READY, arena.module_links[process].backlog[0] + len(chosen.get(process, ()))

        for member in members:
            cell = min(self._cells[member], key=rank)
            chosen.setdefault(arena.geometry.hosts[cell], []).append(member)
        return chosen

    def _take_channel(self, process: int) -> Channel:
        try:
            return self._idle[os.getpid(), process].pop()
        except IndexError:
            return Channel(self._arena.module_links[process].connect())

    def _close_channels(self, process: int, failed: Channel) -> None:
        """The idle channels to a process have ended with it too."""
        for channel in (failed, *self._idle.pop((os.getpid(), process), ())):
            channel.connection.close()


def _copy_result(result: Tree | Exception) -> Tree | Exception:
    """A worker computes in FP32 where the program has 16 bits on its GPU."""
    if isinstance(result, Exception):
        return result
    return result.with_tensors(widen(tensor).clone() for tensor in result.tensors)
