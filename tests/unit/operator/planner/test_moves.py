"""Each type of move is necessary: on a tailored instance, the search finds the brute-force optimum only with it."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import pytest

from ensemble_operator.inventory.device import Device
from ensemble_operator.planner import PlanMember, Problem
from ensemble_operator.planner.model.instance import Instance, Matrix, build_instance
from ensemble_operator.planner.model.score import ScoredMatrix, score_matrix
from ensemble_operator.planner.search import greedy, local, multi_start
from ensemble_operator.planner.search.budget import Budget
from ensemble_operator.planner.search.greedy import bounded_greedy
from ensemble_operator.planner.search.local import Move, local_search
from ensemble_operator.planner.search.multi_start import multi_start_search
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_runtime.config import DeviceKind

Start = Sequence[Sequence[int]]
Costs = Mapping[str, Mapping[str, Sequence[tuple[int, float, int]]]]
"""Member -> device type -> points (batch size, seconds a row, bytes)."""


def make_instance(devices: Sequence[tuple[str, int, str]], costs: Costs, **problem: Any) -> Instance:
    """Build an instance from devices given as (type, bytes, node)."""
    there = tuple(Device(f"d{i}", node, DeviceKind.GPU, kind, size) for i, (kind, size, node) in enumerate(devices))
    members = tuple(
        PlanMember(
            name,
            {
                kind: Profile(name, kind, "FP32", tuple(Point(b, seconds * b, size) for b, seconds, size in points))
                for kind, points in by_type.items()
            },
        )
        for name, by_type in costs.items()
    )
    return build_instance(Problem(there, members, **problem))


def best(instance: Instance) -> float:
    """Return the optimal score by brute force."""
    options = [range(int(instance.options[instance.type_of[d], m]) + 1) for d, m in np.ndindex(*instance.shape)]
    found = -math.inf
    for choice in itertools.product(*options):
        matrix = np.array(choice, np.int16).reshape(instance.shape)
        if instance.fits(matrix):
            found = max(found, score_matrix(instance, matrix).score)
    return found


def kind_of(move: Move) -> str:
    match len(move.drop), len(move.seat):
        case 0, 1:
            return "one more"
        case 1, 0:
            return "one fewer"
        case 2, 2:
            return "swap"
        case _:
            return "move" if move.drop[0][1] == move.seat[0][1] else "takeover"


def searched(instance: Instance, start: Start) -> ScoredMatrix:
    matrix = instance.matrix(start)
    assert instance.fits(matrix)
    return local_search(instance, score_matrix(instance, matrix), Budget(1000), np.random.default_rng(0))


def one(seconds: float, size: int = 1) -> list[tuple[int, float, int]]:
    return [(1, seconds, size)]


def swapped() -> tuple[Instance, Start]:
    """Both devices are full, and each holds the member that is faster on the other."""
    costs = {"a": {"s": one(1), "t": one(3)}, "b": {"s": one(3), "t": one(1)}}
    return make_instance([("s", 1, "n"), ("t", 1, "n")], costs), ((0, 1), (1, 0))


def misplaced() -> tuple[Instance, Start]:
    """The faster device is on another node, and using both nodes costs more than it gains."""
    costs = {"a": {"slow": one(3), "fast": one(2)}}
    return make_instance([("slow", 1, "m"), ("fast", 1, "n")], costs, node_cost=1.0), ((1,), (0,))


def misplaced_replica() -> tuple[Instance, Start]:
    """Two cells justify a second node, but one of them is on the wrong node."""
    costs = {"a": {"slow": one(1.0), "fast": one(1 / 1.2)}}
    devices = [("slow", 1, "l"), ("slow", 1, "m"), ("fast", 1, "n")]
    return make_instance(devices, costs, node_cost=0.55), ((1,), (1,), (0,))


def taken() -> tuple[Instance, Start]:
    """All devices are full, and the light member has two of them."""
    costs = {"heavy": {"t": one(4)}, "light": {"t": one(1)}}
    return make_instance([("t", 1, "n")] * 3, costs), ((1, 0), (0, 1), (0, 1))


def idle() -> tuple[Instance, Start]:
    """One device is idle."""
    return make_instance([("t", 1, "n")] * 2, {"a": {"t": one(1)}}), ((1,), (0,))


def crowded() -> tuple[Instance, Start]:
    """A redundant cell causes more interference than it adds throughput."""
    costs = {"a": {"s": one(1), "t": one(1)}, "b": {"s": one(1)}}
    instance = make_instance([("s", 2, "n"), ("t", 1, "n")], costs, interference={("s", "a", "b"): 0.5})
    return instance, ((1, 1), (1, 0))


CASES = {
    "swap": swapped,
    "move": misplaced,
    "move of a replica": misplaced_replica,
    "takeover": taken,
    "one more": idle,
    "one fewer": crowded,
}


@pytest.mark.parametrize("case", CASES)
def test_each_move_type_is_necessary(case: str, monkeypatch: pytest.MonkeyPatch) -> None:
    instance, start = CASES[case]()
    optimum = best(instance)
    assert searched(instance, start).score == pytest.approx(optimum)
    every = local._generate_moves

    def all_others(instance: Instance, matrix: Matrix) -> Iterator[Move]:
        return (move for move in every(instance, matrix) if kind_of(move) != case.removesuffix(" of a replica"))

    monkeypatch.setattr(local, "_generate_moves", all_others)
    assert searched(instance, start).score < optimum - 0.01


def test_batch_size_change_is_necessary(monkeypatch: pytest.MonkeyPatch) -> None:
    points = [(1, 2.0, 1), (8, 1.0, 2)]
    instance = make_instance([("t", 2, "n")], {"a": {"t": points}})
    start, optimum = instance.matrix(((1,),)), best(instance)
    assert bounded_greedy(instance, start, Budget(100)).score == pytest.approx(optimum)
    every = greedy.generate_neighbors

    def only_cells(instance: Instance, matrix: Matrix) -> Iterator[Matrix]:
        return (other for other in every(instance, matrix) if ((other != 0) != (matrix != 0)).any())

    monkeypatch.setattr(greedy, "generate_neighbors", only_cells)
    assert bounded_greedy(instance, start, Budget(100)).score < optimum - 0.01


def test_move_can_shrink_batches_to_fit(monkeypatch: pytest.MonkeyPatch) -> None:
    """The second member fits next to the first only if the first uses smaller batches."""
    points = [(1, 1.2, 1), (8, 1.0, 3)]
    costs = {"a": {"t": points}, "b": {"t": points}}
    instance = make_instance([("t", 3, "n"), ("t", 3, "n"), ("t", 3, "n")], costs)
    start, optimum = ((8, 0), (0, 8), (0, 8)), best(instance)
    assert searched(instance, start).score == pytest.approx(optimum)

    def as_it_is(instance: Instance, matrix: Matrix, device: int, share: object) -> bool:
        return bool(instance.bytes_used(matrix)[device] <= instance.capacity[instance.type_of[device]])

    monkeypatch.setattr(local, "fit_batch_sizes", as_it_is)
    assert searched(instance, start).score < optimum - 0.01


def stuck() -> tuple[Instance, Start]:
    """Three members on three devices, starting from a local optimum that is not global."""
    costs = {
        "a": {"s": one(6, 2), "t": one(4)},
        "b": {"s": one(2), "t": one(1)},
        "c": {"s": one(2, 3), "t": one(4, 3)},
    }
    return make_instance([("s", 3, "n"), ("t", 3, "n"), ("t", 4, "n")], costs), ((0, 1, 0), (0, 0, 1), (1, 0, 0))


def find_best_score(instance: Instance, starts: list[Matrix]) -> float:
    ends = multi_start_search(instance, starts, math.inf, Budget(400), np.random.default_rng(0), lambda _: None)
    return max(end.score for end in ends)


def test_perturbation_escapes_local_optimum(monkeypatch: pytest.MonkeyPatch) -> None:
    instance, start = stuck()
    starts, optimum = [instance.matrix(start)], best(instance)
    assert find_best_score(instance, starts) == pytest.approx(optimum)
    monkeypatch.setattr(multi_start, "perturb", lambda instance, current, random, strength: current)
    assert find_best_score(instance, starts) < optimum - 0.01


def test_restart_from_other_packing_escapes_local_optimum(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(multi_start, "perturb", lambda instance, current, random, strength: current)
    instance, start = stuck()
    first, optimum = instance.matrix(start), best(instance)
    packings = multi_start.initialize_search(instance)[1]
    assert find_best_score(instance, [first]) < optimum - 0.01
    assert find_best_score(instance, [first, *packings]) == pytest.approx(optimum)
