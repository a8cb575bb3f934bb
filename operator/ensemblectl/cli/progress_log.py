"""Shows the progress of long steps as log lines, where there is no terminal for a progress bar."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass
from typing import Any, Self

from ensemblectl.util.messages import announce

INTERVAL_SECONDS = 15.0
"""A shorter step logs nothing."""


@dataclass
class _Task:
    description: str
    total: float | None
    completed: float = 0.0
    detail: str = ""
    visible: bool = True

    def describe(self) -> str:
        parts = [self.detail] if self.detail else []
        if self.total:
            parts.append(f"{self.completed / self.total:.0%}")
        return f"{self.description}: {', '.join(parts)}" if parts else self.description


class ProgressLog:
    """A `ProgressDisplay` with its own thread, so that a step which blocks without any update is still reported."""

    def __init__(self, interval: float = INTERVAL_SECONDS) -> None:
        self._interval = interval
        self._tasks: list[_Task] = []
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._log_tasks, name="progress", daemon=True)

    def __enter__(self) -> Self:
        """Start logging."""
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        """Stop logging."""
        self._is_closed.set()
        self._thread.join()

    def add_task(self, description: str, *, total: float | None = None, **fields: Any) -> _Task:
        """See `ProgressDisplay.add_task`."""
        task = _Task(description, total, **fields)
        self._tasks.append(task)
        return task

    def update(self, task: _Task, /, **fields: Any) -> None:
        """See `ProgressDisplay.update`."""
        task.completed += fields.pop("advance", 0)
        for name, value in fields.items():
            if value is not None:  # as in rich, None leaves a field unchanged
                setattr(task, name, value)

    def _log_tasks(self) -> None:
        started = time.monotonic()
        while not self._is_closed.wait(self._interval):
            for task in self._tasks:
                if task.visible:
                    announce(f"{task.describe()} (after {time.monotonic() - started:.0f} s)")
