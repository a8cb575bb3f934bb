"""Decides on requests: answered, and by which members, failed, or still waiting.

The combiner completes whole batches at once where it can. Others are decided one by one: requests with a failure or an
expired deadline, outputs of variable shape, and the requests that a new combiner finds after a crash.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.combine.output_accumulators import OutputAccumulators
from ensemble_runtime.members.checks import summarize_error
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import (
    ACTIVE,
    ARRIVED,
    BAD_SHAPE,
    DISAGREE,
    DONE,
    DONE_FAILED,
    DONE_PARTIAL,
    EXPIRE,
    GENERATION,
    NO_VERDICT,
    RESPONDED,
    SETTLED,
    SLOT,
    VERDICT,
)
from ensemble_runtime.shm.entries import ENTRY, WORDS

logger = logging.getLogger(__name__)


class CompletionTracker:
    """Completes requests, and keeps track of those that cannot be completed in a batch."""

    def __init__(self, arena: Arena, accumulators: OutputAccumulators, combined: list[int]) -> None:
        """`combined`: the members that enter the answer."""
        self._arena = arena
        self._config = arena.config
        self._accumulators = accumulators
        self._combined = combined
        self._flags, self._generation = arena.requests.flags.data, arena.requests.generation.data
        self.accumulated = np.zeros(arena.geometry.rows, np.uint16)
        """How many members each row has accumulated; not kept for requests of one row."""
        self.closed = np.zeros(arena.geometry.slots, np.bool_)
        """Requests that have ended while cells still process some of their rows."""
        self.closed_count = 0
        self.irregular: set[int] = set()
        """Requests with a failure or an expired deadline: they are decided on one by one."""
        self._expired: set[int] = set()
        self.completions: list[bytes] = []
        """Records for the gateways."""

    def done(self, slots: Sequence[int]) -> None:
        """These requests have their answer from all members, none of which is a shadow."""
        for slot in slots:
            if self._flags[slot] & DISAGREE:
                self._accumulators.write_disagreement(slot, self._combined)
            self.completions.append(ENTRY.pack(slot, self._generation[slot], DONE, True))

    def done_in_bulk(self, slots: NDArray[np.uint32]) -> None:
        """The same by numpy, which is quicker for many; shadows may still be at work on them."""
        arena = self._arena
        if np.bitwise_or.reduce(flags := arena.requests.flags.take(slots)) & DISAGREE:
            for slot in slots[(flags & DISAGREE) != 0].tolist():
                self._accumulators.write_disagreement(slot, self._combined)
        records = np.empty((len(slots), WORDS), np.uint32)
        records[:, SLOT] = slots
        records[:, GENERATION] = arena.requests.generation.take(slots)
        records[:, VERDICT] = DONE
        records[:, SETTLED] = 1
        if len(self._combined) < len(self._config.members):
            records[:, SETTLED] = settled = arena.requests.shadow_remaining.take(slots) == 0
            self.closed[slots] = ~settled
            self.closed_count += int(np.count_nonzero(~settled))
        self.completions.append(records.tobytes())

    def resume(self, slot: int) -> None:
        """Continue a request of the last combiner, while the gateway goes on writing the request table."""
        arena = self._arena
        generation = int(arena.requests.generation[slot])
        active = arena.requests.flags[slot] & ACTIVE
        status = arena.status[:, arena.requests.rows(slot)]
        remaining = np.count_nonzero(status[self._combined] == 0)
        shadow_remaining = np.count_nonzero(status == 0) - remaining
        answered = arena.requests.phase[slot] == RESPONDED
        if not active or arena.requests.generation[slot] != generation:
            return  # it has ended meanwhile, and what was read may be of two requests
        if answered and not remaining and not shadow_remaining:
            # The gateway may not have read the completion yet; or it has, and may reuse the slot at any moment.
            self.completions.append(ENTRY.pack(slot, generation, NO_VERDICT, True))
            return
        # From here on only this process can end it.
        arena.requests.remaining[slot], arena.requests.shadow_remaining[slot] = remaining, shadow_remaining
        if answered:
            self.closed[slot] = True
            self.closed_count += 1
        else:
            self.irregular.add(slot)
            self.decide(slot)

    def decide(self, slot: int) -> None:
        """Decide on one request: answered, failed, or still waiting for members."""
        arena = self._arena
        status = arena.status[:, arena.requests.rows(slot)]
        arrived = [m for m in self._combined if (status[m] == ARRIVED).all()]
        failed = [m for m in self._combined if (status[m] > ARRIVED).any()]
        alike = arrived if self._accumulators.fixed or self._config.shard else self._of_common_shape(slot, arrived)
        needed = int(arena.requests.min_members[slot])
        pending = len(self._combined) - len(arrived) - len(failed)
        if not pending or (slot in self._expired and len(alike) >= needed):
            status[[m for m in arrived if m not in alike]] = BAD_SHAPE
            if len(alike) >= needed:
                self._answer(slot, alike)
            else:
                self._close(slot, DONE_FAILED)
        elif len(arrived) + pending < needed:
            self._close(slot, DONE_FAILED)

    def release_settled(self, slot: int) -> None:
        """Let the gateway reuse the rows of a closed request once the last of them is accounted for."""
        if self._settled(slot):
            self.closed[slot] = False
            self.closed_count -= 1
            self._complete(slot, NO_VERDICT, True)

    def handle_control(self, slot: int, generation: int, operation: int) -> None:
        """Cancel or expire a request as the gateway demands."""
        arena = self._arena
        # A request that ended meanwhile has nothing outstanding, is closed, or has another generation. That is
        # read last: the gateway forgets it before it says that the next request in the slot has rows outstanding.
        if not self._awaits_reports(slot) or self.closed[slot] or arena.requests.generation[slot] != generation:
            return
        if operation == EXPIRE:
            self.irregular.add(slot)
            self._expired.add(slot)
            self.decide(slot)
        else:
            self._close(slot, NO_VERDICT)

    def _awaits_reports(self, slot: int) -> bool:
        """By its rows: `resume` leaves the counters of a request that is over as the last combiner had them."""
        arena = self._arena
        # The flag last: rows that are given back may be another request's at once.
        return not arena.status[:, arena.requests.rows(slot)].all() and bool(self._flags[slot] & ACTIVE)

    def _of_common_shape(self, slot: int, arrived: list[int]) -> list[int]:
        """Of members whose rows may have any shape, those with the most common one."""
        shapes = [self._arena.requests.output_shapes[slot, m].tobytes() for m in arrived]
        return [m for m, shape in zip(arrived, shapes, strict=True) if shape == max(shapes, key=shapes.count)]

    def _answer(self, slot: int, arrived: list[int]) -> None:
        """Answer a request, accumulated again from the rows of these members; a cascade goes on without any as well."""
        arena = self._arena
        try:
            if arrived:
                self._accumulators.accumulate_again(slot, arrived)
        except Exception as error:
            arena.combiner_error.set(summarize_error(error))
            logger.error("combination failed", extra={"error": summarize_error(error)})
            self._close(slot, DONE_FAILED)
            return
        if arena.requests.flags[slot] & DISAGREE:
            self._accumulators.write_disagreement(slot, arrived)
        arena.requests.used[slot] = 0
        arena.requests.used[slot, arrived] = 1
        self._close(slot, DONE if len(arrived) == len(self._combined) else DONE_PARTIAL)

    def _close(self, slot: int, verdict: int) -> None:
        """End a request, and forget what it has accumulated."""
        self.accumulated[self._arena.requests.rows(slot)] = 0
        self.irregular.discard(slot)
        self._expired.discard(slot)
        settled = self._settled(slot)
        if not settled:
            self.closed[slot] = True
            self.closed_count += 1
        self._complete(slot, verdict, settled)

    def _settled(self, slot: int) -> bool:
        return not self._arena.requests.remaining[slot] and not self._arena.requests.shadow_remaining[slot]

    def _complete(self, slot: int, verdict: int, settled: bool) -> None:
        self.completions.append(ENTRY.pack(slot, self._arena.requests.generation[slot], verdict, settled))
