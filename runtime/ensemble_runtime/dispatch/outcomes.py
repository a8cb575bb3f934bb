"""Explains incomplete answers and failed requests: which members are missing, and why."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.dispatch.leases import RowLease
from ensemble_runtime.dispatch.port import Outcome, Verdict
from ensemble_runtime.shm.arena import SERVICES, Arena
from ensemble_runtime.shm.codes import (
    ARRIVED,
    BAD_SHAPE,
    DIED,
    DONE_PARTIAL,
    FAILED,
    RAISED,
    REASONS,
    TIMED_OUT,
    UNREACHABLE,
)

_COMBINER = SERVICES.index("combiner")
_CODES_WITH_MESSAGE = (RAISED, BAD_SHAPE, DIED, UNREACHABLE)
"""Codes for which the cell has an error message."""


class OutcomeReader:
    """Reads outcomes from the arena."""

    def __init__(self, arena: Arena) -> None:
        self._arena = arena
        self._config = config = arena.config
        self._names = [member.name for member in config.members]
        self._combined = [i for i, member in enumerate(config.members) if not member.shadow]

    def of(self, lease: RowLease, verdict: int) -> Outcome:
        """The outcome of a request with the verdict of the combiner, or of the gateway's timeout."""
        status = self._arena.status[:, lease.base : lease.base + lease.rows]
        combined = self._combined if lease.asked is None else lease.asked
        if verdict == DONE_PARTIAL:
            used = self._arena.requests.used[lease.slot]
            missing = [m for m in combined if not used[m]]
            return Outcome(Verdict.PARTIAL, {self._names[m]: self._reason(m, status[m]) for m in missing})
        late = verdict == TIMED_OUT
        if late and not self._arena.service_pids[_COMBINER]:
            return Outcome(Verdict.INTERRUPTED, {})
        missing = [m for m in combined if ((status[m] != ARRIVED) if late else (status[m] > ARRIVED)).any()]
        reasons = {self._names[m]: self._reason(m, status[m]) for m in missing}
        if not reasons:  # every member has answered, and their combination failed
            reason = f"{REASONS[RAISED]} ({self._arena.combiner_error.get()})"
            reasons = {"combination": REASONS[0] if late else reason}
        return Outcome(Verdict.TIMED_OUT if late else Verdict.MEMBER_FAILED, reasons)

    def _reason(self, member: int, status: NDArray[np.uint8]) -> str:
        code = int(status.max()) if (status > ARRIVED).any() else 0
        reason = REASONS[code]
        cells = self._arena.geometry.cells_of[member]
        if code == DIED:  # only a cell that has ended by itself has a message
            cells = tuple(cell for cell in cells if self._arena.state[cell] == FAILED)
        texts = [self._arena.errors[cell].get() for cell in cells]
        detail = next((text for text in texts if text), "") if code in _CODES_WITH_MESSAGE else ""
        return f"{reason} ({detail})" if detail else reason
