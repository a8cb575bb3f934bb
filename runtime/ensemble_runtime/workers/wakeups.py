"""Whether waking the combiner can be skipped, since another member still has to report on the same requests.

On cores that compute, a process that wakes in the middle of a batch costs twice: its own caches are cold, and those of
the batch are afterwards. The combiner adds up all that waits for it when a request may be complete.
"""

from __future__ import annotations

from ensemble_runtime.combine.combiner import DEFERRED
from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import COUNT, HAS_DEADLINE, NORMAL, QUEUE, ROW_COUNT, SLOT, START
from ensemble_runtime.shm.doorbells import Doorbells, ring
from ensemble_runtime.shm.request_table import GENERATION_HALF_RANGE, generation_delta
from ensemble_runtime.shm.rings import WORDS, Ring

_LARGE = 2**17
"""Bytes of answers that are worth adding up while others still compute."""

_Journal = tuple[memoryview, memoryview]
"""A journal of a cell and the words of the entries in it."""


class CombinerWakeups:
    """What members other than a cell's own have not reported yet, seen without a lock."""

    def __init__(self, arena: Arena, doorbells: Doorbells, cell: int, batch: int = 0) -> None:
        """For one of the batches that the cell may have in flight."""
        config = arena.config
        own = arena.geometry.member_of[cell]
        leaders = arena.geometry.leaders
        # Shards ask some of their members only, and cascades those of a stage: the turn of others says nothing.
        alike = set() if config.shard is not None else stage_mates(config, own)
        self._row_bytes = sum(arena.geometry.output_strides)
        self._sequence = doorbells.sequence
        self._combining = arena.combining
        self._generation, self._flags = arena.requests.generation.data, arena.requests.flags.data
        self._journal = arena.journals[cell][batch]
        journals = [[(journal.words, journal.entries.cast("I")) for journal in log] for log in arena.journals]
        self._others = [
            (arena.queues[m], [journal for c in arena.geometry.cells_of[m] for journal in journals[c]])
            for m, member in enumerate(config.members)
            if m != own and leaders[m] == m and not member.shadow and member.name in alike
        ]

    def can_skip(self, words: list[int]) -> bool:
        """Whether another member has still to report on each request of a batch that was reported a moment ago.

        Args:
            words: Those of the batch's entries, `WORDS` each.
        """
        queue, slots, flags = self._journal.words[QUEUE], words[SLOT::WORDS], self._flags
        large = self._row_bytes * sum(words[ROW_COUNT::WORDS]) > _LARGE
        # Only the queue without priorities is in the order in which requests were sent.
        if queue != NORMAL or large or any(flags[slot] & HAS_DEADLINE for slot in slots):
            return False
        self._combining[DEFERRED] = 1
        # Of two cells that report at once the later one to write here sees that the other has.
        ring(self._sequence)
        generation = self._generation
        first = generation[slots[0]]
        last = generation_delta(first, generation[slots[-1]])
        spans: list[tuple[int, int]] = []
        for rings, journals in self._others:
            found = self._spans(rings[queue], queue, journals, first)
            if any(begin <= 0 and last <= end for begin, end in found):
                return True
            spans += found
        sent = [generation_delta(first, generation[slot]) for slot in slots]
        return all(any(begin <= request <= end for begin, end in spans) for request in sent)

    def _spans(self, waiting: Ring, queue: int, journals: list[_Journal], first: int) -> list[tuple[int, int]]:
        """First and last request of those that wait for a member in a queue, and of those in flight in each cell.

        They are generations, counted from `first`.
        """
        generation, spans = self._generation, []
        if len(waiting):
            spans.append((generation_delta(first, generation[waiting.first_slot()]), GENERATION_HALF_RANGE))
        for words, entries in journals:
            start, count = words[START], words[COUNT]
            if count and words[QUEUE] == queue:
                begin, end = generation[entries[0]], generation[entries[WORDS * (count - 1)]]
                if words[COUNT] == count and words[START] == start:  # it has not reported one and taken another
                    spans.append((generation_delta(first, begin), generation_delta(first, end)))
        return spans


def stage_mates(config: RuntimeConfig, member: int) -> set[str]:
    """The members that see every request that a member sees, itself among them."""
    names, cascade = [one.name for one in config.members], config.combination.cascade
    if cascade is None:
        return set(names)
    staged = [set(stage) for stage in cascade.stages]
    rest = set(names).difference(*staged)
    return next(stage for stage in (*staged, rest) if names[member] in stage)
