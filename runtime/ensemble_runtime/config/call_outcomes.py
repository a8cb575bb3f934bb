"""Where a call of a model within `predict` has run, and why. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum

Calls = Mapping[str, int]
"""The calls of one member, by the `label` of their outcome."""

CONVERSION = "conversion"
"""The engine that is reported as demoted, if the calls of a member have returned to the model's own method."""


class CallOutcome(IntEnum):
    """The index of a counter. All but the first two are reasons for the model's own method."""

    ENGINE = 0
    CELL = 1
    SAMPLE = 2
    """The call has also run on the member, to compare the outputs and the times."""
    LOADING = 3
    NO_ENGINE = 4
    SLOWER = 5
    SWITCHED_OFF = 6
    MODEL_CHANGED = 7
    ARGUMENTS = 8
    """They have another type, shape or keyword than the member takes."""
    DOMAIN = 9
    """They have values on which the member is not known to equal the own method."""
    FAILED = 10

    @property
    def label(self) -> str:
        """The name in metrics and statistics."""
        return self.name.lower()


ACCELERATED = frozenset((CallOutcome.ENGINE.label, CallOutcome.CELL.label))
NOT_OFFERED = (CallOutcome.LOADING, CallOutcome.NO_ENGINE, CallOutcome.SLOWER, CallOutcome.SWITCHED_OFF)
"""The own method was chosen before the model and the arguments were looked at."""
UNFIT = frozenset((CallOutcome.MODEL_CHANGED, CallOutcome.ARGUMENTS, CallOutcome.DOMAIN, CallOutcome.FAILED))


def measure_accelerated_share(calls: Calls) -> float:
    """Return the fraction of a member's calls that an engine or a cell has served."""
    accelerated = sum(count for label, count in calls.items() if label in ACCELERATED)
    return accelerated / max(1, sum(calls.values()))


def find_main_reason(calls: Calls) -> str | None:
    """Return the commonest reason for the own method, or None if no call has run there."""
    reasons = [label for label in calls if label not in ACCELERATED]
    return max(reasons, key=calls.__getitem__, default=None)
