"""Runs the scheduler in a child process, so that long planning delays neither watches nor probes.

Both processes keep the last input and output, and only the entries that changed cross the pipe.
"""

from __future__ import annotations

import asyncio
import gc
import multiprocessing
import signal
import time
import traceback
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass, fields, replace
from multiprocessing.connection import Connection
from typing import Any, Generic, TypeVar

from ensemble_operator.controller.decision import ClusterState, Decisions
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.util.optional_dependencies import preload, reduce_garbage_collection
from ensemble_runtime.util.processes.lifetime import die_with_spawner

K = TypeVar("K", bound=Hashable)
V = TypeVar("V")
Message = TypeVar("Message", ClusterState, Decisions)

Decide = Callable[[ClusterState, float], Decisions]
"""Computes the decisions from the cluster state and a planning deadline on the monotonic clock."""
_GRACE_SECONDS = 30.0
_FULL_GC_INTERVAL = 100
"""Cycles between full garbage collections. One per cycle would cost a third of the scheduling time."""


@dataclass(frozen=True, slots=True)
class Delta(Generic[K, V]):
    """The changes between two versions of a mapping."""

    changed: dict[K, V]
    removed: tuple[K, ...]


def compute_delta(before: Mapping[K, V], now: Mapping[K, V]) -> Delta[K, V]:
    """Return the changes from `before` to `now`."""
    changed = {}
    for key, value in now.items():
        # Compare by identity first: most values are the same object, and `!=` would dominate the time.
        if key not in before or (before[key] is not value and before[key] != value):
            changed[key] = value
    return Delta(changed, tuple(key for key in before if key not in now))


def apply_delta(mapping: dict[K, V], delta: Delta[K, V]) -> None:
    """Update a mapping in place."""
    for key in delta.removed:
        mapping.pop(key, None)
    mapping.update(delta.changed)


def diff_fields(before: Message, now: Message) -> dict[str, object]:
    """Return the changed fields by name: a `Delta` for a mapping, and otherwise the new value."""
    changes: dict[str, object] = {}
    for field in fields(now):
        old, new = getattr(before, field.name), getattr(now, field.name)
        if isinstance(new, Mapping):
            delta = compute_delta(old, new)
            if delta.changed or delta.removed:
                changes[field.name] = delta
        elif old != new:
            changes[field.name] = new
    return changes


def patch_fields(before: Message, changes: Mapping[str, object]) -> Message:
    """Apply the result of `diff_fields` to a copy. Unchanged entries keep their identity, which the caches rely on."""
    values: dict[str, Any] = dict(changes)
    for name, change in changes.items():
        if isinstance(change, Delta):
            values[name] = dict(getattr(before, name))
            apply_delta(values[name], change)
    return replace(before, **values)


class DecisionError(EnsembleError):
    """The planning process failed, died or timed out."""


class PlanningProcess:
    """Handle of the child process that runs the scheduler."""

    def __init__(self, factory: Callable[[], Decide]) -> None:
        """Store the scheduler's factory, which must be picklable. The process starts on first use."""
        self._factory = factory
        self._process: multiprocessing.process.BaseProcess | None = None
        self._connection: Connection | None = None
        self._state, self._decisions = ClusterState(), Decisions()

    async def decide(self, state: ClusterState, seconds: float) -> Decisions:
        """Return the decisions for a cluster state.

        Args:
            state: The complete input. Its mappings must not be modified afterwards.
            seconds: The planning time limit. A process that far exceeds it is replaced.

        Raises:
            DecisionError: The process failed, died or timed out.
        """
        try:
            return await asyncio.to_thread(self._exchange, state, seconds)
        except (OSError, EOFError) as error:
            self.close()
            raise DecisionError(f"the planning process ended: {error or type(error).__name__}") from None

    def _exchange(self, state: ClusterState, seconds: float) -> Decisions:
        connection = self.start()
        connection.send((diff_fields(self._state, state), seconds))
        self._state = state
        if not connection.poll(seconds + _GRACE_SECONDS):
            self.close()
            raise DecisionError(
                f"planning did not end within {seconds + _GRACE_SECONDS:.0f} s; its process is replaced"
            )
        response = connection.recv()
        if isinstance(response, str):
            self.close()
            raise DecisionError(f"planning failed: {response}")
        self._decisions = patch_fields(self._decisions, response)
        return self._decisions

    def start(self) -> Connection:
        """Start the process if necessary. Started early, it imports the solver while the cache is filled."""
        if self._connection is None:
            parent_end, child_end = multiprocessing.Pipe()
            context = multiprocessing.get_context("spawn")  # a fork would inherit the event loop's sockets
            self._process = context.Process(target=_serve, args=(child_end, self._factory), daemon=True)
            self._process.start()
            child_end.close()
            self._connection = parent_end
        return self._connection

    def close(self) -> None:
        """Kill the process. The next call of `decide` starts a new one."""
        if self._process is not None and self._connection is not None:
            self._process.kill()
            self._process.join()
            self._connection.close()
        self._process = self._connection = None
        self._state, self._decisions = ClusterState(), Decisions()


def _serve(connection: Connection, factory: Callable[[], Decide]) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # on Ctrl-C, the operator stops this process itself
    die_with_spawner()
    reduce_garbage_collection()
    preload(["scipy.optimize"])  # while the operator waits for the Lease and the lists; the first plan needs it
    decide, cycles = factory(), 0
    state, sent = ClusterState(), Decisions()
    while True:
        try:
            changes, seconds = connection.recv()
        except EOFError:
            return
        state = patch_fields(state, changes)
        try:
            decisions = decide(state, time.monotonic() + seconds)
        except Exception as error:  # report any failure to the operator
            traceback.print_exc()
            connection.send(f"{type(error).__name__}: {error}")
            continue
        connection.send(diff_fields(sent, decisions))
        sent = decisions
        cycles += 1
        if cycles % _FULL_GC_INTERVAL == 0:
            gc.unfreeze()
            gc.collect()
        gc.freeze()
