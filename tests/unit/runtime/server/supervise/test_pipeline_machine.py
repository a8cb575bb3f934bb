"""A state machine that runs the whole pipeline in one thread against a reference model, with deaths at any step."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from random import Random
from typing import Any

import numpy as np
import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule, run_state_machine_as_test

from ensemble_runtime.config import Combination
from ensemble_runtime.models.combine.disagreement import disagreement
from ensemble_runtime.server.combiner import Combiner, CombinerLock, InlineCombiner, gateways_with_unread_completions
from ensemble_runtime.server.dispatch.batching import Batcher
from ensemble_runtime.server.dispatch.leases import RowLease
from ensemble_runtime.server.dispatch.port import (
    COMPLETE,
    InferenceOutcome,
    OutcomeKind,
    OverloadedError,
    RequestOptions,
)
from ensemble_runtime.server.shm.arena import gateway_roles
from ensemble_runtime.server.shm.codes import (
    ARRIVED,
    BAD_SHAPE,
    CANCELLED,
    NOT_FINITE,
    RAISED,
    READY,
    SKIPPED,
    STARTING,
)
from ensemble_runtime.server.shm.doorbells import ring, wait_for_ring
from ensemble_runtime.server.shm.rings import view_packed_rows
from ensemble_runtime.server.supervise import recovery
from support.stepped_pipeline import DiedError, MortalCell, SteppedLoop, arena_of, make_config, mortal, rung

ROWS, SLOTS, TIMEOUT = 12, 5, 8.0
EXAMPLES = settings().max_examples
CODES = [ARRIVED] * 6 + [RAISED, NOT_FINITE, BAD_SHAPE]
B, C = 2, 3
"""The cells of the members that have only one."""
NOBODY: Any = None
"""Placeholder for a dead gateway."""


@dataclass(eq=False)
class Request:
    """The reference model's record of one request."""

    gateway: int
    lease: RowLease
    values: np.ndarray
    needed: int
    quorum_at: float
    times_out_at: float
    disagreement: bool
    outcomes: list[InferenceOutcome] = field(default_factory=list)
    cancelled: bool = False
    arrived: dict[int, set[int]] = field(default_factory=lambda: defaultdict(set))
    failed: dict[int, set[int]] = field(default_factory=lambda: defaultdict(set))

    def complete(self, member: int) -> bool:
        return len(self.arrived[member]) == self.lease.rows


class Pipeline(RuleBasedStateMachine):
    """Every rule is a step of one process; nothing moves by itself."""

    def __init__(self) -> None:
        super().__init__()
        self.stack = ExitStack()

    @initialize(
        variable=st.booleans(),
        combination=st.sampled_from(["Mean", "Median", "WeightedMean"]),
        shadow=st.sampled_from([None, "a", "b", "c"]),
        quorum=st.booleans(),
        gateways=st.integers(1, 2),
    )
    def start(self, variable: bool, combination: str, shadow: str | None, quorum: bool, gateways: int) -> None:
        serving: dict[str, Any] = {"queueRows": ROWS, "queueRequests": SLOTS, "timeoutMs": TIMEOUT * 1e3}
        serving["gateways"] = gateways
        if quorum:
            serving["quorum"] = {"minMembers": 1 if shadow else 2, "deadlineMs": 2000}
        tensor = {"datatype": "FP32", "shape": [-1 if variable else 3], "maxLength": 3}
        self.config = make_config(
            members=[{"name": m, "weight": w, "shadow": m == shadow} for m, w in (("a", 1.0), ("b", 2.0), ("c", 5.0))],
            inputs=[{"name": "x", **tensor}],
            outputs=[{"name": "y", **tensor}],
            combination={"rule": combination, "predictions": "Values"},
            serving=serving,
        )
        self.variable = variable
        self.arena, self.doorbells = self.stack.enter_context(arena_of(self.config))
        self.combined = [m for m, member in enumerate(self.config.members) if not member.shadow]
        self.cells = [MortalCell(self.arena, cell) for cell in range(len(self.config.cells))]
        self.alive = [True] * len(self.cells)
        self.awake = [True] * len(self.cells)
        self.in_flight: list[np.ndarray | None] = [None] * len(self.cells)
        for cell in range(len(self.cells)):
            self.arena.state[cell] = READY
        self.lone_rows = [InlineCombiner.of(self.arena, self.doorbells, cell) for cell in range(len(self.cells))]
        self.lock = CombinerLock(self.arena)
        self.inputs_seen = 0
        self.loops, self.batchers = [SteppedLoop() for _ in range(gateways)], [NOBODY] * gateways
        self.requests: list[Request] = []
        self.answered: list[tuple[Request, InferenceOutcome]] = []
        for gateway in range(gateways):
            self.start_gateway(gateway)
        self.start_combiner()

    @property
    def batcher(self) -> Batcher:
        return self.batchers[0]

    def start_gateway(self, gateway: int) -> None:
        self.batchers[gateway] = Batcher(self.arena, self.doorbells, self.loops[gateway], gateway)
        self.tell_pid(gateway, 1)

    def tell_pid(self, gateway: int, pid: int) -> None:
        arena = self.arena
        arena.service_pids[arena.services.index(gateway_roles(len(self.batchers))[gateway])] = pid

    def start_combiner(self) -> None:
        # If the combiner waits for a dead gateway, the supervisor kills it and cancels that gateway's requests.
        for gateway, batcher in enumerate(self.batchers):
            if batcher is NOBODY and gateway in gateways_with_unread_completions(self.arena):
                self.bury_gateway(gateway)
                return
        # As `run_combination` begins.
        self.combiner = Combiner(self.arena, {})
        self.lock.acquire()
        while unread := gateways_with_unread_completions(self.arena):
            for gateway in unread:
                ring(self.doorbells.gateways[gateway])
                self.read_completions(gateway)
        self.combiner.recover()
        self.combine()

    # -- the gateways -------------------------------------------------------------------------------------------------

    @rule(
        gateway=st.integers(0, 1),
        rows=st.integers(1, 5),
        length=st.integers(1, 3),
        priority=st.integers(0, 1),
        asks=st.booleans(),
        times=st.tuples(st.none() | st.floats(1, 20), st.none() | st.floats(0.5, 4)),
        min_members=st.none() | st.integers(1, 3),
        age=st.just(0.0) | st.floats(0.001, 5),
    )
    def submit(
        self,
        rows: int,
        length: int,
        priority: int,
        asks: bool,
        times: Any,
        min_members: int | None,
        age: float = 0.0,
        gateway: int = 0,
    ) -> None:
        gateway %= len(self.batchers)
        batcher, loop = self.batchers[gateway], self.loops[gateway]
        if batcher is NOBODY:
            return
        shape = (length if self.variable else 3,)
        free, slots = batcher._rows.free, len(batcher._slots)
        try:
            lease = batcher.lease(rows, [shape])
        except OverloadedError:
            assert not slots or free < ROWS, "refused although everything was free"
            return
        values = (np.arange(rows * shape[0]) + 100.0 * self.inputs_seen).reshape(rows, *shape).astype("f4")
        self.inputs_seen += 1
        np.frombuffer(lease.input(0), "f4").reshape(values.shape)[...] = values
        timeout, deadline = times
        serving, arrival = self.config.serving, loop.time() - age
        patience = min(deadline or (serving.quorum.deadline_ms / 1e3 if serving.quorum else np.inf), timeout or TIMEOUT)
        needed = min_members or (serving.quorum.min_members if serving.quorum else len(self.combined))
        request = Request(
            gateway,
            lease,
            values,
            min(needed, len(self.combined)),
            arrival + patience,
            arrival + (timeout or TIMEOUT),
            asks,
        )
        options = RequestOptions(priority, timeout, min_members, deadline, asks, age=age)
        batcher.submit(lease, options, lambda outcome: self.answered.append((request, outcome)))
        self.requests.append(request)

    @rule(gateway=st.integers(0, 1))
    def flush(self, gateway: int = 0) -> None:
        self.loops[gateway % len(self.loops)].run_soon()

    @rule(gateway=st.integers(0, 1))
    def read_completions(self, gateway: int = 0) -> None:
        self.loops[gateway % len(self.loops)].read()
        self.check_the_answered()

    @rule(seconds=st.floats(0.01, 3))
    def let_time_pass(self, seconds: float) -> None:
        for loop in self.loops:
            loop.advance(seconds)
            self.check_the_answered()

    @rule(data=st.data())
    def cancel(self, data: st.DataObject) -> None:
        self.cancel_one(lambda requests: data.draw(st.sampled_from(requests)))

    def cancel_one(self, choose: Callable[[list[Request]], Request]) -> None:
        if waiting := [r for r in self.requests if not r.outcomes]:
            request = choose(waiting)
            request.cancelled = True
            self.batchers[request.gateway].cancel(request.lease)
            self.requests.remove(request)

    @rule(data=st.data())
    def release(self, data: st.DataObject) -> None:
        self.release_one(lambda requests: data.draw(st.sampled_from(requests)))

    def release_one(self, choose: Callable[[list[Request]], Request]) -> None:
        if ended := [r for r in self.requests if r.outcomes]:
            self.finish(choose(ended))

    def finish(self, request: Request) -> None:
        self.check_numbers(request)  # the output must not be overwritten while the lease is held
        self.batchers[request.gateway].release(request.lease)
        self.requests.remove(request)

    @rule(luck=st.integers(0, 5), die_before_write=st.none() | st.integers(0, 30), gateway=st.integers(0, 1))
    def gateway_dies(self, luck: int, die_before_write: int | None, gateway: int) -> None:
        """Kill a gateway between two iterations of its loop, or in the middle of a send."""
        gateway %= len(self.batchers)
        batcher, loop = self.batchers[gateway], self.loops[gateway]
        if luck < 5 or batcher is NOBODY:
            return
        if die_before_write is not None:
            with suppress(DiedError), mortal(batcher, die_before_write):
                loop.run_soon()
        loop.close()
        self.batchers[gateway] = NOBODY
        self.requests = [request for request in self.requests if request.gateway != gateway]

    @rule(gateway=st.integers(0, 1), at_once=st.booleans())
    def bury_gateway(self, gateway: int, at_once: bool = True) -> None:
        """The supervisor finds a dead gateway; a new one may have to wait before it starts."""
        gateway %= len(self.batchers)
        if self.batchers[gateway] is not NOBODY:
            return
        self.tell_pid(gateway, 0)
        recovery.cancel_orphaned_requests(self.arena, self.doorbells, gateway)
        if at_once:
            self.start_gateway(gateway)
        self.start_combiner()

    # -- cells --------------------------------------------------------------------------------------------------------

    @rule(cell=st.integers(0, 3), die_before_write=st.sampled_from([None] * 12 + [0, 1, 2, 3, 4, 5]))
    def take(self, cell: int, die_before_write: int | None) -> None:
        """Run one iteration of a prediction process's loop."""
        if not self.alive[cell] or self.in_flight[cell] is not None:
            return
        if not self.awake[cell]:
            if not rung(self.doorbells.processes[cell]):
                return
            wait_for_ring(self.doorbells.processes[cell])
            self.awake[cell] = True
        try:
            self.in_flight[cell] = self.cells[cell].take(die_before_write)
        except DiedError:
            self.alive[cell] = False
            return
        if self.in_flight[cell] is None:
            self.arena.idle[cell] = 1
            self.awake[cell] = False
        else:
            limit = self.config.cells[cell].batch_size
            assert 0 < self.in_flight[cell][:, 2].sum() <= limit, "a batch beyond the cell's batch size"

    @rule(
        cell=st.integers(0, 3),
        die_before_write=st.sampled_from([None] * 6 + [0, 1, 2]),
        dies=st.sampled_from(["no"] * 9 + ["at once", "before it publishes", "before it releases"]),
        data=st.data(),
    )
    def report(self, cell: int, die_before_write: int | None, data: st.DataObject, dies: str = "no") -> None:
        self.report_with(cell, die_before_write, lambda: data.draw(st.sampled_from(CODES)), dies)

    def report_with(self, cell: int, die_before_write: int | None, code: Callable[[], int], dies: str) -> None:
        entries = self.in_flight[cell]
        if entries is None or not self.alive[cell]:
            return
        self.compute(cell, entries, [code() for _ in entries])
        ring_ = self.arena.reports[cell]
        before = ring_.tail
        try:
            self.cells[cell].report(entries, die_before_write)
        except DiedError:
            self.alive[cell] = False
        if ring_.tail != before:
            self.note(self.cells[cell].consumer.member, entries)
        if self.alive[cell]:
            self.tell(cell, entries, dies)
            self.in_flight[cell] = None
            self.arena.idle[cell] = 1

    def tell(self, cell: int, entries: np.ndarray, dies: str = "no") -> None:
        """Combine in the cell after a report; the cell may die while it holds the combiner's lock."""
        arrived = (entries[:, 3] == ARRIVED).all()
        lone = self.lone_rows[cell] if arrived and len(entries) == 1 else None
        if lone is not None and dies != "no" and lone._lock.acquire_as_cell():
            if dies != "at once" and lone._combiner.process_inline(cell) and dies == "before it releases":
                lone._combiner.publish()
            lone._combiner._completions.completions.clear()
            self.alive[cell] = False
        elif lone is not None and lone.combine(1):
            return
        else:
            ring(self.doorbells.combiner)

    def compute(self, cell: int, entries: np.ndarray, codes: list[int]) -> None:
        member = self.cells[cell].consumer.member
        for entry, code in zip(entries, codes, strict=True):
            slot, first, count, _ = entry.tolist()
            if self.arena.requests.flags[slot] & CANCELLED:
                entry[3] = SKIPPED
                continue
            entry[3] = code
            shape = (int(self.arena.requests.input_shapes[slot, 0, 0]) if self.variable else 3,)
            base = int(self.arena.requests.base[slot])
            stride_in, stride_out = self.arena.geometry.input_strides[0], self.arena.geometry.output_strides[0]
            values = view_packed_rows(self.arena.inputs[0], stride_in, "<f4", shape, base, first, count)
            area = self.arena.member_outputs[member][0]
            self.arena.requests.output_shapes[slot, member, 0, :1] = shape
            view_packed_rows(area, stride_out, "<f4", shape, base, first, count)[...] = (
                values + 10 * member if code == ARRIVED else np.nan
            )

    def note(self, member: int, entries: np.ndarray) -> None:
        for slot, first, count, code in entries.tolist():
            for request in self.requests:
                lease = request.lease
                if lease.slot == slot and not lease.released:
                    assert lease.base <= first and first + count <= lease.base + lease.rows
                    rows = set(range(first, first + count))
                    already = request.arrived[member] | request.failed[member]
                    assert not rows & already, "reported twice"
                    (request.arrived if code == ARRIVED else request.failed)[member] |= rows

    @rule(cell=st.integers(0, 3), luck=st.integers(0, 3))
    def cell_dies(self, cell: int, luck: int) -> None:
        self.alive[cell] &= luck < 3

    @rule(cell=st.integers(0, 3))
    def reap(self, cell: int) -> None:
        """The supervisor finds a dead cell, requeues its entries and restarts it."""
        self.bury(cell)
        self.replace(cell)

    @rule(cell=st.integers(0, 3))
    def bury(self, cell: int) -> None:
        """Requeue a dead cell's entries without restarting it yet."""
        if self.alive[cell] or self.arena.state[cell] == STARTING:
            return
        self.arena.state[cell] = STARTING
        with self.noting(self.cells[cell].consumer.member):
            recovery.requeue_in_flight(self.arena, self.doorbells, cell)

    @rule()
    def look_after_queues(self) -> None:
        """Skip abandoned entries, as the supervisor does while a member has no worker."""
        for member in range(len(self.config.members)):
            with self.noting(member):
                recovery.skip_abandoned(self.arena, self.doorbells, member)

    @contextmanager
    def noting(self, member: int) -> Iterator[None]:
        """Record the supervisor's reports in the reference model."""
        supervisor = self.arena.reports[-1]
        before = supervisor.tail
        yield
        if lost := supervisor.tail - before:
            entries = np.array([supervisor.table[(before + i) % len(supervisor.table)] for i in range(lost)])
            entries[:, 3] &= 0xFFFF
            self.note(member, entries)

    @rule(cell=st.integers(0, 3))
    def replace(self, cell: int) -> None:
        """The new process is ready."""
        if self.arena.state[cell] != STARTING:
            return
        self.arena.state[cell] = READY
        self.cells[cell] = MortalCell(self.arena, cell)
        self.alive[cell] = self.awake[cell] = True
        self.in_flight[cell] = None
        self.arena.idle[cell] = 0

    # -- the combiner -------------------------------------------------------------------------------------------------

    @precondition(lambda self: rung(self.doorbells.combiner))
    @rule(dies=st.sampled_from(["no", "no", "after reading its doorbell", "before it publishes", "before it releases"]))
    def wake_combiner(self, dies: str) -> None:
        os.read(self.doorbells.combiner, 8)
        if not self.lock.acquire():  # a cell has died while it combined
            self.start_combiner()
            return
        if dies == "no":
            self.combine()
            return
        if dies == "before it publishes":
            self.combiner.publish = lambda: ()
        if dies != "after reading its doorbell":
            self.combiner.turn()
        self.start_combiner()

    def combine(self) -> None:
        """Run one iteration of the combiner, then sleep."""
        for gateway in self.combiner.turn():
            ring(self.doorbells.gateways[gateway])
        self.lock.release(open_to_cells=self.combiner.regular)

    @rule()
    def combiner_dies(self) -> None:
        self.start_combiner()

    # -- invariants ----------------------------------------------------------------------------------------------------

    def check_the_answered(self) -> None:
        answered, self.answered = self.answered, []
        for request, outcome in answered:
            self.check(request, outcome)

    def check(self, request: Request, outcome: InferenceOutcome) -> None:
        request.outcomes.append(outcome)
        assert len(request.outcomes) == 1, "answered twice"
        assert not request.cancelled, "answered after it was cancelled"
        names = [member.name for member in self.config.members]
        missing = {names.index(name) for name in outcome.missing if name != "combination"}
        assert missing <= set(self.combined)
        alive = [m for m in self.combined if not request.failed[m]]
        used = [m for m in self.combined if m not in missing]
        match outcome.verdict:
            case OutcomeKind.COMPLETE:
                assert not missing and all(request.complete(m) for m in self.combined)
            case OutcomeKind.PARTIAL:
                assert request.needed <= len(used) < len(self.combined)
                assert all(request.complete(m) for m in used)
                overdue = self.loops[request.gateway].time() >= request.quorum_at
                assert overdue or all(request.failed[m] for m in missing), "left before its deadline"
            case OutcomeKind.MEMBER_FAILED:
                assert len(alive) < request.needed
                assert missing and all(request.failed[m] for m in missing)
            case OutcomeKind.TIMED_OUT:
                assert self.loops[request.gateway].time() >= request.times_out_at
                assert outcome.missing and missing >= {m for m in self.combined if not request.complete(m)}
        self.check_numbers(request)

    def check_numbers(self, request: Request) -> None:
        outcome, lease = request.outcomes[0], request.lease
        if not outcome.answered:
            return
        used = [m for m in self.combined if self.config.members[m].name not in outcome.missing]
        members = np.stack([request.values + 10 * m for m in used])
        weights = [self.config.members[m].weight for m in used]
        expected = {
            "Mean": lambda: members.mean(axis=0),
            "Median": lambda: np.median(members, axis=0),
            "WeightedMean": lambda: np.average(members, axis=0, weights=weights),
        }[self.config.combination.rule.value]()
        np.testing.assert_allclose(lease.output(0), expected, rtol=1e-5)
        for m, values in zip(used, members, strict=True):
            np.testing.assert_array_equal(lease.member_output(self.config.members[m].name, 0), values)
        if request.disagreement:
            signals = np.stack(list(lease.disagreement().values()), axis=1)
            expected = disagreement(members, weights, Combination.model_validate({"predictions": "Values"}).predictions)
            np.testing.assert_allclose(signals, expected, rtol=1e-4)

    # -- teardown ------------------------------------------------------------------------------------------------------

    def work_off(self, cell: int) -> bool:
        """Do a healthy cell's next step; return whether there was one."""
        entries = self.in_flight[cell]
        if entries is not None:
            self.compute(cell, entries, [ARRIVED] * len(entries))
            self.cells[cell].report(entries)
            self.note(self.cells[cell].consumer.member, entries)
            self.in_flight[cell] = None
            self.arena.idle[cell] = 1
            self.tell(cell, entries)
            return True
        was_awake = self.awake[cell]
        self.take(cell, None)
        return was_awake or self.awake[cell]

    @rule(rounds=st.integers(1, 4))
    def everybody_goes_on(self, rounds: int) -> None:
        for _ in range(rounds):
            self.go_on()

    def go_on(self) -> bool:
        """Step every live process once without advancing the clock; return whether any made progress."""
        progress = sum(loop.run_soon() for loop in self.loops) > 0
        progress |= sum(self.work_off(cell) for cell in range(len(self.cells)) if self.alive[cell]) > 0
        if rung(self.doorbells.combiner):
            self.wake_combiner("no")
            progress = True
        progress |= sum(loop.read() for loop in self.loops) > 0
        self.check_the_answered()
        return progress

    def drain(self) -> None:
        while self.go_on():
            pass

    def teardown(self) -> None:
        if hasattr(self, "batchers"):
            for cell in range(len(self.cells)):
                self.reap(cell)
            for gateway in range(len(self.batchers)):
                self.bury_gateway(gateway)
            self.drain()
            assert all(request.outcomes for request in self.requests), "all are idle, and a request has no answer"
            for request in list(self.requests):
                self.finish(request)
            self.drain()
            for batcher, loop in zip(self.batchers, self.loops, strict=True):
                assert batcher.in_flight == 0
                assert batcher._rows.free == ROWS
                assert len(batcher._slots) == SLOTS
                loop.close()
        self.stack.close()


@pytest.mark.lengthy
def test_every_request_completes_once_and_correctly_despite_deaths() -> None:
    run_state_machine_as_test(
        Pipeline,
        settings=settings(
            max_examples=150,
            stateful_step_count=50,
            deadline=None,
            suppress_health_check=list(HealthCheck),
            phases=(Phase.generate, Phase.shrink),  # explaining a failure takes minutes
            report_multiple_bugs=False,
        ),
    )


# -- scenarios that random steps reach too rarely ----------------------------------------------------------------------


@pytest.fixture
def play() -> Iterator[Callable[..., Pipeline]]:
    """play(**start) returns an initialised machine, which is drained and checked after the test."""
    machines: list[Pipeline] = []

    def start(**options: Any) -> Pipeline:
        machine = Pipeline()
        machines.append(machine)
        machine.start(
            **{"variable": False, "combination": "Mean", "shadow": None, "quorum": False, "gateways": 1, **options}
        )
        return machine

    yield start
    for machine in machines:
        machine.teardown()


def steps_of(pipeline: Pipeline, draw: Random) -> dict[Callable[[], object], float]:
    """Return the machine's rules with random arguments, and their weights."""

    def rarely(*values: Any, mostly: Any = None) -> Any:
        return draw.choice(values) if draw.random() < 0.08 else mostly

    def cell() -> int:
        return draw.randrange(len(pipeline.cells))

    def submit() -> None:
        times, rows = (rarely(1.0, 20.0), rarely(0.5, 4.0)), draw.choice([1, 1, 2, 5])
        asks, age = rarely(True, mostly=False), rarely(0.1, 5.0, mostly=0.0)
        pipeline.submit(rows, draw.randint(1, 3), draw.randint(0, 1), asks, times, rarely(1, 2, 3), age, gateway())

    def gateway() -> int:
        return draw.randint(0, 1)

    def report() -> None:
        dies = rarely("at once", "before it publishes", "before it releases", mostly="no")
        pipeline.report_with(cell(), rarely(0, 1, 2), lambda: rarely(*CODES, mostly=ARRIVED), dies)

    def combine() -> None:
        if rung(pipeline.doorbells.combiner):
            ends = "after reading its doorbell", "before it publishes", "before it releases"
            pipeline.wake_combiner(rarely(*ends, mostly="no"))

    return {
        submit: 5,
        lambda: pipeline.flush(gateway()): 5,
        lambda: pipeline.read_completions(gateway()): 5,
        lambda: pipeline.take(cell(), rarely(*range(6))): 20,
        report: 20,
        combine: 5,
        lambda: pipeline.release_one(draw.choice): 5,
        lambda: pipeline.cancel_one(draw.choice): 1,
        lambda: pipeline.let_time_pass(draw.uniform(0.01, 3)): 0.5,
        pipeline.combiner_dies: 1,
        lambda: pipeline.gateway_dies(5, rarely(*range(30)), gateway()): 0.2,
        lambda: pipeline.bury_gateway(gateway(), draw.random() < 0.5): 2,
        lambda: pipeline.bury(cell()): 5,
        lambda: pipeline.replace(cell()): 5,
        pipeline.look_after_queues: 1,
    }


@pytest.mark.parametrize("seed", range(EXAMPLES // 4))
def test_invariants_hold_in_long_runs(seed: int, play: Callable[..., Pipeline]) -> None:
    """The damage from a fault shows only when its slot and rows are reused."""
    draw = Random(seed)
    pipeline = play(
        variable=draw.random() < 0.3,
        combination=draw.choice(["Mean", "Median", "WeightedMean"]),
        shadow=draw.choice([None, None, "a", "b", "c"]),
        quorum=draw.random() < 0.5,
        gateways=draw.randint(1, 2),
    )
    steps = steps_of(pipeline, draw)
    for _ in range(10):
        weights = [weight * draw.choice([0.1, 1, 1, 3]) for weight in steps.values()]
        for step in draw.choices([*steps], weights, k=300):
            step()
        for cell in range(len(pipeline.cells)):
            pipeline.reap(cell)
        for gateway in range(len(pipeline.batchers)):
            pipeline.bury_gateway(gateway)
        pipeline.drain()
        assert all(request.outcomes for request in pipeline.requests), "all are idle, and a request has no answer"


def ask(pipeline: Pipeline, rows: int = 2, gateway: int = 0) -> Request:
    pipeline.submit(rows=rows, length=3, priority=0, asks=False, times=(None, None), min_members=None, gateway=gateway)
    pipeline.flush(gateway)
    return pipeline.requests[-1]


def answer(pipeline: Pipeline, *members: str) -> None:
    """Let these members' cells process their queues, then run the combiner and the gateway."""
    for cell, found in enumerate(pipeline.config.cells):
        while found.member in members and pipeline.work_off(cell):
            pass
    listen(pipeline)


def listen(pipeline: Pipeline) -> None:
    if rung(pipeline.doorbells.combiner):
        pipeline.wake_combiner("no")
    pipeline.read_completions()


def test_request_in_flight_during_two_crashes_fails(play: Callable[..., Pipeline]) -> None:
    pipeline = play()
    request = ask(pipeline)
    answer(pipeline, "a", "c")
    for _ in range(2):
        pipeline.take(B, None)
        pipeline.alive[B] = False
        pipeline.reap(B)
    listen(pipeline)
    assert request.outcomes == [InferenceOutcome(OutcomeKind.MEMBER_FAILED, {"b": "died or hung on this request"})]
    assert not pipeline.cells[B].consumer.waiting()


def test_request_without_possible_quorum_fails_at_once(play: Callable[..., Pipeline]) -> None:
    pipeline = play()
    request = ask(pipeline)
    pipeline.take(B, None)
    entries = pipeline.in_flight[B]
    assert entries is not None
    pipeline.compute(B, entries, [NOT_FINITE])
    pipeline.cells[B].report(entries)
    pipeline.note(1, entries)
    pipeline.in_flight[B] = None
    ring(pipeline.doorbells.combiner)
    listen(pipeline)
    assert request.outcomes == [InferenceOutcome(OutcomeKind.MEMBER_FAILED, {"b": "returned NaN or infinity"})]


def test_report_is_processed_if_cell_dies_before_ringing(play: Callable[..., Pipeline]) -> None:
    pipeline = play()
    request = ask(pipeline)
    answer(pipeline, "a", "c")
    pipeline.take(B, None)
    entries = pipeline.in_flight[B]
    assert entries is not None
    pipeline.compute(B, entries, [ARRIVED])
    pipeline.cells[B].report(entries)
    pipeline.note(1, entries)
    pipeline.alive[B] = False
    pipeline.reap(B)
    listen(pipeline)
    assert [outcome.verdict for outcome in request.outcomes] == [OutcomeKind.COMPLETE]


def test_deadline_survives_combiner_restart(play: Callable[..., Pipeline]) -> None:
    pipeline = play(quorum=True)  # two of three after two seconds
    request = ask(pipeline)
    answer(pipeline, "a")
    pipeline.let_time_pass(2.5)
    listen(pipeline)
    pipeline.combiner_dies()
    answer(pipeline, "b")
    pipeline.let_time_pass(1.5)
    listen(pipeline)
    assert request.outcomes == [InferenceOutcome(OutcomeKind.PARTIAL, {"c": "did not answer in time"})]
    assert pipeline.arena.requests.flags[request.lease.slot] & CANCELLED, "it is not to be started any more"


def test_deadline_expired_on_arrival_applies_at_once(play: Callable[..., Pipeline]) -> None:
    pipeline = play(quorum=True)
    pipeline.submit(rows=2, length=3, priority=0, asks=False, times=(None, None), min_members=None, age=2.5)
    (request,) = pipeline.requests
    pipeline.batcher._check_deadlines()  # uvloop runs timers before `call_soon` callbacks
    answer(pipeline, "a")
    assert not request.outcomes
    answer(pipeline, "b")
    assert request.outcomes == [InferenceOutcome(OutcomeKind.PARTIAL, {"c": "did not answer in time"})]


def test_partial_output_is_unchanged_by_combiner_restart_and_late_reports(
    play: Callable[..., Pipeline],
) -> None:
    pipeline = play(quorum=True)
    request = ask(pipeline)
    pipeline.take(C, None)
    answer(pipeline, "a", "b")
    pipeline.let_time_pass(2.5)
    listen(pipeline)
    pipeline.combiner_dies()
    assert request.outcomes[0].verdict is OutcomeKind.PARTIAL
    entries = pipeline.in_flight[C]
    assert entries is not None
    pipeline.arena.requests.flags[request.lease.slot] &= ~np.uint32(CANCELLED)  # it had started before the cancellation
    answer(pipeline, "c")
    pipeline.finish(request)
    assert pipeline.batcher.in_flight == 0


def test_rows_are_freed_if_combiner_dies_before_settling(play: Callable[..., Pipeline]) -> None:
    pipeline = play()
    request = ask(pipeline)
    answer(pipeline, "a", "b")
    request.cancelled = True
    pipeline.batcher.cancel(request.lease)
    pipeline.requests.remove(request)
    listen(pipeline)
    while pipeline.work_off(C):
        pass
    pipeline.wake_combiner("before it publishes")
    pipeline.read_completions()
    assert pipeline.batcher.in_flight == 0


def test_cancellation_read_last_by_new_combiner_blocks_no_later_request(play: Callable[..., Pipeline]) -> None:
    """All reports arrived while there was no combiner, so none is left to reopen the slot."""
    pipeline = play()
    first = ask(pipeline)
    for cell in range(len(pipeline.cells)):
        while pipeline.work_off(cell):
            pass
    pipeline.batcher.cancel(first.lease)
    pipeline.requests.remove(first)
    pipeline.combiner_dies()
    pipeline.read_completions()
    second = ask(pipeline)
    assert second.lease.slot == first.lease.slot
    answer(pipeline, "a", "b", "c")
    assert second.outcomes == [COMPLETE]


def test_accumulated_rows_of_cancelled_request_are_discarded(play: Callable[..., Pipeline]) -> None:
    pipeline = play()
    request = ask(pipeline)
    answer(pipeline, "a", "b")
    request.cancelled = True
    pipeline.batcher.cancel(request.lease)
    pipeline.requests.remove(request)
    listen(pipeline)
    answer(pipeline, "c")
    assert pipeline.batcher.in_flight == 0
    again = ask(pipeline)
    assert again.lease.base == request.lease.base
    answer(pipeline, "a", "b", "c")
    assert [outcome.verdict for outcome in again.outcomes] == [OutcomeKind.COMPLETE]


def test_members_whose_rows_have_another_shape_are_outvoted(play: Callable[..., Pipeline]) -> None:
    pipeline = play(variable=True, quorum=True)
    request = ask(pipeline)
    answer(pipeline, "a", "b")
    pipeline.take(C, None)
    # The first member turns out to be the odd one, before the last arrives.
    pipeline.arena.requests.output_shapes[request.lease.slot, 0, 0, 0] = 2
    pipeline.let_time_pass(2.5)
    listen(pipeline)
    assert not request.outcomes, "there are no two that agree"
    answer(pipeline, "c")
    assert request.outcomes == [InferenceOutcome(OutcomeKind.PARTIAL, {"a": "returned a wrong shape"})]


def test_late_cancellation_does_not_end_the_next_request(play: Callable[..., Pipeline]) -> None:
    """The combiner reads it while the next request holds the slot but has not been sent."""
    pipeline = play()
    first = ask(pipeline)
    for cell in range(len(pipeline.cells)):
        while pipeline.work_off(cell):
            pass
    pipeline.wake_combiner("no")
    pipeline.batcher.cancel(first.lease)  # completed, but the gateway has not read the completion
    pipeline.requests.remove(first)
    pipeline.read_completions()
    pipeline.submit(rows=2, length=3, priority=0, asks=False, times=(None, None), min_members=None)
    (second,) = pipeline.requests
    assert second.lease.slot == first.lease.slot
    pipeline.wake_combiner("no")
    pipeline.flush()
    answer(pipeline, "a", "b", "c")
    assert second.outcomes == [COMPLETE]


@pytest.mark.parametrize("noticed_first", [False, True])
def test_gateway_dying_mid_send_harms_no_other_gateway(play: Callable[..., Pipeline], noticed_first: bool) -> None:
    """Wherever it dies, the next sender or the supervisor finishes its send."""
    pipeline = play(gateways=2)
    for write in range(20):
        pipeline.submit(rows=5, length=3, priority=0, asks=False, times=(None, None), min_members=None, gateway=1)
        pipeline.gateway_dies(luck=5, die_before_write=write, gateway=1)
        if noticed_first:
            pipeline.bury_gateway(1)
        request = ask(pipeline)
        pipeline.bury_gateway(1)
        pipeline.drain()
        assert request.outcomes == [COMPLETE]
        pipeline.finish(request)
        assert [batcher.in_flight for batcher in pipeline.batchers] == [0, 0], f"it died before write {write}"
