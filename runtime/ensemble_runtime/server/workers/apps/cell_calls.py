"""Sends the calls of a web app's models to the cells, from any number of threads at once.

A call belongs to its thread, and to none of the worker's requests; see `dispatch.transforms.app_scheduler`. The
thread's ID takes the place of a task's number in its messages. Calls that wait together share the batches of a cell.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Iterator
from queue import SimpleQueue

from ensemble_runtime.programs.transforms.base import Tensors
from ensemble_runtime.programs.transforms.worker_interface import MemberCall
from ensemble_runtime.server.shm.transform_channel import CallFailed, Command, Fill, Merge
from ensemble_runtime.server.workers.cell_members import CellMembers, TaskDropped

CallCommand = Fill | Merge | CallFailed


class CallCommands(Iterator[Command]):
    """Yields to each thread the commands of its own call, which another thread has received."""

    def __init__(self) -> None:
        self._queues: dict[int, SimpleQueue[Command | None]] = defaultdict(SimpleQueue)
        """By the ID of each thread that has called. A new thread gets the ID of one that has ended."""
        self._is_closed = False

    def __next__(self) -> Command:
        queue = self._queues[threading.get_ident()]
        command = None if self._is_closed else queue.get()
        if command is None:
            raise StopIteration
        return command

    def deliver(self, command: CallCommand) -> None:
        """Pass a command to the thread that waits for it."""
        self._queues[command.task].put(command)

    def close(self) -> None:
        """End all present and future calls, because the gateway has gone."""
        self._is_closed = True
        for queue in list(self._queues.values()):
            queue.put(None)


class AppCellMembers(CellMembers):
    """If the cells return nothing, the model's own method computes a call. No exception of ours reaches the app."""

    def _exchange(self, call: MemberCall) -> Tensors:
        try:
            return super()._exchange(call)
        except (TaskDropped, ConnectionError):  # a background task outlasts the gateway at a stop
            return {}

    def _find_owner(self, position: int) -> tuple[int, int]:
        return threading.get_ident(), 0

    def _handle_failure(self, failure: CallFailed) -> Tensors:
        return {}
