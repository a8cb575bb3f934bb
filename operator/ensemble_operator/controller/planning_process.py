"""Plans in a process of its own, so that long planning delays neither watches nor probes."""

from __future__ import annotations

import asyncio
import gc
import logging
import multiprocessing
import signal
import time
import traceback
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any, Generic, TypeVar

from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.util.process import die_with_spawner

# Keeps a mapping in sync between two processes: only changes are sent.


K = TypeVar("K", bound=Hashable)
V = TypeVar("V")


@dataclass(frozen=True, slots=True)
class Delta(Generic[K, V]):
    """From one state of a mapping to the next."""

    changed: dict[K, V]
    gone: tuple[K, ...]


def compute_delta(before: Mapping[K, V], now: Mapping[K, V]) -> Delta[K, V]:
    """What takes one mapping to the other."""
    changed = {key: value for key, value in now.items() if key not in before or not _is_unchanged(before[key], value)}
    return Delta(changed, tuple(key for key in before if key not in now))


def _is_unchanged(a: object, b: object) -> bool:
    """Identity first: most values are the very same object, and comparing those would take most of the time."""
    return a is b or a == b


def apply_delta(mapping: dict[K, V], delta: Delta[K, V]) -> None:
    """Bring a mapping to the next state."""
    for key in delta.gone:
        mapping.pop(key, None)
    mapping.update(delta.changed)


Decide = Callable[[Mapping[Any, Any], float], Mapping[Any, Any]]
"""From the state and the moment (of the monotonic clock) by which planning has to end to the decisions."""

_GRACE_SECONDS = 30.0
_FULL_GC_INTERVAL = 100
"""So many pass between searches for garbage in all that is known: to search it in each costs a third of deciding."""

logger = logging.getLogger(__name__)


class DecisionError(EnsembleError):
    """No decision could be made; the message says why."""


class PlanningProcess:
    """The planning process: gets changes of the state, and returns changes of the decisions."""

    def __init__(self, make: Callable[[], Decide]) -> None:
        """Nothing is started yet.

        Args:
            make: Makes the function that decides, in the process; it has to be importable there.
        """
        self._make = make
        self._process: multiprocessing.process.BaseProcess | None = None
        self._connection: Connection | None = None
        self._known: dict[Hashable, Any] = {}
        self._decisions: dict[Hashable, Any] = {}

    async def decide(self, state: Mapping[Any, Any], seconds: float) -> Mapping[Any, Any]:
        """The decisions for a state.

        Args:
            state: All there is to know.
            seconds: Time to plan in. A process that overruns it by far is replaced.

        Raises:
            DecisionError: It failed, died, or did not end in time.
        """
        try:
            return await asyncio.to_thread(self._ask, dict(state), seconds)
        except (OSError, EOFError) as error:
            self.close()
            raise DecisionError(f"the planning process ended: {error or type(error).__name__}") from None

    def _ask(self, state: dict[Any, Any], seconds: float) -> Mapping[Any, Any]:
        connection = self._started()
        connection.send((compute_delta(self._known, state), seconds))
        self._known = state
        if not connection.poll(seconds + _GRACE_SECONDS):
            self.close()
            raise DecisionError(
                f"planning did not end within {seconds + _GRACE_SECONDS:.0f} s; its process is replaced"
            )
        answer = connection.recv()
        if isinstance(answer, str):
            self.close()
            raise DecisionError(f"planning failed: {answer}")
        apply_delta(self._decisions, answer)
        return dict(self._decisions)

    def _started(self) -> Connection:
        if self._connection is None:
            here, there = multiprocessing.Pipe()
            context = multiprocessing.get_context("spawn")  # a fork would inherit the event loop's sockets
            self._process = context.Process(target=_serve, args=(there, self._make), daemon=True)
            self._process.start()
            there.close()
            self._connection = here
        return self._connection

    def close(self) -> None:
        """End the process; the next question starts another."""
        if self._process is not None and self._connection is not None:
            self._process.kill()
            self._process.join()
            self._connection.close()
        self._process = self._connection = None
        self._known, self._decisions = {}, {}


def _serve(connection: Connection, make: Callable[[], Decide]) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # of a terminal: the operator ends this process when it is done
    die_with_spawner()
    decide, rounds = make(), 0
    state: dict[Any, Any] = {}
    told: dict[Any, Any] = {}
    while True:
        try:
            delta, seconds = connection.recv()
        except EOFError:
            return
        apply_delta(state, delta)
        try:
            decisions = dict(decide(state, time.monotonic() + seconds))
        except Exception as error:  # whatever it was, the operator has to hear of it
            traceback.print_exc()
            connection.send(f"{type(error).__name__}: {error}")
            continue
        answer: Delta[Any, Any] = compute_delta(told, decisions)
        connection.send(answer)
        told = decisions
        rounds += 1
        if rounds % _FULL_GC_INTERVAL == 0:
            gc.unfreeze()
            gc.collect()
        gc.freeze()
