"""Derives from the time of a worker's latest tasks how much work it should hold. Pure.

A message costs more than many functions do, so a worker holds several short tasks. It holds few long ones, because a
task that waits in one worker cannot start in another.
"""

from __future__ import annotations

_MAX_TASKS = 64
_QUEUE_SECONDS = 0.04
"""The work that a worker holds if each task runs alone. The gateway collects the results of half of it at once."""
_LONG_TASK_SECONDS = 0.02
"""Beside such a task, the wait for the next one is negligible."""
_SHARED_SECONDS = 0.05
"""The time of the code of tasks that share a call of the members. The first one waits that long for the others."""
_VECTORIZED_SECONDS = 0.5
"""The same for a vectorized function. Most of its time is fixed, so a smaller batch would hardly be faster."""
_SLICE_SECONDS = 0.01
"""The time of the records in one task. A request with more is divided among the workers."""
_MAX_SLICE_RECORDS = 1024
_VECTORIZED_RECORDS = 8192
_SHORTEST_SECONDS = 1e-6


class Pace:
    """Until something has been measured, a worker holds one task of one record."""

    def __init__(self, *, shares_calls: bool, is_vectorized: bool, can_queue: bool) -> None:
        """Without `can_queue`, a worker waits for cells, whose batches other workers must fill meanwhile."""
        self.held_tasks = 1
        self.task_records = _VECTORIZED_RECORDS if is_vectorized else 1
        self._shares_calls = shares_calls
        self._is_vectorized = is_vectorized
        self._can_queue = can_queue
        self._task_seconds: float | None = None
        self._record_seconds: float | None = None

    @property
    def task_seconds(self) -> float:
        """The recent time of a task, or 0 if none has run."""
        return self._task_seconds or 0.0

    def record(self, seconds: float, tasks: int, records: int) -> None:
        """Update the limits after some tasks have run."""
        self._task_seconds = _smooth(self._task_seconds, seconds / tasks)
        self._record_seconds = _smooth(self._record_seconds, seconds / records)
        self.held_tasks = self._count_tasks(self._task_seconds)
        if self._is_vectorized:
            return
        if self._shares_calls:
            self.task_records = _count_fitting(_SHARED_SECONDS, self._record_seconds, _MAX_TASKS)
        elif self._can_queue:
            self.task_records = _count_fitting(_SLICE_SECONDS, self._record_seconds, _MAX_SLICE_RECORDS)

    def _count_tasks(self, task_seconds: float) -> int:
        if self._shares_calls:
            seconds = _VECTORIZED_SECONDS if self._is_vectorized else _SHARED_SECONDS
            return _count_fitting(seconds, task_seconds, _MAX_TASKS)
        if not self._can_queue or task_seconds > _LONG_TASK_SECONDS:
            return 1
        return 1 + _count_fitting(_QUEUE_SECONDS, task_seconds, _MAX_TASKS - 1)


def _smooth(earlier: float | None, seconds: float) -> float:
    seconds = max(seconds, _SHORTEST_SECONDS)
    return seconds if earlier is None else (earlier + seconds) / 2


def _count_fitting(budget_seconds: float, seconds: float, limit: int) -> int:
    return max(1, min(limit, int(budget_seconds / seconds)))
