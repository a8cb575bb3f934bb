"""The combiner: consumes the members' reports, accumulates their rows, and completes requests.

Its state can be rebuilt from the arena: `status` records which rows have arrived from which member, and the members'
rows stay in place until the request ends. After a crash, a new combiner accumulates them again.

A report takes one of two paths: `_process_arrived` for batches without errors, and `_process_irregular` for one report
at a time. While the combiner process sleeps, a worker may run the first path itself (`InlineCombiner`).
"""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Mapping, Sequence
from operator import itemgetter

import numpy as np

from ensemble_runtime.combine.completions import CompletionTracker, OutputAccumulators
from ensemble_runtime.combine.rules.base import Rows
from ensemble_runtime.config.rules import rule_traits
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.shm.arena import SERVICES, Arena, gateway_roles
from ensemble_runtime.shm.codes import ACTIVE, ARRIVED, CODE, CODE_MASK, FIRST_ROW, MEMBER_SHIFT, ROW_COUNT, SLOT
from ensemble_runtime.shm.doorbells import Doorbells, ring, spin_wait
from ensemble_runtime.shm.member_queue import wait_for_reports
from ensemble_runtime.storage.cache import FetchedModel

Report = list[int]
"""The slot, first row, row count and code of one entry in a report ring."""

HOLDER, OPEN = range(2)
"""Indices in `Arena.combining`: the holder of the lock, and whether workers may take it while the combiner sleeps."""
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
        combined = [i for i, member in enumerate(config.members) if not member.shadow]
        self._ring_members = [
            [geometry.member_of[each] for each in geometry.computed[reporter]] for reporter in geometry.reporters
        ]
        remotes = {remote.name for remote in config.remotes}
        self._shared_rings = {i for i, cell in enumerate(config.cells) if cell.device in remotes} | {len(config.cells)}
        """The report rings of remotes and of the supervisor, in which every entry names its member."""
        accumulators = OutputAccumulators(arena, combined, models)
        self.streaming = accumulators.streaming
        """Whether rows are accumulated as they arrive."""
        self._completions = CompletionTracker(arena, accumulators)
        self._status = arena.status.reshape(-1).data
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
        if members[0] not in positions:  # a shadow; shadows are never fused
            for slot, _, count, _ in entries:
                self._shadow_remaining[slot] -= count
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
    """Held by the combiner process while it is awake, and by a worker while it combines inline.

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
    """Runs the combiner in a worker for single-row requests, for which a wake-up would cost more than the work.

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


def gateways_with_unread_completions(arena: Arena) -> list[int]:
    """Return the running gateways that have completions to read. A dead one is notified again after its restart."""
    pids = [arena.service_pids[arena.services.index(role)] for role in gateway_roles(arena.geometry.gateways)]
    return [gateway for gateway, pid in enumerate(pids) if pid and len(arena.completions[gateway])]
