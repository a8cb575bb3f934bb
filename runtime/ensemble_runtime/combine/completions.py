"""Completes requests: applies the rules to the arena's rows, and decides whether a request succeeds, fails or waits.

Requests without errors are completed in batches. The others are decided one by one: requests with a failure or an
expired deadline, outputs of variable shape, and the requests that a new combiner finds after a crash.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from functools import partial

import numpy as np

from ensemble_runtime.backends.checks import summarize_error
from ensemble_runtime.combine.disagreement import output_disagreement
from ensemble_runtime.combine.outputs import OutputRules
from ensemble_runtime.combine.partial_sums import PartialSums
from ensemble_runtime.combine.rules.base import (
    Accumulator,
    Array,
    ElementwiseMaximum,
    Mask,
    PerRowRule,
    Rows,
    WeightedSum,
    combine_at_once,
    member_shares,
)
from ensemble_runtime.combine.rules.registry import COMBINATION_MODEL, make_row_rule
from ensemble_runtime.config.fusion import summed_groups
from ensemble_runtime.config.outputs import compared_output
from ensemble_runtime.config.rules import rule_traits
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
    INDIVIDUAL,
    NO_VERDICT,
    RESPONDED,
)
from ensemble_runtime.shm.rings import ENTRY, view_packed_rows
from ensemble_runtime.shm.versions import LiveVersion
from ensemble_runtime.storage.cache import FetchedModel, verified_path

logger = logging.getLogger(__name__)


class OutputAccumulators:
    """Applies the ensemble's rules to rows of the arena. On a shard it does nothing, because the head combines."""

    def __init__(
        self, arena: Arena, combined: list[int], models: Mapping[str, FetchedModel], row_rule: PerRowRule | None = None
    ) -> None:
        """Instantiate the rules.

        Args:
            arena: The ensemble's arena.
            combined: The members that are not shadows.
            models: Holds the rule's model, if it has one, as `COMBINATION_MODEL`.
            row_rule: The per-row rule, if it is already loaded.
        """
        self._arena = arena
        self._config = config = arena.config
        self.version_number = arena.version_number
        self.combined = combined
        self.positions = {member: position for position, member in enumerate(combined)}
        self._compared = compared_output(config.outputs)
        """The output for which disagreement is computed."""
        weights = [config.members[m].weight for m in combined]
        self._shares = member_shares(weights)
        self._row_rule = row_rule
        self._rules = OutputRules(config.outputs if config.shard is None else (), config.combination, weights)
        if row_rule is None and rule_traits(config.combination.rule).per_row:
            model = models.get(COMBINATION_MODEL)
            self._row_rule = make_row_rule(config, None if model is None else verified_path(model))
        self._accumulators = self._with_partial_sums(arena.partials)
        self._summed_by_shards = shard_summed_members(config)
        self._groups = summed_groups(config)
        """The fused groups that compute their own sum. A group of all members writes the outputs directly."""
        self._presummed = {member for group in self._groups for member in group if member not in arena.partials}
        """The members whose rows are already part of an output, or of their group leader's partial sum."""
        self.fixed = all(spec.fixed for spec in config.outputs)
        """Whether all outputs have a fixed shape."""
        self.streaming = self.fixed and self._row_rule is None and all(x.streaming for x in self._accumulators)
        """Whether rows are accumulated as they arrive."""
        if self.fixed:
            outputs, members = range(len(config.outputs)), range(len(config.members))
            self._outputs = [arena.output_rows(o) for o in outputs]
            tables = [arena.partial_rows if m in arena.partials else arena.member_rows for m in members]
            self._members = [[table(m, o) for o in outputs] for m, table in enumerate(tables)]

    def at(self, version: LiveVersion) -> OutputAccumulators:
        """Return the accumulators of another version. They share the rule's model, which no version changes."""
        combined = [i for i, member in enumerate(version.config.members) if not member.shadow]
        row_rule = self._row_rule if version.config.combination.model else None
        return OutputAccumulators(self._arena.at(version), combined, {}, row_rule)

    def add(self, rows: Rows, first: bool | Mask, member: int, position: int) -> None:
        """Add a member's rows to the outputs. `position` is its index among the combined members."""
        if member in self._presummed:
            return
        for o, accumulator in enumerate(self._accumulators):
            values = self._members[member][o]
            batch = values[rows] if isinstance(rows, slice) else values.take(rows, axis=0)
            accumulator.add(self._outputs[o], rows, first, batch, position)

    def finalise(self, rows: Rows) -> bool:
        """Compute the outputs of fixed-shape rows that all members have reported. Return False if the rule raised."""
        try:
            if self.streaming:
                for o, accumulator in enumerate(self._accumulators):
                    accumulator.finalise(self._outputs[o], rows)
            else:
                values = [self._member_values(rows, o) for o in range(len(self._outputs))]
                if self._row_rule is not None:
                    _apply_row_rule(self._row_rule, self._outputs, rows, values, self._shares)
                for o, accumulator in enumerate(self._accumulators):
                    combine_at_once(accumulator, self._outputs[o], rows, values[o])
            if self._rules.needs_finish:
                self._rules.finish(self._outputs, rows, partial(self._member_values, rows))
        except Exception:  # a stacking model or a plug-in may raise anything
            logger.warning("combination failed for a batch; retrying each request separately")
            return False
        return True

    def accumulate_again(self, slot: int, arrived: list[int]) -> None:
        """Compute a request's outputs from the rows of the `arrived` members, discarding what was accumulated.

        Raises:
            Exception: Anything that the rule raises.
        """
        arena, positions = self._arena, [self.combined.index(m) for m in arrived]
        outs = [self._output_view(slot, o, arrived[0]) for o in range(len(self._config.outputs))]

        def member_values(output: int) -> list[Array]:
            return [self._view(slot, output, m, arena.member_outputs[m][output]) for m in arrived]

        if self._row_rule is None:
            self._accumulate(slot, outs, arrived, positions)
        else:
            values = [member_values(o) for o in range(len(outs))]
            _apply_row_rule(self._row_rule, outs, slice(None), values, self._shares[positions])
        self._rules.finish(outs, slice(None), member_values, positions)

    def _member_values(self, rows: Rows, output: int) -> list[Array]:
        return [self._members[m][output][rows] for m in self.combined]

    def _accumulate(self, slot: int, outs: list[Array], arrived: list[int], positions: list[int]) -> None:
        arena, rows = self._arena, slice(None)
        complete_groups = [group for group in self._groups if set(group) <= set(arrived)]
        if any(group[0] not in arena.partials for group in complete_groups):
            return
        # A group in which a member failed writes the other members' own rows.
        summed = {member for group in complete_groups for member in group}
        # So does a shard for INDIVIDUAL requests, where the sum of one batch may include a member that failed another.
        if not arena.requests.flags[slot] & INDIVIDUAL:
            summed |= self._summed_by_shards
        present = np.isin(np.arange(len(self.combined)), positions)
        for o, accumulator in enumerate(self._with_partial_sums(summed)):
            members = [np.zeros_like(outs[o])] * len(self.combined)
            for m, position in zip(arrived, positions, strict=True):
                if m not in summed:
                    members[position] = self._view(slot, o, m, arena.member_outputs[m][o])
                elif m in arena.partials:
                    members[position] = self._view(slot, o, m, arena.partials[m][o])
            combine_at_once(accumulator, outs[o], rows, members, None if present.all() else present)

    def write_disagreement(self, slot: int, arrived: list[int]) -> None:
        """Write the disagreement signals of the `arrived` members for a request."""
        arena, output, config = self._arena, self._compared, self._config
        if output is None:
            arena.disagreement[arena.requests.rows(slot)] = np.nan
            return
        members = np.stack([self._view(slot, output, m, arena.member_outputs[m][output]) for m in arrived])
        weights = [self._config.members[m].weight for m in arrived]
        spec = config.outputs[output]
        predictions = (config.combination.of(spec) if spec.kind else config.combination).predictions
        arena.disagreement[arena.requests.rows(slot)] = output_disagreement(spec, members, weights, predictions)

    def _with_partial_sums(self, members: Collection[int]) -> list[Accumulator]:
        """Return the accumulators for the case that the rows of `members` hold partial sums."""
        positions = frozenset(map(self.combined.index, members))
        return [
            PartialSums(x, positions) if positions and isinstance(x, WeightedSum | ElementwiseMaximum) else x
            for x in self._rules.accumulators
        ]

    def _output_view(self, slot: int, output: int, member: int) -> Array:
        """Return a request's rows of a combined output. A variable shape is taken from `member`."""
        if self.fixed:
            return self._outputs[output][self._arena.requests.rows(slot)]
        return self._view(slot, output, member, self._arena.outputs[output])

    def _view(self, slot: int, output: int, member: int, area: memoryview) -> Array:
        """Return a request's rows in `area`, in the shape that `member` returned."""
        arena, spec = self._arena, self._config.outputs[output]
        shapes = arena.requests.output_shapes
        shape = spec.shape if spec.fixed else shapes[slot, member, output, : len(spec.shape)].tolist()
        base, count = arena.requests.extent(slot)
        stride = arena.geometry.output_strides[output]
        return view_packed_rows(area, stride, spec.numpy, tuple(shape), base, base, count)


def _apply_row_rule(
    rule: PerRowRule, outs: Sequence[Array], rows: Rows, values: Sequence[Sequence[Array]], shares: Array
) -> None:
    """Run a per-row rule on `values[output][member]`, and write its results to `rows` of `outs`."""
    results = rule.combine([np.stack(members) for members in values], shares)
    for out, result in zip(outs, results, strict=True):
        if result.shape != (expected := (len(values[0][0]), *out.shape[1:])):
            raise ValueError(f"the rule returned shape {list(result.shape)}, expected {list(expected)}")
        out[rows] = result


class CompletionTracker:
    """Completes requests, and tracks those that cannot be completed in a batch."""

    def __init__(self, arena: Arena, accumulators: OutputAccumulators) -> None:
        self._arena = arena
        self.accumulators, self._combined = accumulators, accumulators.combined
        """Those of the version whose requests are being processed; see `use_version`."""
        self._by_version = {accumulators.version_number: accumulators}
        requests = arena.requests
        self._flags, self._generation = requests.flags.data, requests.generation.data
        self._remaining, self._shadow_remaining = requests.remaining.data, requests.shadow_remaining.data
        self.started = bytearray(arena.geometry.rows)
        """1 for each row to which a member has been added. It is not maintained for single-row requests."""
        self.closed: set[int] = set()
        """The slots of requests that have ended while workers still process some of their rows."""
        self.irregular: set[int] = set()
        """The slots of requests with a failure or an expired deadline, which are decided one by one."""
        self._expired: set[int] = set()
        self.completions: list[bytes] = []
        """The completion records that have not been published yet."""

    def use_version(self, slot: int) -> bool:
        """Switch to the rules of a request's version. Return False if it is gone, so that the request has ended."""
        number = int(self._arena.requests.version[slot])
        if number not in self._by_version:
            live = self._arena.versions.read().live
            if number not in live:
                return False
            self._by_version = {n: self._by_version.get(n) or self.accumulators.at(each) for n, each in live.items()}
        self.accumulators = self._by_version[number]
        self._combined = self.accumulators.combined
        return True

    def complete(self, slots: Sequence[int], rows: Rows) -> None:
        """Complete requests that all combined members have reported. `rows` are the rows of those requests."""
        if not self.accumulators.fixed or not self.accumulators.finalise(rows):
            for slot in slots:
                self.decide(slot)
            return
        for slot in slots:
            if self._flags[slot] & DISAGREE:
                self.accumulators.write_disagreement(slot, self._combined)
            if shadows_pending := self._shadow_remaining[slot]:
                self.closed.add(slot)
            self.completions.append(ENTRY.pack(slot, self._generation[slot], DONE, not shadows_pending))

    def resume(self, slot: int) -> None:
        """Take over a request from the previous combiner, while the gateway keeps writing to the request table."""
        requests = self._arena.requests
        generation = int(requests.generation[slot])
        active = requests.flags[slot] & ACTIVE and self.use_version(slot)
        status = self._arena.status[:, requests.rows(slot)]
        remaining = np.count_nonzero(status[self._combined] == 0)
        shadow_remaining = np.count_nonzero(status == 0) - remaining
        responded = requests.phase[slot] == RESPONDED
        if not active or requests.generation[slot] != generation:
            return  # the request ended meanwhile, so the values above may mix two requests
        if responded and not remaining and not shadow_remaining:
            # The gateway may not have read the completion yet. If it has, it may reuse the slot at any moment.
            self.completions.append(ENTRY.pack(slot, generation, NO_VERDICT, True))
            return
        # From here on, only this process can end the request.
        requests.remaining[slot], requests.shadow_remaining[slot] = remaining, shadow_remaining
        if responded:
            self.closed.add(slot)
        else:
            self.irregular.add(slot)
            self.decide(slot)

    def decide(self, slot: int) -> None:
        """Complete or fail one request, or leave it waiting for more members."""
        arena = self._arena
        status = arena.status[:, arena.requests.rows(slot)]
        arrived = [m for m in self._combined if (status[m] == ARRIVED).all()]
        failed = [m for m in self._combined if (status[m] > ARRIVED).any()]
        usable = arrived if self.accumulators.fixed or arena.config.shard else self._with_common_shape(slot, arrived)
        needed = int(arena.requests.min_members[slot])
        pending = len(self._combined) - len(arrived) - len(failed)
        if not pending or (slot in self._expired and len(usable) >= needed):
            status[[m for m in arrived if m not in usable]] = BAD_SHAPE
            if len(usable) >= needed:
                self._complete_with(slot, usable)
            else:
                self._close(slot, DONE_FAILED)
        elif len(arrived) + pending < needed:
            self._close(slot, DONE_FAILED)

    def release_settled(self, slot: int) -> None:
        """Let the gateway reuse the rows of a closed request once all of them have been reported."""
        if self._is_settled(slot):
            self.closed.remove(slot)
            self.completions.append(ENTRY.pack(slot, self._generation[slot], NO_VERDICT, True))

    def handle_control(self, slot: int, generation: int, operation: int) -> None:
        """Cancel or expire a request on behalf of the gateway."""
        # A request that ended meanwhile has no rows outstanding, is closed, or has another generation. The generation
        # is read last, because the gateway changes it before it marks the next request's rows as outstanding.
        if not self._awaits_reports(slot) or slot in self.closed or self._generation[slot] != generation:
            return
        if operation == EXPIRE:
            self.irregular.add(slot)
            self._expired.add(slot)
            self.use_version(slot)
            self.decide(slot)
        else:
            self._close(slot, NO_VERDICT)

    def _awaits_reports(self, slot: int) -> bool:
        """Check the rows and not the counters, which `resume` leaves stale for a finished request."""
        arena = self._arena
        # The flag is read last, because freed rows may belong to another request immediately.
        return not arena.status[:, arena.requests.rows(slot)].all() and bool(self._flags[slot] & ACTIVE)

    def _with_common_shape(self, slot: int, arrived: list[int]) -> list[int]:
        """Return the members whose variable-shape outputs have the most common shape."""
        shapes = [self._arena.requests.output_shapes[slot, m].tobytes() for m in arrived]
        return [m for m, shape in zip(arrived, shapes, strict=True) if shape == max(shapes, key=shapes.count)]

    def _complete_with(self, slot: int, arrived: list[int]) -> None:
        """Complete a request from the rows of the `arrived` members. A cascade stage may complete without any."""
        arena = self._arena
        try:
            if arrived:
                self.accumulators.accumulate_again(slot, arrived)
        except Exception as error:
            arena.combiner_error.set(summarize_error(error))
            logger.error("combination failed", extra={"error": summarize_error(error)})
            self._close(slot, DONE_FAILED)
            return
        if arena.requests.flags[slot] & DISAGREE:
            self.accumulators.write_disagreement(slot, arrived)
        arena.requests.used[slot] = 0
        arena.requests.used[slot, arrived] = 1
        self._close(slot, DONE if len(arrived) == len(self._combined) else DONE_PARTIAL)

    def _close(self, slot: int, verdict: int) -> None:
        """End a request, and discard its accumulation state."""
        base, count = self._arena.requests.extent(slot)
        self.started[base : base + count] = bytes(count)
        self.irregular.discard(slot)
        self._expired.discard(slot)
        if not (settled := self._is_settled(slot)):
            self.closed.add(slot)
        self.completions.append(ENTRY.pack(slot, self._generation[slot], verdict, settled))

    def _is_settled(self, slot: int) -> bool:
        return not self._remaining[slot] and not self._shadow_remaining[slot]
