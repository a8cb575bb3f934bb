"""Cascades with a quorum: where members that were asked are missing, all others are asked at once."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.combine.rules.base import Array
from ensemble_runtime.dispatch.port import Outcome, OverloadedError, Pipeline, RequestOptions, Verdict
from ensemble_runtime.dispatch.stages import CascadeStages

_BYPASS_SECONDS = 1.0
"""For so long requests go to all members at once after one was missing: it would cost them its time in every stage."""


@dataclass(frozen=True, slots=True)
class PartialSum:
    """What members have said of the rows of a request that are undecided."""

    total: Array
    """The sum over those present."""
    present: tuple[str, ...]
    missing: Mapping[str, str]
    """Why others did not answer."""


class CascadeBypass:
    """Whether members have been missing of late."""

    def __init__(self) -> None:
        self._until = 0.0

    def note(self, now: float) -> None:
        """One was missing."""
        self._until = now + _BYPASS_SECONDS

    def lasts(self, now: Callable[[], float]) -> bool:
        """Whether all members are to be asked at once."""
        return self._until > 0 and now() < self._until


class QuorumFallback:
    """Asks further members for the rows of a request.

    They get a lease of their own: who is late may still report on the first one, and would be taken for one of them.
    """

    def __init__(self, pipeline: Pipeline[Any], stages: CascadeStages) -> None:
        self._pipeline = pipeline
        self._stages = stages
        self._leases: dict[int, Any] = {}
        """By the id of the request's own lease."""

    def ask(
        self,
        lease: Any,
        rows: NDArray[np.intp],
        known: PartialSum,
        options: RequestOptions,
        done: Callable[[PartialSum, Outcome], None],
    ) -> None:
        """Ask the members that `options` names; `done` gets what is known then, and how it ended."""
        pipeline, names = self._pipeline, options.only or ()
        try:
            own = pipeline.lease(len(rows), lease.shapes)
        except OverloadedError:
            unasked = dict.fromkeys(names, "was not asked: there was no room")
            done(replace(known, missing={**known.missing, **unasked}), Outcome(Verdict.TIMED_OUT, unasked))
            return
        for index in range(len(pipeline.config.inputs)):
            bytes_by_row(own.input(index), len(rows))[:] = bytes_by_row(lease.input(index), lease.rows)[rows]

        def answered(outcome: Outcome) -> None:
            del self._leases[id(lease)]
            more = self._with_answers(known, own, names, outcome)
            pipeline.release(own)
            done(more, outcome)

        self._leases[id(lease)] = own
        pipeline.submit(own, options, answered)

    def cancel(self, lease: Any) -> None:
        """Nobody waits for a request any more."""
        if (own := self._leases.pop(id(lease), None)) is not None:
            self._pipeline.cancel(own)

    def _with_answers(self, known: PartialSum, own: Any, names: Sequence[str], outcome: Outcome) -> PartialSum:
        missing = {**known.missing, **outcome.missing}
        if not outcome.answered:
            return replace(known, missing=missing)
        present = [name for name in names if name not in missing]
        total = known.total + self._stages.sum_of(own, present, slice(None))
        return PartialSum(total, (*known.present, *present), missing)


def bytes_by_row(tensor: memoryview, rows: int) -> NDArray[np.uint8]:
    """The bytes of a tensor, row by row."""
    return np.frombuffer(tensor, np.uint8).reshape(rows, len(tensor) // rows)
