"""The limit on a search, and its progress."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field


@dataclass
class Budget:
    """A search budget: a number of matrix evaluations, and a `stop` callback."""

    evaluations: int
    stop: Callable[[], bool] = lambda: False
    spent: int = field(default=0, init=False)

    def can_continue(self) -> bool:
        """Return whether evaluations remain and the search has not been stopped."""
        return self.spent < self.evaluations and not self.stop()

    def spend(self) -> None:
        """Count one evaluation."""
        self.spent += 1


@dataclass(frozen=True, slots=True)
class Progress:
    """Search progress: matrices evaluated, the evaluation budget, and the best rate and its bound in rows/s."""

    evaluated: int
    of: int
    rate: float
    bound: float
