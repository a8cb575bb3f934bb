"""Shadows in a stack get the inputs of their level, and neither delay nor change a response.

The gateway, the cells and the combiner are stepped by hand over a real arena.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from random import Random
from typing import Any

import numpy as np
import pytest

from ensemble_runtime.server.combiner import Combiner
from ensemble_runtime.server.dispatch.batching import Batcher
from ensemble_runtime.server.dispatch.port import InferenceOutcome, OutcomeKind, OverloadedError, RequestOptions
from ensemble_runtime.server.dispatch.stacking import add_stacking
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.codes import ARRIVED, CODE, FIRST_ROW, RAISED, READY, ROW_COUNT
from ensemble_runtime.server.shm.doorbells import Doorbells, ring
from ensemble_runtime.server.shm.member_queue import QueueConsumer
from support.stepped_pipeline import SteppedLoop, arena_of, make_config

MEMBERS = {
    "low-shadow": {"shadow": True},
    "base": {"weight": 0},
    "top": {"level": 2},
    "top-shadow": {"level": 2, "shadow": True},
}
COMBINED = ("base", "top")
DISTANCES = {"low-shadow": 1.0, "top-shadow": 3.0}
"""The difference between each shadow's output and the ensemble's."""
QUEUE_REQUESTS = 16
STEPS = 400


def predict(member: str, x: Any, stacked: Any) -> Any:
    return {"base": 2 * x, "top": x + stacked, "low-shadow": 3 * x + 1, "top-shadow": x + stacked + 3}[member]


@dataclass(eq=False)
class Request:
    lease: Any
    x: Any
    outcomes: list[InferenceOutcome] = field(default_factory=list)


class Scene:
    def __init__(self, arena: Arena, doorbells: Doorbells) -> None:
        self.arena = arena
        self.doorbells = doorbells
        self.loop = SteppedLoop()
        self.batcher = Batcher(arena, doorbells, self.loop)
        self.stack = add_stacking(self.batcher.current)
        self.combiner = Combiner(arena, {})
        self.cells = {name: QueueConsumer(arena, cell) for cell, name in enumerate(MEMBERS)}
        for cell in range(len(MEMBERS)):
            arena.state[cell] = READY

    def submit(self, rows: int, value: int) -> Request:
        request = Request(self.stack.lease(rows, [(3,)]), np.full((rows, 3), value, np.float32))
        request.lease.input(0)[:] = request.x.tobytes()
        self.stack.submit(request.lease, RequestOptions(), request.outcomes.append)
        return request

    def work(self, member: str, code: int = ARRIVED) -> None:
        cell = self.cells[member]
        count = cell.take()
        if not count:
            return
        entries = cell.entries(count)
        for entry in entries:
            rows = slice(entry[FIRST_ROW], entry[FIRST_ROW] + entry[ROW_COUNT])
            inputs = [self.arena.input_rows(index)[rows] for index in range(2)]
            self.arena.member_rows(cell.member, 0)[rows] = predict(member, *inputs)
            entry[CODE] = code
        cell.report(entries)

    def combine(self) -> None:
        for gateway in self.combiner.turn():
            ring(self.doorbells.gateways[gateway])

    def replace_combiner(self) -> None:
        self.loop.read()
        self.combiner = Combiner(self.arena, {})
        self.combiner.recover()
        self.combine()

    def settle(self, *members: str) -> None:
        """Run until these members are idle. The others are stalled."""
        for _ in range(2 * QUEUE_REQUESTS):
            self.loop.run_soon()
            for member in members:
                self.work(member)
            self.combine()
            self.loop.read()

    def check_and_release(self, request: Request) -> None:
        assert [outcome.verdict for outcome in request.outcomes] == [OutcomeKind.COMPLETE]
        np.testing.assert_array_equal(request.lease.output(0), 3 * request.x)
        self.stack.release(request.lease)

    def count_compared_rows(self) -> dict[str, int]:
        """Return the rows in each shadow's metric, after checking the distance that it reports."""
        shadows = self.stack.health().shadows
        for shadow in shadows:
            assert shadow.distance_sum == shadow.rows * DISTANCES[shadow.name]
        return {shadow.name: shadow.rows for shadow in shadows}


@contextmanager
def open_scene() -> Iterator[Scene]:
    x = {"name": "x", "datatype": "FP32", "shape": [3]}
    config = make_config(
        members=[{"name": name, **fields} for name, fields in MEMBERS.items()],
        cells=[("s0", name, 4) for name in MEMBERS],
        inputs=[x, x | {"name": "level1", "stack": {"groups": [["base"]]}}],
        combination={"rule": "WeightedMean", "predictions": "Values"},
        serving={"queueRows": 8 * QUEUE_REQUESTS, "queueRequests": QUEUE_REQUESTS},
    )
    with arena_of(config) as (arena, doorbells):
        scene = Scene(arena, doorbells)
        yield scene
        scene.loop.close()


def test_stalled_shadows_delay_no_response_and_are_skipped() -> None:
    with open_scene() as scene:
        for value in range(3 * QUEUE_REQUESTS):
            request = scene.submit(1, value)
            scene.settle(*COMBINED)
            scene.check_and_release(request)
        waiting = scene.batcher.in_flight
        assert 0 < waiting < QUEUE_REQUESTS / 2

        scene.settle(*MEMBERS)
        assert scene.count_compared_rows() == dict.fromkeys(DISTANCES, waiting)
        assert scene.batcher.in_flight == 0


def test_request_for_one_member_is_freed_without_the_shadows() -> None:
    """A transform sends such requests for a `MemberPart`."""
    with open_scene() as scene:
        lease = scene.stack.lease(2, [(3,)])
        outcomes: list[InferenceOutcome] = []
        scene.batcher.submit(lease, RequestOptions(only=("base",), min_members=1), outcomes.append)
        scene.settle(*MEMBERS)
        scene.batcher.release(lease)

        assert [outcome.answered for outcome in outcomes] == [True]
        assert scene.batcher.in_flight == 0


@pytest.mark.parametrize("seed", range(10))
def test_failing_shadows_disconnects_and_a_dying_combiner_change_no_response(seed: int) -> None:
    draw = Random(seed)
    requests: list[Request] = []

    def submit() -> None:
        try:
            requests.append(scene.submit(draw.choice([1, 1, 3, 6]), draw.randrange(100)))
        except OverloadedError:
            return

    def finish() -> None:
        for request in [request for request in requests if request.outcomes]:
            scene.check_and_release(request)
            requests.remove(request)

    def disconnect() -> None:
        if requests:
            scene.stack.cancel(requests.pop(draw.randrange(len(requests))).lease)

    with open_scene() as scene:
        weights = {
            submit: 3,
            finish: 3,
            disconnect: 1,
            scene.loop.run_soon: 5,
            scene.loop.read: 5,
            scene.combine: 5,
            scene.replace_combiner: 1,
            lambda: scene.work(draw.choice(list(MEMBERS))): 16,
            lambda: scene.work(draw.choice(list(DISTANCES)), RAISED): 1,
        }
        for step in draw.choices(list(weights), list(weights.values()), k=STEPS):
            step()
        scene.settle(*MEMBERS)
        finish()

        assert not requests
        assert scene.batcher.in_flight == 0
        assert min(scene.count_compared_rows().values()) > 0
