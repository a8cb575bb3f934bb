"""Processes the reports of the members: accumulates their rows, and completes requests, whole batches at once.

Its state can be rebuilt from the arena: `status` says which rows have arrived from which member, and the members' rows
stay where they are until the request is over. After a crash a new combiner accumulates them again.
"""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Iterable, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.combine.completions import CompletionTracker, OutputAccumulators
from ensemble_runtime.combine.rules.base import Rows
from ensemble_runtime.config import Rule
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.shm.arena import SERVICES, Arena, gateway_roles
from ensemble_runtime.shm.codes import ACTIVE, ARRIVED, CODE, CODE_MASK, FIRST_ROW, MEMBER_SHIFT, ROW_COUNT, SLOT
from ensemble_runtime.shm.doorbells import Doorbells, ring, spin_wait, wait_for_ring_timeout
from ensemble_runtime.shm.rings import WORDS, Entries, entry_rows, entry_rows_from_words
from ensemble_runtime.storage.cache import FetchedModel

# The combiner's lock: the combiner holds it while it is awake, a cell while it combines a lone row.


# Words of `Arena.combining`: who holds the lock; whether cells may, while the combiner sleeps; whether a cell has left
# a report for later, without waking the combiner.
HOLDER, OPEN, DEFERRED = range(3)

_NOBODY, _COMBINER = 0, 1
"""Holders. Further ones are cells."""


class CombinerLock:
    """A POSIX record lock on the arena's file. When its holder dies the kernel releases it, and `HOLDER` stays set."""

    def __init__(self, arena: Arena, cell: int | None = None) -> None:
        """For a cell, or else for the combiner."""
        self._fd = arena.fd
        self._place = arena.geometry.members + len(arena.config.devices)  # behind the locks of queues and devices
        self._words = arena.combining
        self._name = _COMBINER if cell is None else _COMBINER + 1 + cell

    def acquire(self) -> bool:
        """Wait for the lock, as the combiner; returns whether its last holder released it."""
        self._words[DEFERRED] = 0  # before the system call, and so before any report is read
        fcntl.lockf(self._fd, fcntl.LOCK_EX, 1, self._place)
        released = self._words[HOLDER] == _NOBODY
        self._words[HOLDER] = self._name
        return released

    def release(self, *, open_to_cells: bool) -> None:
        """Release it, as the combiner, and say whether cells may hold it until the combiner wakes."""
        self._words[OPEN] = open_to_cells
        self.release_as_cell()

    def acquire_as_cell(self) -> bool:
        """Take the lock if cells may hold it now; else the combiner is awake, or has to be woken."""
        try:
            fcntl.lockf(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, self._place)
        except OSError:
            if self._words[HOLDER] == _COMBINER:
                return False
            fcntl.lockf(self._fd, fcntl.LOCK_EX, 1, self._place)  # another cell has it, for microseconds
        if self._words[HOLDER] != _NOBODY or not self._words[OPEN]:
            fcntl.lockf(self._fd, fcntl.LOCK_UN, 1, self._place)
            return False
        self._words[HOLDER] = self._name
        return True

    def release_as_cell(self) -> None:
        """Release it."""
        self._words[HOLDER] = _NOBODY
        fcntl.lockf(self._fd, fcntl.LOCK_UN, 1, self._place)


# Adds up the members of a cascade's stage when the last of them is there.
#
# Requests of a cascade become shorter from stage to stage: to add a few rows of each, member by member, takes many calls
# of NumPy. What is complete at once is added with a few.


_ARRIVED = bytes([ARRIVED])


class LateSums:
    """For requests of several rows; see `Combiner` for those of one."""

    def __init__(self, arena: Arena, accumulators: OutputAccumulators) -> None:
        self._rows = arena.geometry.rows
        self._columns = arena.status
        self._status = arena.status.reshape(-1).data
        self._remaining = arena.requests.remaining.data
        self._base, self._row_count = arena.requests.base.data, arena.requests.row_count.data
        self._accumulators = accumulators

    @staticmethod
    def of(arena: Arena, accumulators: OutputAccumulators) -> LateSums | None:
        """None without a cascade, and where other processes add up some members, or some are shadows."""
        config = arena.config
        apart = not (config.remotes or config.folds or config.shard or any(member.shadow for member in config.members))
        cascade = config.combination.cascade is not None
        return LateSums(arena, accumulators) if cascade and apart and accumulators.streaming else None

    def note(self, member: int, entries: Iterable[Sequence[int]]) -> list[int]:
        """Rows of a member have arrived; returns the requests that are complete with them."""
        status, remaining, offset, complete = self._status, self._remaining, member * self._rows, []
        for slot, row, count, _ in entries:
            first = offset + row
            status[first : first + count] = _ARRIVED * count
            remaining[slot] = left = remaining[slot] - count
            if not left:
                complete.append(slot)
        return complete

    def add_up(self, slots: Sequence[int]) -> Rows:
        """Add up the members that were asked for these requests; returns their rows."""
        by_members: dict[bytes, list[int]] = {}
        for slot in slots:
            by_members.setdefault(self._columns[:, self._base[slot]].tobytes(), []).append(slot)
        for codes, alike in by_members.items():
            members = [member for member, code in enumerate(codes) if code == ARRIVED]
            self._accumulators.add_together(rows := self._rows_of(alike), members)
        return rows if len(by_members) == 1 else self._rows_of(slots)

    def _rows_of(self, slots: Sequence[int]) -> slice | NDArray[np.integer]:
        return entry_rows(np.array([(slot, self._base[slot], self._row_count[slot], 0) for slot in slots], np.uint32))


_FEW = 16
"""Up to so many reports are processed faster one by one than together by numpy."""
_MANY_ROWS = 16
"""From so many rows a report on, reports are processed one by one as well: slices need no index arrays."""


class Combiner:
    """Processes the members' reports, and publishes completions for the gateways."""

    def __init__(self, arena: Arena, models: Mapping[str, FetchedModel]) -> None:
        self._arena = arena
        self._config = config = arena.config
        self._combined = [i for i, member in enumerate(config.members) if not member.shadow]
        self._place = {member: place for place, member in enumerate(self._combined)}
        geometry = arena.geometry
        self._members_of_rings = [
            [geometry.member_of[each] for each in geometry.computed[reporter]] for reporter in geometry.reporters
        ]
        remotes = {remote.name for remote in config.remotes}
        self._shared_rings = {i for i, cell in enumerate(config.cells) if cell.device in remotes} | {len(config.cells)}
        """Report rings that several members share: their entries name the member."""
        self._accumulators = OutputAccumulators(arena, self._combined, models)
        self._fixed = self._accumulators.fixed
        self.streaming = self._accumulators.streaming
        """Whether members are accumulated as they arrive."""
        self._add = self._accumulators.add
        self._late = LateSums.of(arena, self._accumulators)
        self._at_once = self.streaming and config.shard is None
        """Whether requests that one cell has computed with all members may be combined in one go."""
        self._status = arena.status.reshape(-1).data
        self._remaining = arena.requests.remaining.data
        self._row_count = arena.requests.row_count.data
        self._every_slot = np.arange(arena.geometry.slots, dtype=np.uint32)
        self._completions = CompletionTracker(arena, self._accumulators, self._combined)

    def turn(self) -> Sequence[int]:
        """Process all reports and controls; returns the gateways that have something to read."""
        for index, reports in enumerate(self._arena.reports):
            if not (waiting := len(reports)):
                continue
            entries = reports.peek(waiting)
            if index in self._shared_rings:
                self._process_named(entries)
            else:
                self._process(self._members_of_rings[index], entries)
            reports.head += waiting
        for controls in self._arena.controls:
            if waiting := len(controls):
                for slot, generation, operation, _ in controls.peek(waiting).tolist():
                    self._completions.handle_control(slot, generation, operation)
                controls.head += waiting
        return self.publish()

    def process_lone_row(self, cell: int) -> bool:
        """Process the report of one cell, if there is but one, and it says that a request's only row is there."""
        reports = self._arena.reports[cell]
        if len(reports) != 1 or any(map(len, self._arena.controls)):
            return False
        slot, row, count, code = reports.peek(1)[0].tolist()
        if code != ARRIVED or self._row_count[slot] != 1:
            return False
        for member in self._members_of_rings[cell]:
            self._process_single(member, slot, row, count, code)
        reports.head += 1
        return True

    def process_whole_rows(self, cell: int) -> bool:
        """The same for any number of requests; for the cell of a fold of all members, whose reports complete them."""
        reports = self._arena.reports[cell]
        if not (waiting := len(reports)):
            return True  # the combiner was faster
        words = reports.peek(waiting).reshape(-1).tolist()
        if any(map(len, self._arena.controls)) or max(words[ROW_COUNT::WORDS]) > 1 or not self._whole(words):
            return False
        self._process_whole(words)
        reports.head += waiting
        return True

    @property
    def regular(self) -> bool:
        """Whether all that is known of requests of one row is in the arena."""
        return not self._completions.closed_count and not self._completions.irregular

    def waiting(self) -> bool:
        """Whether there are reports or controls to process."""
        return any(map(len, self._arena.reports)) or any(map(len, self._arena.controls))

    def recover(self) -> None:
        """Take over from a combiner that died: process its reports, then accumulate every open request again."""
        arena = self._arena
        for index, reports in enumerate(arena.reports):
            if waiting := len(reports):
                for entry in reports.peek(waiting):
                    for member in self._members(index, entry):
                        arena.status[member, entry_rows(entry[None])] = _code(entry)
                reports.head += waiting
        for slot in np.flatnonzero(arena.requests.flags & ACTIVE).tolist():
            self._completions.resume(slot)

    def publish(self) -> Sequence[int]:
        """Tell each gateway which of its requests are complete; returns those that have something to read."""
        if not self._completions.completions:
            return ()
        blob, rings = b"".join(self._completions.completions), self._arena.completions
        self._completions.completions.clear()
        if len(rings) == 1:
            rings[0].push(blob)
            return (0,)
        own_slots, words = self._arena.geometry.slots // len(rings), memoryview(blob).cast("I")
        owners = [slot // own_slots for slot in words[SLOT::WORDS]]
        told = sorted(set(owners))
        if len(told) == 1:  # mostly
            rings[told[0]].push(blob)
            return told
        records = np.frombuffer(blob, np.uint32).reshape(-1, WORDS)
        for gateway in told:
            rings[gateway].push(records[np.equal(owners, gateway)].tobytes())
        return told

    # -- reports ------------------------------------------------------------------------------------------------------

    def _process(self, members: Sequence[int], entries: Entries) -> None:
        """The reports of one cell, on its member, or on all members of its fold but where one is named."""
        if self._at_once and len(members) == len(self._config.members):
            words = entries.reshape(-1).tolist()
            if self._whole(words):
                self._process_whole(words)
                return
        if len(members) > 1 and (named := entries[:, CODE] >> MEMBER_SHIFT).any():
            entries = entries.copy()
            entries[:, CODE] &= CODE_MASK
            for member in members:
                self._process_one(member, entries[(named == 0) | (named == member + 1)])
            return
        for member in members:
            self._process_one(member, entries)

    def _whole(self, words: list[int]) -> bool:
        """Whether nothing is wrong with these requests, and each is reported with all its rows."""
        codes, row_count = words[CODE::WORDS], self._row_count
        return (
            self.regular
            and codes.count(ARRIVED) == len(codes)
            and [row_count[slot] for slot in words[SLOT::WORDS]] == words[ROW_COUNT::WORDS]
        )

    def _process_whole(self, words: list[int]) -> None:
        """Whole requests that all members have answered together: nothing is accumulated in between."""
        slots, found = words[SLOT::WORDS], entry_rows_from_words(words)
        rows = np.array(found, np.intp) if isinstance(found, list) else found
        self._arena.status[:, rows] = ARRIVED
        for slot in slots:
            self._remaining[slot] = 0
        self._accumulators.combine_all(rows)
        self._completions.done(slots)

    def _process_one(self, member: int, entries: Entries) -> None:
        if self._late is not None:
            self._process_staged(self._late, member, entries)
        elif self.streaming and (len(entries) <= _FEW or entries[:, ROW_COUNT].sum() >= _MANY_ROWS * len(entries)):
            self._process_few(member, entries.tolist())
        else:
            self._process_member(member, entries)

    def _process_staged(self, late: LateSums, member: int, entries: Entries) -> None:
        """In a cascade: a lone row is added as it arrives, since cells may do so as well, and others together."""
        words, row_count = entries.tolist(), self._row_count
        if not self.regular or any(code != ARRIVED for *_, code in words):
            self._process_member(member, entries)
            return
        if lone := [entry for entry in words if row_count[entry[SLOT]] == 1]:
            self._process_few(member, lone)
            words = [entry for entry in words if row_count[entry[SLOT]] != 1]
        self._complete_late(late, late.note(member, words))

    def _complete_late(self, late: LateSums, slots: list[int]) -> None:
        if slots:
            self._complete(np.array(slots, np.uint32), late.add_up(slots))

    def _process_named(self, entries: Entries) -> None:
        """Reports that name their members: those of the supervisor, and of a remote, whose members arrive together."""
        members = entries[:, CODE] >> MEMBER_SHIFT
        parts = [(m, entries[members == m]) for m in np.unique(members).tolist()]
        for member, part in parts:
            part[:, CODE] &= CODE_MASK
            # Before any request is completed: one member's rows may hold the sum of all.
            self._arena.status[member, entry_rows(part)] = np.repeat(part[:, CODE], part[:, ROW_COUNT])
        for member, part in parts:
            self._process_member(member, part)

    def _process_member(self, member: int, entries: Entries) -> None:
        if not self._regular(entries):
            for entry in entries:
                self._process_irregular(member, entry)
        elif not self._fixed:
            self._process_all(member, entries)
        else:
            single = self._arena.requests.row_count.take(entries[:, SLOT]) == 1
            if np.logical_and.reduce(single):
                self._process_single_rows(member, entries)
            else:
                if np.logical_or.reduce(single):
                    self._process_single_rows(member, entries[single])
                self._process_all(member, entries[~single])

    def _regular(self, entries: Entries) -> bool:
        """Whether all rows arrived, and no request among them needs to be decided on by itself."""
        if (entries[:, CODE] != ARRIVED).any():
            return False
        slots = entries[:, SLOT]
        if self._completions.closed_count and self._completions.closed[slots].any():
            return False
        return not self._completions.irregular or self._completions.irregular.isdisjoint(slots.tolist())

    def _process_few(self, member: int, entries: list[list[int]]) -> None:
        """A few reports, or some of many rows: with few numpy calls if nothing is wrong."""
        row_count, remaining, status = self._row_count, self._remaining, self._status
        plain = len(entries) > 1 and not self._completions.closed_count and not self._completions.irregular
        place = self._place.get(member) if plain else None
        if place is None or any(code != ARRIVED or row_count[slot] != 1 for slot, _, _, code in entries):
            for entry in entries:
                self._process_single(member, *entry)
            return
        all_members = len(self._combined)
        offset = member * self._arena.geometry.rows
        fresh, last = [], []
        for slot, row, _, _ in entries:
            left = remaining[slot]
            remaining[slot] = left - 1
            status[offset + row] = ARRIVED
            fresh.append(left == all_members)
            if left == 1:
                last.append((slot, row))
        rows = np.array([row for _, row, _, _ in entries], np.intp)
        self._add(rows, fresh[0] if len(set(fresh)) == 1 else np.array(fresh), member, place)
        if last:
            complete = np.array(last, np.uint32)
            self._complete(complete[:, SLOT], complete[:, FIRST_ROW])

    def _process_single(self, member: int, slot: int, row: int, count: int, code: int) -> None:
        """One report, of a lone client's request or of many rows: with few numpy calls if nothing is wrong."""
        plain = code == ARRIVED and not self._completions.closed_count and not self._completions.irregular
        place = self._place.get(member) if plain else None
        if place is None:
            self._process_member(member, np.array([[slot, row, count, code]], np.uint32))
            return
        remaining = self._remaining[slot]
        self._remaining[slot] = remaining - count
        rows = slice(row, row + count)
        if self._row_count[slot] == 1:
            self._status[member * self._arena.geometry.rows + row] = ARRIVED
            self._add(rows, remaining == len(self._combined), member, place)
        else:
            self._arena.status[member, rows] = ARRIVED
            self._add(rows, self._first(rows), member, place)
            self._completions.accumulated[rows] += 1
            if remaining == count:
                rows = self._arena.requests.rows(slot)
                self._completions.accumulated[rows] = 0
        if remaining == count:
            self._complete(self._every_slot[slot : slot + 1], rows)

    def _first(self, rows: Rows) -> bool | NDArray[np.bool_]:
        """Which rows have accumulated nothing yet; a bool where that is so for all or none of them."""
        counts = self._completions.accumulated[rows]
        if not counts.any():
            return True
        return False if counts.all() else counts == 0

    def _process_single_rows(self, member: int, entries: Entries) -> None:
        """The fast path: requests of one row. Few and cheap calls: for small models this is most of the work."""
        slots, rows = entries[:, SLOT], entries[:, FIRST_ROW]
        self._arena.status[member][rows] = ARRIVED
        place = self._place.get(member)
        if place is None:
            self._arena.requests.shadow_remaining[slots] -= 1
            return
        remaining = self._arena.requests.remaining.take(slots)
        self._arena.requests.remaining[slots] = remaining - 1
        least, most, all_members = remaining.min(), remaining.max(), len(self._combined)
        # A request of one row has accumulated nothing exactly if all members remain.
        if self.streaming:
            self._add(rows, least == all_members or (most == all_members and remaining == all_members), member, place)
        if most == 1:
            self._complete(slots, rows)
        elif least == 1:
            last = remaining == 1
            self._complete(slots[last], rows[last])

    def _process_all(self, member: int, entries: Entries) -> None:
        """Segments of requests of any number of rows."""
        if self._late is not None:
            self._complete_late(self._late, self._late.note(member, entries.tolist()))
            return
        arena = self._arena
        rows = entry_rows(entries)
        arena.status[member][rows] = ARRIVED
        slots, counts = entries[:, SLOT], entries[:, ROW_COUNT].astype(np.int32)
        if len(slots) > 1:
            # Several segments of one request: numpy would decrement its counters only once.
            slots, inverse = np.unique(slots, return_inverse=True)
            counts = np.bincount(inverse, counts).astype(np.int32)
        place = self._place.get(member)
        if place is None:
            arena.requests.shadow_remaining[slots] -= counts
            return
        if self.streaming:
            self._add(rows, self._first(rows), member, place)
            self._completions.accumulated[rows] += 1
        remaining = arena.requests.remaining[slots] - counts
        arena.requests.remaining[slots] = remaining
        complete = slots[remaining == 0]
        if len(complete):
            spans = np.empty((len(complete), WORDS), np.uint32)
            spans[:, FIRST_ROW], spans[:, ROW_COUNT] = arena.requests.base[complete], arena.requests.row_count[complete]
            rows = entry_rows(spans)
            self._completions.accumulated[rows] = 0
            self._complete(complete, rows)

    def _complete(self, slots: NDArray[np.uint32], rows: Rows) -> None:
        """Complete requests for which the rows of every combined member have arrived."""
        if not self._fixed or not self._accumulators.finalise(rows):
            for slot in slots.tolist():
                self._completions.decide(slot)
            return
        if len(slots) <= _FEW and len(self._combined) == len(self._config.members):
            self._completions.done(slots.tolist())
        else:
            self._completions.done_in_bulk(slots)

    def _process_irregular(self, member: int, entry: NDArray[np.uint32]) -> None:
        """The slow path: one report with any code, of a request in any state."""
        arena = self._arena
        slot, count = int(entry[SLOT]), int(entry[ROW_COUNT])
        arena.status[member, entry_rows(entry[None])] = _code(entry)
        (arena.requests.remaining if member in self._place else arena.requests.shadow_remaining)[slot] -= count
        if self._completions.closed[slot]:
            self._completions.release_settled(slot)
        else:
            self._completions.irregular.add(slot)
            self._completions.decide(slot)

    def _members(self, index: int, entry: NDArray[np.uint32]) -> Sequence[int]:
        """The members that a report is about; the upper half of its code may name one."""
        named = int(entry[CODE]) >> MEMBER_SHIFT
        if index in self._shared_rings:
            return (named,)
        return (named - 1,) if named else self._members_of_rings[index]


def _code(entry: NDArray[np.uint32]) -> int:
    return int(entry[CODE]) & CODE_MASK


# Lone rows are combined by the cells that report them: waking the combiner would cost more than the work.
#
# A cell that computes all members as one does so for whole batches of them, since nobody else has a part in the answers.
# All this is for requests of one row with which nothing is wrong. All that is known of those is in the arena, so any
# process may accumulate any member's row; the one that adds the last member tells its gateway.


class InlineCombiner:
    """Combines what one cell has reported, in its own process."""

    def __init__(self, arena: Arena, doorbells: Doorbells, cell: int, combiner: Combiner) -> None:
        self._combiner = combiner
        self._lock = CombinerLock(arena, cell)
        self._words = arena.combining
        self._gateways = doorbells.gateways
        self._cell = cell
        self._whole = len(arena.geometry.computed[cell]) == len(arena.config.members)
        """Whether its reports are all that a request waits for."""

    @staticmethod
    def of(arena: Arena, doorbells: Doorbells, cell: int) -> InlineCombiner | None:
        """None where the rule needs all members at once, or there are shadows, which only the combiner tracks."""
        config = arena.config
        if config.combination.rule is Rule.STACKING or any(member.shadow for member in config.members):
            return None
        combiner = Combiner(arena, {})
        return InlineCombiner(arena, doorbells, cell, combiner) if combiner.streaming else None

    def combine(self, requests: int) -> bool:
        """Combine what the cell has just reported on so many; returns False if the combiner has to be woken."""
        if requests > 1 and not self._whole:
            return False
        if not self._lock.acquire_as_cell():
            return False
        combine = self._combiner.process_whole_rows if self._whole else self._combiner.process_lone_row
        processed = combine(self._cell)
        completed = self._combiner.publish() if processed else ()
        self._lock.release_as_cell()
        # Only now: who wakes may take this core at once. For a cell that dies before, the supervisor rings.
        for gateway in completed:
            ring(self._gateways[gateway])
        # Another member's report may be all that is missing, and wait for the combiner.
        return bool(completed) or (processed and not self._words[DEFERRED])


# The main loop of the combination process: runs the combiner, and wakes gateways for completions.


_POLL_SECONDS = 0.001
_MAX_SLEEP_SECONDS = 0.25
"""Seconds of sleep. A cell skips the wake-up while another member still has to report on the same requests; if that one
skips it by mistake or dies, its reports wait no longer than this."""
_SPIN_RETRY_TURNS = 16
"""Turns after which lingering is tried again where the last time no work came."""


def run_combination(arena: Arena, doorbells: Doorbells, models: Mapping[str, FetchedModel]) -> int:
    """Run the combination process.

    Args:
        arena: The ensemble's arena.
        doorbells: One for each process that sleeps.
        models: Holds the stacking model's file under its reserved name, where the rule asks for one.
    """
    lock = CombinerLock(arena)
    lock.acquire()
    combiner = _recover_combiner(arena, doorbells, models)
    arena.service_pids[SERVICES.index("combiner")] = os.getpid()
    pays, turns = True, 0
    while True:
        completed = combiner.turn()
        for gateway in completed:
            ring(doorbells.gateways[gateway])
        arena.combiner_busy_since[0] = 0
        if completed and doorbells.spins and (pays or turns % _SPIN_RETRY_TURNS == 0):
            pays = spin_wait(combiner.waiting)
        turns += 1
        if not combiner.waiting():
            lock.release(open_to_cells=combiner.regular)
            wait_for_ring_timeout(_MAX_SLEEP_SECONDS, doorbells.combiner)
            if not lock.acquire():  # a cell has died while it held the lock
                combiner = _recover_combiner(arena, doorbells, models)
        arena.combiner_busy_since[0] = time.monotonic_ns()


def _recover_combiner(arena: Arena, doorbells: Doorbells, models: Mapping[str, FetchedModel]) -> Combiner:
    """A combiner that goes on where another process ended."""
    try:
        combiner = Combiner(arena, models)
    except EnsembleError as error:
        arena.combiner_error.set(str(error))
        raise
    # Until a gateway has read the last combiner's completions, the request table does not say what is answered.
    while unread := gateways_with_unread_completions(arena):
        for gateway in unread:
            ring(doorbells.gateways[gateway])
        time.sleep(_POLL_SECONDS)
    arena.combiner_busy_since[0] = time.monotonic_ns()
    combiner.recover()
    return combiner


def gateways_with_unread_completions(arena: Arena) -> list[int]:
    """The gateways that run and have completions to read. One that has died hears of all its requests again."""
    pids = [arena.service_pids[arena.services.index(role)] for role in gateway_roles(arena.geometry.gateways)]
    return [gateway for gateway, pid in enumerate(pids) if pid and len(arena.completions[gateway])]
