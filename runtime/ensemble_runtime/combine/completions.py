"""Decides on requests: answered, and by which members, failed, or still waiting.

The combiner completes whole batches at once where it can. Others are decided one by one: requests with a failure or an
expired deadline, outputs of variable shape, and the requests that a new combiner finds after a crash.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.backends.checks import summarize_error
from ensemble_runtime.combine.disagreement import disagreement, text_disagreement
from ensemble_runtime.combine.rules.base import (
    ALL_ROWS,
    Accumulator,
    ElementwiseMaximum,
    NullAccumulator,
    PartialSums,
    Rows,
    WeightedSum,
)
from ensemble_runtime.combine.rules.registry import make_accumulator
from ensemble_runtime.combine.rules.stacking import COMBINATION_MODEL, Stack
from ensemble_runtime.config import Rule, RuntimeConfig
from ensemble_runtime.config.fusion import summed_groups
from ensemble_runtime.config.sharding import shard_summed_members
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
    INDIVIDUAL,
    NO_VERDICT,
    RESPONDED,
    SETTLED,
    SLOT,
    VERDICT,
)
from ensemble_runtime.shm.rings import ENTRY, WORDS, view_packed_rows
from ensemble_runtime.storage.cache import FetchedModel, verified_path

# The accumulators of all outputs, over the arena's rows: for batches that arrive, and for single requests.


_output_logger = logging.getLogger(__name__)

Array = NDArray[Any]


class OutputAccumulators:
    """One accumulator for each output of the ensemble."""

    def __init__(self, arena: Arena, combined: list[int], models: Mapping[str, FetchedModel]) -> None:
        """Make the accumulators.

        Args:
            arena: The ensemble's arena.
            combined: The members that enter the answer.
            models: Holds the stacking model's file under its reserved name, where the rule asks for one.
        """
        self._arena = arena
        self._config = config = arena.config
        self._combined = combined
        self._compared = next((o for o, spec in enumerate(config.outputs) if not spec.labels), 0)
        """The output for which disagreement is computed: the first that holds no labels."""
        self._plain = _make_accumulators(config, combined, models)
        self._accumulators = self._with_sums(arena.partials)
        self._by_shards = shard_summed_members(config)
        self._folds = summed_groups(config)
        """Members whose cells add them up; a fold of all writes the outputs themselves."""
        self._brought = {member for fold in self._folds for member in fold if member not in arena.partials}
        """Members for which nothing is left to add: the first of their fold brings the sum, unless it is there."""
        self.fixed = all(spec.fixed for spec in config.outputs)
        """Whether no output has a variable shape."""
        self.streaming = self.fixed and all(accumulator.streaming for accumulator in self._accumulators)
        """Whether members' rows are accumulated as they arrive."""
        if self.fixed:
            outputs, members = range(len(config.outputs)), range(len(config.members))
            self._outputs = [arena.output_rows(o) for o in outputs]
            tables = [arena.partial_rows if m in arena.partials else arena.member_rows for m in members]
            self._members = [[table(m, o) for o in outputs] for m, table in enumerate(tables)]

    def add(self, rows: Rows, first: bool | NDArray[np.bool_], member: int, place: int) -> None:
        """Add rows of a member to the outputs; `place` is its position among the combined members."""
        if member in self._brought:
            return
        for accumulator, out, values in zip(self._accumulators, self._outputs, self._members[member], strict=True):
            batch = values[rows] if isinstance(rows, slice) else values.take(rows, axis=0)
            accumulator.add(out, rows, first, batch, place)

    def add_together(self, rows: Rows, members: Sequence[int]) -> None:
        """Add what these members say of rows to which nothing was added before; without folds and shadows."""
        for o, (accumulator, out) in enumerate(zip(self._accumulators, self._outputs, strict=True)):
            total = out[rows]
            for member in members:
                values = self._members[member][o]
                batch = values[rows] if isinstance(rows, slice) else values.take(rows, axis=0)
                accumulator.add(total, ALL_ROWS, member == members[0], batch, member)
            if not isinstance(rows, slice):
                out[rows] = total

    def combine_all(self, rows: Rows) -> None:
        """Compute the outputs of rows that all members have answered; streaming accumulators only."""
        if self._folds:
            return  # all members are one
        for o, (accumulator, out) in enumerate(zip(self._accumulators, self._outputs, strict=True)):
            answers = [self._members[member][o][rows] for member in self._combined]
            total = np.empty_like(answers[0], out.dtype)  # adjacent, so that scattered rows are written but once
            _at_once(accumulator, total, ALL_ROWS, answers, None)
            out[rows] = total

    def finalise(self, rows: Rows) -> bool:
        """Finalise complete rows; returns False if that failed for any of them."""
        try:
            for o, accumulator in enumerate(self._accumulators):
                if self.streaming:
                    accumulator.finalise(self._outputs[o], rows)
                else:
                    _at_once(
                        accumulator, self._outputs[o], rows, [self._members[m][o][rows] for m in self._combined], None
                    )
        except Exception:  # a stacking model may raise anything; one by one it fails only the requests it must
            _output_logger.warning("combination failed for a batch; trying one request at a time")
            return False
        return True

    def accumulate_again(self, slot: int, arrived: list[int]) -> None:
        """Compute a request's outputs from the rows of these members, whatever was accumulated before.

        Raises:
            Exception: whatever a stacking model raises.
        """
        arena = self._arena
        whole = [fold for fold in self._folds if set(fold) <= set(arrived)]
        if any(len(fold) == len(self._combined) for fold in whole):
            return
        # Of a fold that lacks a member, the others' own rows are there.
        summed_up = {member for fold in whole for member in fold}
        # So are those of a shard's members, where its sums for some batches may hold one that failed on another.
        if not arena.requests.flags[slot] & INDIVIDUAL:
            summed_up |= self._by_shards
        places = [self._combined.index(m) for m in arrived]
        present = np.isin(np.arange(len(self._combined)), places)
        for o, accumulator in enumerate(self._with_sums(summed_up)):
            out = self._view(slot, o, arrived[0], arena.outputs[o])
            members = [np.zeros_like(out)] * len(self._combined)
            for m, place in zip(arrived, places, strict=True):
                if m not in summed_up:
                    members[place] = self._view(slot, o, m, arena.member_outputs[m][o])
                elif m in arena.partials:
                    members[place] = self._view(slot, o, m, arena.partials[m][o])
            _at_once(accumulator, out, slice(0, len(out)), members, None if present.all() else present)

    def write_disagreement(self, slot: int, arrived: list[int]) -> None:
        """Compute the disagreement of these members on a request."""
        members = np.stack(
            [self._view(slot, self._compared, m, self._arena.member_outputs[m][self._compared]) for m in arrived]
        )
        weights = [self._config.members[m].weight for m in arrived]
        if self._config.outputs[self._compared].text:
            signals = text_disagreement(members, weights)
        else:
            signals = disagreement(members, weights, self._config.combination.predictions)
        base = int(self._arena.requests.base[slot])
        self._arena.disagreement[base : base + len(signals)] = signals

    def _with_sums(self, members: Collection[int]) -> list[Accumulator]:
        """The accumulators, where rows of these members are partial sums."""
        places = frozenset(map(self._combined.index, members))
        return [
            PartialSums(x, places) if places and isinstance(x, WeightedSum | ElementwiseMaximum) else x
            for x in self._plain
        ]

    def _view(self, slot: int, output: int, member: int, area: memoryview) -> Array:
        """A request's rows in an output area, in the shape that the member gave them."""
        arena, spec = self._arena, self._config.outputs[output]
        shapes = arena.requests.output_shapes
        shape = spec.shape if spec.fixed else shapes[slot, member, output, : len(spec.shape)].tolist()
        base, count = arena.requests.extent(slot)
        stride = arena.geometry.output_strides[output]
        return view_packed_rows(area, stride, spec.numpy, tuple(shape), base, base, count)


def _make_accumulators(
    config: RuntimeConfig, combined: list[int], models: Mapping[str, FetchedModel]
) -> list[Accumulator]:
    if config.shard is not None:
        return [NullAccumulator() for _ in config.outputs]
    if config.combination.rule is Rule.STACKING:
        return [Stack(config, len(combined), verified_path(models[COMBINATION_MODEL]))]
    weights = [config.members[m].weight for m in combined]
    rules = [(config.combination.of(spec, config.outputs), spec.numpy) for spec in config.outputs]
    return [make_accumulator(rule, weights, datatype) for rule, datatype in rules]


def _at_once(
    accumulator: Accumulator, out: Array, rows: Rows, members: Sequence[Array], present: NDArray[np.bool_] | None
) -> None:
    """Accumulate and finalise rows with all members that have arrived."""
    if accumulator.streaming:
        first = True
        for place, values in enumerate(members):
            if present is None or present[place]:
                accumulator.add(out, rows, first, values, place)
                first = False
        accumulator.finalise(out, rows, present)
    else:
        accumulator.finalise(out, rows, present, np.stack(members))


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
