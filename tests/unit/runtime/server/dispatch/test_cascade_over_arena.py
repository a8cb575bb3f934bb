"""A cascade submits one lease repeatedly, and a completion of one stage is never taken for the next.

The gateway, cells, shard connections and combiner step in a seeded random order. Members fail, clients disconnect,
deadlines pass and the combiner dies along the way.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import combinations
from random import Random
from typing import Any

import numpy as np
import pytest
from hypothesis import settings

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.capacity.sharding import expand_config
from ensemble_runtime.server.cells.remote.process import ConnectionConsumer, report_together
from ensemble_runtime.server.combiner import Combiner, CombinerLock, InlineCombiner
from ensemble_runtime.server.dispatch.batching import Batcher
from ensemble_runtime.server.dispatch.cascade import arithmetic
from ensemble_runtime.server.dispatch.cascade.pipeline import CascadePipeline
from ensemble_runtime.server.dispatch.port import InferenceOutcome, OutcomeKind, OverloadedError, RequestOptions
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.codes import ARRIVED, CANCELLED, CODE, RAISED, READY, ROW_COUNT, SKIPPED, SLOT
from ensemble_runtime.server.shm.doorbells import Doorbells, ring
from ensemble_runtime.server.shm.member_queue import QueueConsumer
from support.stepped_pipeline import SteppedLoop, arena_of, make_config

MEMBERS = ["a", "b", "c"]
ROWS, STEPS = 24, 1500
STEP_SECONDS = 0.001
DEADLINE, TIMEOUT = 1.0, 3.0


def drawn(draw: Random) -> RuntimeConfig:
    stages = draw.choice([[["a"], ["b"], ["c"]], [["a", "b"], ["c"]], [["a"], ["b", "c"]]])
    far = [("far", name, 8) for name in MEMBERS if draw.random() < 0.6]
    quorum = {"quorum": {"minMembers": draw.randint(1, 3), "deadlineMs": 1000}} if draw.random() < 0.5 else {}
    config = make_config(
        inputs=[{"name": "x", "datatype": "FP32", "shape": [len(MEMBERS), 3]}],
        cells=[*((f"s{i}", name, draw.choice([1, 2, 8])) for i, name in enumerate(MEMBERS)), *far],
        remotes=[{"name": "far", "url": "http://shard:8000", "tokenFile": "/token"}] if far else [],
        combination={"cascade": {"sameAnswer": "Always", "stages": stages, "audit": draw.choice([0, 0.5])}},
        serving={"queueRows": ROWS, "queueRequests": 8, "timeoutMs": 3000, **quorum},
    )
    return expand_config(config)


@dataclass(eq=False)
class Request:
    lease: Any
    said: Any
    """Each member's outputs, (rows, members, classes); a member fails on a row with a negative number."""
    began: float
    outcomes: list[InferenceOutcome] = field(default_factory=list)


class Scene:
    def __init__(self, arena: Arena, doorbells: Doorbells, draw: Random) -> None:
        self.arena, self.doorbells, self.draw, self.loop = arena, doorbells, draw, SteppedLoop()
        self.batcher = Batcher(arena, doorbells, self.loop)
        self.cascade = CascadePipeline(self.batcher, self.loop, Random(0))
        self.combiner, self.lock = Combiner(arena, {}), CombinerLock(arena)
        kinds = [ConnectionConsumer if cell.device == "far" else QueueConsumer for cell in arena.config.cells]
        self.cells = [kind(arena, cell) for cell, kind in enumerate(kinds)]
        self.lone = {consumer: InlineCombiner.of(arena, doorbells, cell) for cell, consumer in enumerate(self.cells)}
        for cell in range(len(self.cells)):
            arena.state[cell] = READY
        self.requests: list[Request] = []
        self.answered = 0

    def ask(self) -> None:
        rows = self.draw.choice([1, 1, 2, 3, 6])
        try:
            lease = self.cascade.lease(rows, [(len(MEMBERS), 3)])
        except OverloadedError:
            return
        queued = np.concatenate([queue.peek(len(queue)) for queues in self.arena.queues for queue in queues])
        assert lease.slot not in queued[queued[:, ROW_COUNT] > 0, SLOT], "members still have its slot"
        said = np.random.default_rng(self.draw.getrandbits(32)).dirichlet([0.3] * 3, (rows, len(MEMBERS))).astype("f4")
        if self.draw.random() < 0.3:
            said[self.draw.randrange(rows), self.draw.randrange(len(MEMBERS)), 0] = -1
        lease.input(0)[:] = said.tobytes()
        self.requests.append(request := Request(lease, said, self.loop.time()))
        self.cascade.submit(lease, RequestOptions(priority=self.draw.choice([0, 0, 1, 2])), request.outcomes.append)

    def work(self, cell: QueueConsumer | None = None) -> None:
        cell = cell or self.draw.choice(self.cells)
        if not (count := cell.take()):
            return
        entries = cell.entries(count)
        for entry in entries:
            if self.arena.requests.flags[entry[SLOT]] & CANCELLED:
                entry[CODE] = SKIPPED
                continue
            rows = slice(entry[1], entry[1] + entry[2])
            said = self.arena.member_rows(cell.member, 0)[rows] = self.arena.input_rows(0)[rows, cell.member]
            entry[CODE] = RAISED if (said < 0).any() else ARRIVED
        if isinstance(cell, ConnectionConsumer):
            report_together({cell: entries})
        else:
            cell.report(entries)
            if (lone := self.lone[cell]) is not None and (entries[:, CODE] == ARRIVED).all():
                lone.combine(count)

    def let_time_pass(self) -> None:
        self.loop.advance(self.draw.choice([0.1, 1.1]))

    def combine(self) -> None:
        self.lock.acquire()
        for gateway in self.combiner.turn():
            ring(self.doorbells.gateways[gateway])
        self.lock.release(open_to_cells=self.combiner.regular)

    def replace_combiner(self) -> None:
        self.loop.read()
        self.combiner = Combiner(self.arena, {})
        self.combiner.recover()
        self.combine()

    def finish(self) -> None:
        """Let a client read its response, or disconnect without one."""
        if not self.requests:
            return
        request = self.draw.choice(self.requests)
        if request.outcomes:
            self.check(request)
            self.cascade.release(request.lease)
        elif self.draw.random() < 0.1:
            self.cascade.cancel(request.lease)
        else:
            return
        self.requests.remove(request)

    def check(self, request: Request) -> None:
        (outcome,), said = request.outcomes, request.said
        if (said >= 0).all() and self.loop.time() - request.began < 1:
            assert outcome.answered and not outcome.missing
        if not outcome.answered:
            return
        answer = request.lease.output(0)
        for row, found in zip(said, answer, strict=True):
            sound = [values for values in row if (values >= 0).all()]
            means = [np.mean(some, axis=0) for count in range(1, 4) for some in combinations(sound, count)]
            assert np.isclose(means, found, atol=1e-5).all(axis=-1).any(), "no members of this row say so"
            assert outcome.missing or len(sound) < len(row) or found.argmax() == row.mean(axis=0).argmax()
        self.answered += 1

    def settle(self, *, stalled: str = "") -> None:
        """Run until all are idle, except for the cells of the `stalled` member."""
        for _ in range(4 * ROWS):
            self.loop.advance(STEP_SECONDS)
            for cell in self.cells:
                if MEMBERS[cell.member] != stalled:
                    self.work(cell)
            self.combine()
            self.loop.read()
            self.loop.finish_thread()


@pytest.mark.parametrize("seed", range(settings().max_examples // 4))
def test_every_request_completes_and_owns_its_rows_until_then(seed: int) -> None:
    play_random_steps(seed)


@pytest.mark.parametrize("seed", range(settings().max_examples // 8))
def test_large_request_owns_its_rows_while_a_thread_decides_them(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(arithmetic, "_MAX_INLINE_BYTES", 0)
    play_random_steps(seed, thread_weight=1)


def test_cancellation_waits_for_the_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(arithmetic, "_MAX_INLINE_BYTES", 0)
    with open_quorum_scene() as scene:
        lease, outcomes = scene.cascade.lease(2, [(len(MEMBERS), 3)]), list[InferenceOutcome]()
        lease.input(0)[:] = np.full((2, len(MEMBERS), 3), 1 / 3, "f4").tobytes()
        scene.cascade.submit(lease, RequestOptions(), outcomes.append)
        scene.loop.run_soon()
        for cell in scene.cells:
            scene.work(cell)
        scene.combine()
        scene.loop.read()

        scene.cascade.cancel(lease)
        assert (len(scene.loop.threads), scene.batcher.in_flight) == (1, 1)

        scene.loop.finish_thread()
        assert (outcomes, scene.batcher.in_flight) == ([], 0)


def play_random_steps(seed: int, thread_weight: int = 0) -> None:
    draw = Random(seed)
    with arena_of(drawn(draw)) as (arena, doorbells):
        scene = Scene(arena, doorbells, draw)
        steps = {
            scene.ask: 3,
            scene.loop.run_soon: 4,
            scene.work: 12,
            scene.combine: 4,
            scene.loop.read: 4,
            scene.finish: 6,
            scene.replace_combiner: 1,
            scene.loop.finish_thread: thread_weight,
            scene.let_time_pass: draw.choice([0, 0.3]),
        }
        for step in draw.choices([*steps], [*steps.values()], k=STEPS):
            step()
            scene.cascade.bypass_until = 0.0  # otherwise all requests after a failure would bypass the stages
        scene.settle()
        for request in scene.requests:
            assert request.outcomes, "all are idle, and a request has no answer"
            scene.check(request)
            scene.cascade.release(request.lease)
        scene.settle()
        assert scene.answered and scene.batcher.in_flight == 0
        scene.loop.close()


def test_late_settlement_of_previous_stage_does_not_free_rows() -> None:
    """A shard reports two segments at once to a new combiner, which responds after the first and settles after both."""
    config = make_config(
        inputs=[{"name": "x", "datatype": "FP32", "shape": [len(MEMBERS), 3]}],
        cells=[("s0", "a", 1), ("s1", "b", 1), ("s2", "c", 1), ("far", "a", 8)],
        remotes=[{"name": "far", "url": "http://shard:8000", "tokenFile": "/token"}],
        combination={"cascade": {"sameAnswer": "Always", "stages": [["a"], ["b"], ["c"]], "audit": 0}},
    )
    with arena_of(expand_config(config)) as (arena, doorbells):
        scene = Scene(arena, doorbells, Random(0))
        lease, outcomes = scene.cascade.lease(2, [(len(MEMBERS), 3)]), list[InferenceOutcome]()
        said = np.full((2, len(MEMBERS), 3), 1 / 3, "f4")
        said[0, 1] = -1
        lease.input(0)[:] = said.tobytes()
        scene.cascade.submit(lease, RequestOptions(), outcomes.append)
        scene.loop.run_soon()
        scene.replace_combiner()
        for cell in (scene.cells[3], scene.cells[1]):  # a on the shard; then b, which fails on the first of two rows
            scene.work(cell)
            scene.combine()
            scene.loop.read()
            scene.loop.run_soon()
        assert [[*outcome.missing] for outcome in outcomes] == [["b"]]
        scene.cascade.release(lease)
        assert scene.batcher.in_flight == 1
        scene.settle()
        assert scene.batcher.in_flight == 0
        scene.loop.close()


@contextmanager
def open_quorum_scene(min_members: int = 2) -> Iterator[Scene]:
    """Yield a cascade with the stages (a, b) and (c), and check at the end that it has freed all rows."""
    quorum = {"minMembers": min_members, "deadlineMs": DEADLINE * 1000}
    config = make_config(
        inputs=[{"name": "x", "datatype": "FP32", "shape": [len(MEMBERS), 3]}],
        cells=[("s0", "a", 2), ("s1", "b", 2), ("s2", "c", 2)],
        combination={"cascade": {"sameAnswer": "Always", "stages": [["a", "b"], ["c"]], "audit": 0}},
        serving={"queueRows": ROWS, "timeoutMs": TIMEOUT * 1000, "quorum": quorum},
    )
    with arena_of(config) as (arena, doorbells):
        scene = Scene(arena, doorbells, Random(0))
        yield scene
        for request in scene.requests:
            scene.cascade.release(request.lease)
        scene.settle()
        assert scene.batcher.in_flight == 0
        scene.loop.close()


def submit_request(scene: Scene, rows: int, *, failing: str = "") -> Request:
    """Submit a request. The `failing` member fails on its first row."""
    said = np.random.default_rng(len(scene.requests)).dirichlet([1] * 3, (rows, len(MEMBERS))).astype("f4")
    if failing:
        said[0, MEMBERS.index(failing)] = -1
    request = Request(scene.cascade.lease(rows, [(len(MEMBERS), 3)]), said, scene.loop.time())
    request.lease.input(0)[:] = said.tobytes()
    scene.cascade.submit(request.lease, RequestOptions(), request.outcomes.append)
    scene.requests.append(request)
    return request


def pass_deadline_without_b(scene: Scene) -> None:
    """End the first stage at the quorum's deadline, while b still holds the rows."""
    scene.settle(stalled="b")
    scene.loop.advance(DEADLINE)
    scene.settle(stalled="b")


def assert_answered_without_b(request: Request) -> None:
    (outcome,) = request.outcomes
    assert outcome.verdict is OutcomeKind.PARTIAL
    assert list(outcome.missing) == ["b"]
    np.testing.assert_allclose(request.lease.output(0), request.said[:, [0, 2]].mean(axis=1), atol=1e-6)


@pytest.mark.parametrize("count", [1, 4])
def test_fallback_reuses_own_rows_when_failed_requests_fill_queue(count: int) -> None:
    with open_quorum_scene() as scene:
        requests = [submit_request(scene, ROWS // count, failing="b") for _ in range(count)]
        scene.settle()
        for request in requests:
            assert_answered_without_b(request)


def test_fallback_waits_until_late_member_returns_own_rows() -> None:
    """The waiting requests hold all rows, so none can become free."""
    with open_quorum_scene() as scene:
        requests = [submit_request(scene, ROWS // 2) for _ in range(2)]
        pass_deadline_without_b(scene)
        assert not any(request.outcomes for request in requests)
        scene.settle()
        for request in requests:
            assert_answered_without_b(request)


def test_fallback_waits_for_free_rows_while_member_hangs() -> None:
    with open_quorum_scene() as scene:
        request = submit_request(scene, 2)
        other_rows = scene.cascade.lease(ROWS - 2, [(len(MEMBERS), 3)])
        pass_deadline_without_b(scene)
        assert not request.outcomes
        scene.cascade.cancel(other_rows)
        scene.settle(stalled="b")
        assert_answered_without_b(request)


def test_fallback_without_rows_fails_at_timeout_with_reason() -> None:
    with open_quorum_scene() as scene:
        request = submit_request(scene, ROWS)
        pass_deadline_without_b(scene)
        scene.loop.advance(request.began + TIMEOUT - 0.1 - scene.loop.time())
        assert not request.outcomes
        scene.loop.advance(0.2)
        (outcome,) = request.outcomes
        assert outcome.verdict is OutcomeKind.TIMED_OUT
        assert set(outcome.missing) == {"b", "c"}
        assert "queue was full" in outcome.missing["c"]


def test_request_with_quorum_waits_for_rows_only_until_deadline() -> None:
    with open_quorum_scene(min_members=1) as scene:
        request = submit_request(scene, ROWS, failing="b")
        scene.loop.run_soon()
        scene.work(scene.cells[1])  # b fails on its first batch, and hangs before the others
        pass_deadline_without_b(scene)
        (outcome,) = request.outcomes
        assert outcome.verdict is OutcomeKind.PARTIAL
        assert "queue was full" in outcome.missing["c"]


def test_cancelled_request_stops_waiting_for_rows() -> None:
    with open_quorum_scene() as scene:
        request = submit_request(scene, ROWS)
        pass_deadline_without_b(scene)
        scene.cascade.cancel(request.lease)
        scene.settle()
        assert not request.outcomes
