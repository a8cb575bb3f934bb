"""When a cell that has reported wakes the combiner: when a request may be complete by it, and not before."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import permutations
from typing import Any

import pytest

from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import HAS_DEADLINE, HIGH, NORMAL, RETRY
from ensemble_runtime.shm.doorbells import Doorbells
from ensemble_runtime.shm.member_queue import QueueConsumer
from ensemble_runtime.workers.wakeups import CombinerWakeups
from support.stepped_pipeline import arena_of, make_config, push

A, B, C = range(3)
MEMBERS = ["a", "b", "c"]


class Scene:
    """Members with a cell each, and requests of one row, the first of generation 2^32 - 1."""

    def __init__(self, arena: Arena, doorbells: Doorbells) -> None:
        self.arena, self.doorbells = arena, doorbells
        self.consumers = [QueueConsumer(arena, cell) for cell in range(len(arena.config.cells))]
        for slot in range(8):
            arena.requests.generation[slot] = (2**32 - 1 + slot) % 2**32

    def ask(self, *slots: int, queue: int = NORMAL, members: tuple[int, ...] = (A, B, C)) -> None:
        for member in members:
            push(self.arena.queues[member][queue], [(slot, slot, 1, 0) for slot in slots])

    def take(self, *cells: int) -> None:
        for cell in cells:
            assert self.consumers[cell].take()

    def held_up(self, cell: int) -> bool:
        """The cell reports what it has in flight."""
        count = self.arena.journals[cell][0].words[0]
        words = self.consumers[cell].words(count)
        self.consumers[cell].report_arrived(count)
        return CombinerWakeups(self.arena, self.doorbells, cell).can_skip(words)


@pytest.fixture
def play() -> Iterator[Callable[..., Scene]]:
    """play(**changes of the configuration): a scene."""
    scenes = []

    def begin(**changes: Any) -> Scene:
        cells = changes.pop("cells", [(f"s{i}", name, 4) for i, name in enumerate(MEMBERS)])
        arena = arena_of(make_config(cells=cells, **changes))
        scenes.append(arena)
        return Scene(*arena.__enter__())

    yield begin
    for arena in scenes:
        arena.__exit__(None, None, None)


@pytest.mark.parametrize("order", list(permutations([A, B, C])))
def test_of_all_members_only_the_last_to_report_is_not_held_up(play: Callable[..., Scene], order: list[int]) -> None:
    scene = play()
    scene.ask(0, 1, 2)
    scene.take(A, B, C)
    assert [scene.held_up(cell) for cell in order] == [True, True, False]


def test_what_a_member_has_still_to_take_holds_up(play: Callable[..., Scene]) -> None:
    scene = play()
    scene.ask(0, 1)
    for cell, held_up in ((A, True), (B, True), (C, False)):
        scene.take(cell)
        assert scene.held_up(cell) == held_up


def test_what_came_later_holds_nothing_up(play: Callable[..., Scene]) -> None:
    scene = play()
    scene.ask(0, 1)
    scene.take(A, B, C)
    assert scene.held_up(B) and scene.held_up(C)
    scene.ask(2, 3)
    scene.take(B)  # and c has not even begun on it
    assert not scene.held_up(A)


def test_a_batch_that_completes_a_request_wakes_the_combiner(play: Callable[..., Scene]) -> None:
    scene = play()
    scene.ask(0)
    scene.take(B, C)
    assert scene.held_up(B) and scene.held_up(C)
    scene.ask(1)
    scene.take(B, C)
    scene.take(A)  # both
    assert not scene.held_up(A)


def test_other_cells_of_a_member_hold_up_what_they_have_in_flight(play: Callable[..., Scene]) -> None:
    scene = play(cells=[("s0", "a", 4), ("s1", "b", 2), ("s2", "b", 2), ("s0", "c", 4)])
    scene.ask(0, 1, 2, 3)
    scene.take(1, 2, 3)
    assert scene.held_up(3)
    assert scene.held_up(1), "a has not taken it"
    scene.take(0)
    assert scene.held_up(2)
    assert not scene.held_up(0)


def test_members_may_hold_up_a_part_each(play: Callable[..., Scene]) -> None:
    scene = play(cells=[("s0", "a", 4), ("s1", "b", 2), ("s2", "b", 2), ("s0", "c", 4)])
    scene.ask(0, 1)
    scene.take(3)
    scene.ask(2, 3)
    scene.take(0, 1, 2)
    assert scene.held_up(1), "a has it in flight"
    assert scene.held_up(0), "0 and 1 are with c, 2 and 3 with the other cell of b"
    assert not scene.held_up(3)


def test_a_request_with_a_priority_is_told_of_each_member(play: Callable[..., Scene]) -> None:
    """They are not taken in the order in which they were sent, which says what is still to come."""
    scene = play()
    scene.ask(0, 2)
    scene.ask(1, queue=HIGH)
    scene.take(A, B, C)
    assert not any(scene.held_up(cell) for cell in (A, B, C))
    scene.take(A, B, C)
    assert [scene.held_up(cell) for cell in (A, B, C)] == [True, True, False]


def test_a_request_with_a_deadline_is_told_of_each_member(play: Callable[..., Scene]) -> None:
    scene = play()
    scene.ask(0, 1)
    scene.arena.requests.flags[1] |= HAS_DEADLINE
    scene.take(A)
    assert not scene.held_up(A)


def test_what_was_given_back_is_told(play: Callable[..., Scene]) -> None:
    scene = play()
    scene.ask(0)
    scene.ask(1, queue=RETRY, members=(A,))
    scene.take(A)
    assert not scene.held_up(A)


def test_answers_that_take_long_to_fold_are_told(play: Callable[..., Scene]) -> None:
    scene = play(outputs=[{"name": "y", "datatype": "FP32", "shape": [40_000]}], serving={"queueRows": 8})
    scene.ask(0)
    scene.take(A)
    assert not scene.held_up(A)


def test_shadows_hold_nothing_up(play: Callable[..., Scene]) -> None:
    scene = play(members=["a", {"name": "b", "shadow": True}, "c"])
    scene.ask(0)
    scene.take(A, B, C)
    assert [scene.held_up(cell) for cell in (A, C, B)] == [True, False, False]


def test_in_a_cascade_only_the_members_of_a_stage_hold_each_other_up(play: Callable[..., Scene]) -> None:
    cascade = {"sameAnswer": "Always", "stages": [["a", "b"], ["c"]]}
    scene = play(combination={"rule": "SoftVote", "cascade": cascade}, serving={"hosting": "Isolated"})
    scene.ask(0, 1, members=(A, B))
    scene.ask(2, members=(C,))
    scene.take(A, B, C)
    assert [scene.held_up(cell) for cell in (C, A, B)] == [False, True, False]
