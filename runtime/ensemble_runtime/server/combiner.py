"""The combiner: consumes the members' reports, accumulates their rows, and completes requests.

Its state can be rebuilt from the arena: `status` records which rows have arrived from which member, and the members'
rows stay where they are until the request ends. After a crash, a new combiner accumulates them again.

A report takes one of two paths: `_process_arrived` for batches without errors, and `_process_irregular` for one report
at a time. While the combiner process sleeps, a cell may run the first path itself (`InlineCombiner`).
"""

from __future__ import annotations

import fcntl
import logging
import os
import time
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from operator import itemgetter

import numpy as np

from ensemble_runtime.checks.samples import read_samples
from ensemble_runtime.config.capacity.sharding import shard_summed_members
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.config.combining.stacking import is_stacked
from ensemble_runtime.config.fusion import summed_groups
from ensemble_runtime.config.outputs import compared_output
from ensemble_runtime.config.verification import SAMPLES_KEY
from ensemble_runtime.data.storage.cache import FetchedModel, verified_path
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.models.combine.disagreement import output_disagreement
from ensemble_runtime.models.combine.outputs import OutputRules
from ensemble_runtime.models.combine.partial_sums import PartialSums
from ensemble_runtime.models.combine.rules.base import (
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
from ensemble_runtime.models.combine.rules.registry import COMBINATION_MODEL, make_row_rule
from ensemble_runtime.programs.verification.rule import check_rule
from ensemble_runtime.server.shm.arena import SERVICES, Arena, gateway_roles
from ensemble_runtime.server.shm.codes import (
    ACTIVE,
    ARRIVED,
    BAD_SHAPE,
    CODE,
    CODE_MASK,
    DISAGREE,
    DONE,
    DONE_FAILED,
    DONE_PARTIAL,
    EXPIRE,
    FIRST_ROW,
    INDIVIDUAL,
    MEMBER_SHIFT,
    NO_VERDICT,
    RESPONDED,
    ROW_COUNT,
    SLOT,
)
from ensemble_runtime.server.shm.doorbells import Doorbells, ring, spin_wait
from ensemble_runtime.server.shm.member_queue import wait_for_reports
from ensemble_runtime.server.shm.rings import ENTRY, view_packed_rows
from ensemble_runtime.server.shm.versions import LiveVersion

logger = logging.getLogger(__name__)
Report = list[int]
"""The slot, first row, row count and code of one entry in a report ring."""

HOLDER, OPEN = range(2)
"""Indices in `Arena.combining`: the holder of the lock, and whether cells may take it while the combiner sleeps."""
_NOBODY, _COMBINER = 0, 1
"""Values of `HOLDER`. Higher values are cells."""

_LONG_REPORT_ROWS = 16
"""Reports with this many rows on average are accumulated one by one, because slices avoid copying the rows."""
_POLL_SECONDS = 0.001
_SPIN_RETRY_TURNS = 16
"""After an unsuccessful spin-wait, the number of turns until the next attempt."""
_BY_ROW = itemgetter(FIRST_ROW)


class Combiner:
    """Processes the members' reports, and publishes completions to the gateways."""

    def __init__(self, arena: Arena, models: Mapping[str, FetchedModel]) -> None:
        self._arena = arena
        config, geometry = arena.config, arena.geometry
        self._ring_members = [
            [geometry.member_of[each] for each in geometry.computed[reporter]] for reporter in geometry.reporters
        ]
        remotes = {remote.name for remote in config.remotes}
        self._shared_rings = {i for i, cell in enumerate(config.cells) if cell.device in remotes} | {len(config.cells)}
        """The report rings of remotes and of the supervisor, in which every entry names its member."""
        self.accumulators = accumulators = OutputAccumulators(arena, models)
        """Those of the version with which the runtime has started."""
        self.streaming = accumulators.streaming
        """Whether rows are accumulated as they arrive."""
        self._completions = CompletionTracker(arena, accumulators)
        requests = arena.requests
        self._remaining, self._shadow_remaining = requests.remaining.data, requests.shadow_remaining.data
        self._base, self._row_count = requests.base.data, requests.row_count.data
        self._version = requests.version.data

    @property
    def regular(self) -> bool:
        """Whether the arena holds the whole state of single-row requests, so that any process can combine them."""
        return not self._completions.closed and not self._completions.irregular

    def has_work(self) -> bool:
        """Return whether any reports or control messages are waiting."""
        return any(map(len, self._arena.reports)) or any(map(len, self._arena.controls))

    def turn(self) -> Sequence[int]:
        """Process all reports and control messages, and return the gateways that have new completions."""
        for index, reports in enumerate(self._arena.reports):
            if waiting := len(reports):
                self._process_ring(index, reports.peek(waiting).tolist())
                reports.head += waiting
        for controls in self._arena.controls:
            if waiting := len(controls):
                for slot, generation, operation, _ in controls.peek(waiting).tolist():
                    self._completions.handle_control(slot, generation, operation)
                controls.head += waiting
        return self.publish()

    def process_inline(self, cell: int) -> bool:
        """Process a cell's reports if all are successful single rows of this version; return whether that was so."""
        reports = self._arena.reports[cell]
        if not (waiting := len(reports)):
            return True  # the combiner process got there first
        entries, row_count = reports.peek(waiting).tolist(), self._row_count
        version, number = self._version, self._arena.version_number
        if any(map(len, self._arena.controls)) or any(
            e[CODE] != ARRIVED or row_count[e[SLOT]] != 1 or version[e[SLOT]] != number for e in entries
        ):
            return False
        self._process_arrived(self._ring_members[cell], entries)
        reports.head += waiting
        return True

    def recover(self) -> None:
        """Take over from a combiner that died: record its pending reports, then accumulate open requests again."""
        arena = self._arena
        for index, reports in enumerate(arena.reports):
            if waiting := len(reports):
                for _, row, count, code in reports.peek(waiting).tolist():
                    for member in self._reported_members(index, code):
                        arena.status[member, row : row + count] = code & CODE_MASK
                reports.head += waiting
        for slot in np.flatnonzero(arena.requests.flags & ACTIVE).tolist():
            self._completions.resume(slot)

    def publish(self) -> Sequence[int]:
        """Push the new completions to their gateways' rings, and return those gateways."""
        records, rings = self._completions.completions, self._arena.completions
        if not records:
            return ()
        by_gateway = {0: records}
        if len(rings) > 1:
            by_gateway, gateway_slots = {}, self._arena.geometry.slots // len(rings)
            for record in records:
                by_gateway.setdefault(memoryview(record).cast("I")[SLOT] // gateway_slots, []).append(record)
        for gateway, own in by_gateway.items():
            rings[gateway].push(b"".join(own))
        records.clear()
        return sorted(by_gateway)

    def _process_ring(self, index: int, entries: list[Report]) -> None:
        """Process the entries of one ring, member by member if any of them names a member."""
        shared = index in self._shared_rings
        if not shared and not any(entry[CODE] >> MEMBER_SHIFT for entry in entries):
            self._process(self._ring_members[index], entries)
            return
        by_member: dict[int, list[Report]] = {member: [] for member in (() if shared else self._ring_members[index])}
        for slot, row, count, code in entries:
            for member in self._reported_members(index, code):
                by_member.setdefault(member, []).append([slot, row, count, code & CODE_MASK])
                if shared:  # before any request completes: one member's rows may hold the sum of the whole shard
                    self._arena.status[member, row : row + count] = code & CODE_MASK
        for member in sorted(by_member) if shared else by_member:
            self._process([member], by_member[member])

    def _reported_members(self, index: int, code: int) -> Sequence[int]:
        """Return the members that a report applies to. The upper half of its code may name one."""
        named = code >> MEMBER_SHIFT
        if index in self._shared_rings:
            return (named,)
        return (named - 1,) if named else self._ring_members[index]

    def _process(self, members: Sequence[int], entries: list[Report]) -> None:
        """Process reports that apply to all of `members`: one member, or a fused group."""
        closed, irregular = self._completions.closed, self._completions.irregular
        version, number = self._version, self._completions.accumulators.version_number
        arrived, others, of_other_versions = [], [], []
        for entry in entries:
            if version[entry[SLOT]] != number:
                of_other_versions.append(entry)
            elif entry[CODE] == ARRIVED and entry[SLOT] not in closed and entry[SLOT] not in irregular:
                arrived.append(entry)
            else:
                others.append(entry)
        if len(arrived) > 1 and sum(entry[ROW_COUNT] for entry in arrived) >= _LONG_REPORT_ROWS * len(arrived):
            for entry in arrived:
                self._process_arrived(members, [entry])
        elif arrived:
            self._process_arrived(members, arrived)
        for member in members:
            for entry in others:
                self._process_irregular(member, entry)
        if of_other_versions:
            is_live = self._completions.use_version(of_other_versions[0][SLOT])
            assert is_live, "a version stays published while it has requests"
            self._process(members, of_other_versions)

    def _process_arrived(self, members: Sequence[int], entries: list[Report]) -> None:
        """Accumulate successful reports, and complete the requests that have all their rows.

        The bookkeeping uses memoryviews: on a few elements they are much faster than numpy.
        """
        entries.sort(key=_BY_ROW)
        rows = _to_rows(entries)
        for member in members:
            self._arena.status[member, rows] = ARRIVED
        accumulators = self._completions.accumulators
        positions = accumulators.positions
        if shadows := len(accumulators.shadows.intersection(members)):
            for slot, _, count, _ in entries:
                self._shadow_remaining[slot] -= count * shadows
            if not (members := [member for member in members if member in positions]):
                return
        remaining, row_count, started = self._remaining, self._row_count, self._completions.started
        reported, combined = len(members), len(positions)
        seen, complete = bytearray(), []
        for entry in entries:
            slot, row, count, _ = entry
            before = remaining[slot]
            remaining[slot] = left = before - count * reported
            if row_count[slot] == 1:  # other processes may have added to it, so only the arena's counter is reliable
                seen.append(before != combined)
                if not left:
                    complete.append(entry)
                continue
            seen += started[row : row + count]
            started[row : row + count] = b"\1" * count
            if not left:
                row, count = self._base[slot], row_count[slot]
                started[row : row + count] = bytes(count)
                complete.append([slot, row, count, ARRIVED])
        if accumulators.streaming:
            first = 1 not in seen or (0 in seen and np.frombuffer(seen, np.uint8) == 0)
            for member in members:
                accumulators.add(rows, first, member, positions[member])
                first = False
        if complete:
            slots = [entry[SLOT] for entry in complete]
            self._completions.complete(slots, rows if complete == entries else _to_rows(complete))

    def _process_irregular(self, member: int, entry: Report) -> None:
        """Process one report with any code, of a request in any state."""
        slot, row, count, code = entry
        self._arena.status[member, row : row + count] = code
        is_combined = member in self._completions.accumulators.positions
        (self._remaining if is_combined else self._shadow_remaining)[slot] -= count
        if slot in self._completions.closed:
            self._completions.release_settled(slot)
        else:
            self._completions.irregular.add(slot)
            self._completions.decide(slot)


def _to_rows(entries: Sequence[Report]) -> Rows:
    """Return the rows of entries that are sorted by row, as a slice if they are contiguous."""
    begin, end = entries[0][FIRST_ROW], entries[-1][FIRST_ROW] + entries[-1][ROW_COUNT]
    total = sum(entry[ROW_COUNT] for entry in entries)
    if total == end - begin:
        return slice(begin, end)
    if total == len(entries):
        return np.array([entry[FIRST_ROW] for entry in entries], np.intp)
    return np.array([row for _, first, count, _ in entries for row in range(first, first + count)], np.intp)


class CombinerLock:
    """Held by the combiner process while it is awake, and by a cell while it combines inline.

    It is a POSIX record lock on the arena's file. If the holder dies, the kernel releases it and `HOLDER` stays set.
    """

    def __init__(self, arena: Arena, cell: int | None = None) -> None:
        """Create the lock of a cell, or of the combiner process if `cell` is None."""
        self._fd = arena.fd
        self._offset = arena.geometry.members + len(arena.config.devices)  # after the locks of queues and devices
        self._words = arena.combining
        self._holder = _COMBINER if cell is None else _COMBINER + 1 + cell

    def acquire(self) -> bool:
        """Wait for the lock as the combiner. Return False if the previous holder died while it held the lock."""
        fcntl.lockf(self._fd, fcntl.LOCK_EX, 1, self._offset)
        released = self._words[HOLDER] == _NOBODY
        self._words[HOLDER] = self._holder
        return released

    def release(self, *, open_to_cells: bool) -> None:
        """Release the lock as the combiner, and record whether cells may take it until the combiner wakes."""
        self._words[OPEN] = open_to_cells
        self.release_as_cell()

    def acquire_as_cell(self) -> bool:
        """Take the lock if cells may hold it. Return False if the combiner is awake or has to be woken."""
        try:
            fcntl.lockf(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, self._offset)
        except OSError:
            if self._words[HOLDER] == _COMBINER:
                return False
            fcntl.lockf(self._fd, fcntl.LOCK_EX, 1, self._offset)  # another cell holds it, for microseconds
        if self._words[HOLDER] != _NOBODY or not self._words[OPEN]:
            fcntl.lockf(self._fd, fcntl.LOCK_UN, 1, self._offset)
            return False
        self._words[HOLDER] = self._holder
        return True

    def release_as_cell(self) -> None:
        """Release the lock."""
        self._words[HOLDER] = _NOBODY
        fcntl.lockf(self._fd, fcntl.LOCK_UN, 1, self._offset)


class InlineCombiner:
    """Runs the combiner in a cell for single-row requests, for which a wake-up would cost more than the work.

    It takes one request at a time, or whole batches if the cell computes all members as a fused group.
    """

    def __init__(self, arena: Arena, doorbells: Doorbells, cell: int, combiner: Combiner) -> None:
        self._combiner = combiner
        self._lock = CombinerLock(arena, cell)
        self._gateways = doorbells.gateways
        self._cell = cell
        self._computes_all = len(arena.geometry.computed[cell]) == len(arena.config.members)

    @staticmethod
    def of(arena: Arena, doorbells: Doorbells, cell: int) -> InlineCombiner | None:
        """Return None if the rule does not stream, or if there are shadows, which only the combiner process tracks."""
        config = arena.config
        if rule_traits(config.combination.rule).per_row or any(member.shadow for member in config.members):
            return None
        combiner = Combiner(arena, {})
        return InlineCombiner(arena, doorbells, cell, combiner) if combiner.streaming else None

    def combine(self, requests: int) -> bool:
        """Combine the `requests` requests that the cell has just reported. Return False if the combiner must wake."""
        if (requests > 1 and not self._computes_all) or not self._lock.acquire_as_cell():
            return False
        processed = self._combiner.process_inline(self._cell)
        gateways = self._combiner.publish()
        self._lock.release_as_cell()
        # Ring only after the release, because the gateway may preempt this process. If the cell dies in between, the
        # supervisor rings.
        for gateway in gateways:
            ring(self._gateways[gateway])
        return processed


def run_combination(arena: Arena, doorbells: Doorbells, models: Mapping[str, FetchedModel]) -> int:
    """Run the main loop of the combiner process. `models` holds the rule's model, if any, as `COMBINATION_MODEL`."""
    lock = CombinerLock(arena)
    lock.acquire()
    combiner = _recover_combiner(arena, doorbells, models)
    arena.exits_since_ready[-1] = 0
    arena.service_pids[SERVICES.index("combiner")] = os.getpid()
    spin_succeeded, turns = True, 0
    while True:
        gateways = combiner.turn()
        for gateway in gateways:
            ring(doorbells.gateways[gateway])
        arena.combiner_busy_since[0] = 0
        if gateways and doorbells.spins and (spin_succeeded or turns % _SPIN_RETRY_TURNS == 0):
            spin_succeeded = spin_wait(combiner.has_work)
        turns += 1
        if not combiner.has_work():
            lock.release(open_to_cells=combiner.regular)
            wait_for_reports(arena, doorbells.combiner)
            if not lock.acquire():
                combiner = _recover_combiner(arena, doorbells, models)
        arena.combiner_busy_since[0] = time.monotonic_ns()


def _recover_combiner(arena: Arena, doorbells: Doorbells, models: Mapping[str, FetchedModel]) -> Combiner:
    """Create a combiner that continues from the state in the arena."""
    try:
        combiner = Combiner(arena, models)
        if arena.starting[0]:
            check_stored_outputs(arena, combiner.accumulators, models)
    except EnsembleError as error:
        arena.combiner_error.set(str(error))
        raise
    # The request table shows which requests are finished only after the gateways have read all earlier completions.
    while unread := gateways_with_unread_completions(arena):
        for gateway in unread:
            ring(doorbells.gateways[gateway])
        time.sleep(_POLL_SECONDS)
    arena.combiner_busy_since[0] = time.monotonic_ns()
    combiner.recover()
    return combiner


def check_stored_outputs(arena: Arena, accumulators: OutputAccumulators, models: Mapping[str, FetchedModel]) -> None:
    """Check the rule against the samples file, if this runtime has both."""
    config = arena.config
    has_rule = config.shard is None and rule_traits(config.combination.rule).combines
    if not has_rule or SAMPLES_KEY not in models:
        return
    samples = read_samples(verified_path(models[SAMPLES_KEY]), max_requests=0)
    model = models.get(COMBINATION_MODEL)
    check_rule(accumulators.combine_values, config, samples, model.sha256 if model else None)


def gateways_with_unread_completions(arena: Arena) -> list[int]:
    """Return the running gateways that have completions to read. A dead one is notified again after its restart."""
    pids = [arena.service_pids[arena.services.index(role)] for role in gateway_roles(arena.geometry.gateways)]
    return [gateway for gateway, pid in enumerate(pids) if pid and len(arena.completions[gateway])]


class OutputAccumulators:
    """Applies the ensemble's rules to rows of the arena. On a shard it does nothing, because the head combines."""

    def __init__(self, arena: Arena, models: Mapping[str, FetchedModel], row_rule: PerRowRule | None = None) -> None:
        """`models` holds the rule's model, if any, as `COMBINATION_MODEL`. `row_rule` is the rule, if it is loaded."""
        self._arena = arena
        self._config = config = arena.config
        self.version_number = arena.version_number
        self.combined = combined = config.combined_members
        self.positions = {member: position for position, member in enumerate(combined)}
        self.shadows = frozenset(range(len(config.members))).difference(combined)
        self._compared = compared_output(config.outputs)
        """The output for which disagreement is computed."""
        weights = [config.members[m].weight for m in combined]
        self._shares = member_shares(weights)
        self._row_rule = row_rule
        self._rules = OutputRules(config.outputs if config.shard is None else (), config.combination, weights)
        if row_rule is None and rule_traits(config.combination.rule).per_row:
            model = models.get(COMBINATION_MODEL)
            self._row_rule = make_row_rule(config, None if model is None else verified_path(model))
        self._summed_by_shards = shard_summed_members(config)
        self._groups = [group for group in summed_groups(config) if self.shadows.isdisjoint(group)]
        """The fused groups whose own sum is used. A group of all members writes the outputs directly."""
        partials = arena.partials.keys() & {*self._summed_by_shards, *(group[0] for group in self._groups)}
        self._accumulators = self._with_partial_sums(partials)
        self._presummed = {member for group in self._groups for member in group if member not in arena.partials}
        """The members whose rows are already part of an output, or of their group leader's partial sum."""
        self.fixed = all(spec.fixed for spec in config.outputs)
        """Whether all outputs have a fixed shape."""
        self.streaming = self._can_stream()
        """Whether rows are accumulated as they arrive."""
        if self.fixed:
            outputs, members = range(len(config.outputs)), range(len(config.members))
            self._outputs = [arena.output_rows(o) for o in outputs]
            tables = [arena.partial_rows if m in partials else arena.member_rows for m in members]
            self._members = [[table(m, o) for o in outputs] for m, table in enumerate(tables)]

    def _can_stream(self) -> bool:
        if is_stacked(self._config.inputs):
            return False  # the levels arrive in separate submissions, and only the last one is combined
        if not self.fixed or self._row_rule is not None:
            return False
        return all(accumulator.streaming for accumulator in self._accumulators)

    def at(self, version: LiveVersion) -> OutputAccumulators:
        """Return the accumulators of another version. They share the rule's model, which no version changes."""
        row_rule = self._row_rule if version.config.combination.model else None
        return OutputAccumulators(self._arena.at(version), {}, row_rule)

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

    def combine_values(self, values: Sequence[Sequence[Array]]) -> list[Array]:
        """Return the outputs for rows outside the arena, given as `values[output][member]`."""
        rows = slice(None)
        outs = []
        for spec, members in zip(self._config.combined_outputs, values, strict=True):
            shape = spec.shape if spec.fixed else members[0].shape[1:]
            outs.append(np.zeros((len(members[0]), *shape), spec.numpy))
        if self._row_rule is not None:
            _apply_row_rule(self._row_rule, outs, rows, values, self._shares)
        for output, accumulator in enumerate(self._rules.accumulators):
            combine_at_once(accumulator, outs[output], rows, values[output])
        self._rules.finish(outs, rows, lambda output: values[output])
        return outs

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
    """Completes requests, and tracks those that cannot be completed in a batch.

    Those are decided one by one: requests with a failure or an expired deadline, outputs of variable shape, and the
    requests that a new combiner finds after a crash.
    """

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
        """The slots of requests that have ended while cells still process some of their rows."""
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
        if not rule_traits(self._arena.config.combination.rule).combines:
            return arrived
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
