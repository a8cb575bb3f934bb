"""Local search with moves of several cells, and the perturbation that lets it leave a local optimum.

A move adds, relocates, replaces, drops or swaps cells, and then re-optimizes the batch sizes of each affected device.
Weak duality prunes most moves before they are evaluated.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from ensemble_operator.planner.model.instance import Bools, Floats, Instance, Matrix
from ensemble_operator.planner.model.score import ScoredMatrix, score_matrix
from ensemble_operator.planner.search.bound import bound_score
from ensemble_operator.planner.search.budget import Budget
from ensemble_operator.planner.search.knapsack import fit_batch_sizes

_MAX_PERTURBATION_ATTEMPTS = 50
_MIN_WORK = 1e-3
"""The work assumed for an idle cell, so that it too gets a fast batch size if memory allows."""

_Position = tuple[int, int]
"""A device and a member."""


@dataclass(frozen=True, slots=True)
class Move:
    """A change of the matrix."""

    drop: tuple[_Position, ...]
    """The cells to remove."""
    seat: tuple[_Position, ...]
    """The cells to add."""

    @property
    def devices(self) -> list[int]:
        """The affected devices."""
        return sorted({device for device, _ in self.drop + self.seat})


def local_search(instance: Instance, start: ScoredMatrix, budget: Budget, random: np.random.Generator) -> ScoredMatrix:
    """Descend by first improvement until no move helps."""
    current = start
    while budget.can_continue():
        improved = _find_first_improvement(instance, current, budget, random)
        if improved is None:
            break
        current = improved
    return current


def perturb(instance: Instance, current: ScoredMatrix, random: np.random.Generator, strength: int) -> ScoredMatrix:
    """Apply `strength` random moves that fit, whether or not they help."""
    matrix = current.matrix
    for _ in range(strength):
        moves = list(_generate_moves(instance, matrix))
        even_work = (matrix != 0) / np.count_nonzero(matrix, axis=0)
        for index in random.permutation(len(moves))[:_MAX_PERTURBATION_ATTEMPTS]:
            moved = _apply_move(instance, matrix, moves[index])
            if _fit_affected_devices(instance, moved, moves[index], even_work):
                matrix = moved
                break
    return score_matrix(instance, matrix)


def _find_first_improvement(
    instance: Instance, current: ScoredMatrix, budget: Budget, random: np.random.Generator
) -> ScoredMatrix | None:
    """Try the moves in random order, and return the first result that beats `current`."""
    work = current.steady.work_matrix
    evaluated: set[bytes] = set()
    moves = list(_generate_moves(instance, current.matrix))
    for index in random.permutation(len(moves)):
        if not budget.can_continue():
            return None
        matrix = _apply_move(instance, current.matrix, moves[index])
        if bound_score(instance, current, matrix) <= current.score:
            continue
        # With tight memory most moves do not fit, and checking that costs as much as an evaluation.
        budget.spend()
        if not _fit_affected_devices(instance, matrix, moves[index], work):
            continue
        key = _build_symmetry_key(instance, matrix)
        if key in evaluated or bound_score(instance, current, matrix) <= current.score:
            continue
        evaluated.add(key)
        candidate = score_matrix(instance, matrix)
        if candidate.beats(current):
            return candidate
    return None


def _generate_moves(instance: Instance, matrix: Matrix) -> Iterator[Move]:
    """Yield every move that leaves each member a cell. Memory is not checked."""
    is_vacant = (matrix == 0) & (instance.options[instance.type_of] > 0)
    is_replicated = np.count_nonzero(matrix, axis=0) > 1
    cells = _list_positions(matrix != 0)
    for vacancy in _list_positions(is_vacant):
        yield from _generate_additions(vacancy, cells, is_replicated)
    for cell in cells:
        _, member = cell
        if is_replicated[member]:
            yield Move(drop=(cell,), seat=())
        yield from _generate_swaps(cell, cells, is_vacant)


def _generate_additions(vacancy: _Position, cells: list[_Position], is_replicated: Bools) -> Iterator[Move]:
    """Yield the moves that fill a vacancy: with a new cell, by relocating one, or by replacing one on the device."""
    device, member = vacancy
    yield Move(drop=(), seat=(vacancy,))
    for cell in cells:
        other_device, other_member = cell
        can_relocate = other_member == member
        can_replace = other_device == device and is_replicated[other_member]
        if can_relocate or can_replace:
            yield Move(drop=(cell,), seat=(vacancy,))


def _generate_swaps(cell: _Position, cells: list[_Position], is_vacant: Bools) -> Iterator[Move]:
    """Yield the moves that exchange the members of this cell and of a cell on a later device."""
    device, member = cell
    for other in cells:
        other_device, other_member = other
        if other_device > device and is_vacant[device, other_member] and is_vacant[other_device, member]:
            yield Move(drop=(cell, other), seat=((device, other_member), (other_device, member)))


def _list_positions(mask: Bools) -> list[_Position]:
    devices, members = mask.nonzero()
    return list(zip(devices.tolist(), members.tolist(), strict=True))


def _apply_move(instance: Instance, matrix: Matrix, move: Move) -> Matrix:
    """Return the moved matrix. The affected devices get their fastest options, which may not fit."""
    moved = matrix.copy()
    for position in move.drop:
        moved[position] = 0
    for position in move.seat:
        moved[position] = 1
    devices = move.devices
    fastest = instance.options[instance.type_of[devices]]
    moved[devices] = np.where(moved[devices] != 0, fastest, 0)
    return moved


def _fit_affected_devices(instance: Instance, moved: Matrix, move: Move, work: Floats) -> bool:
    """Re-optimize the affected devices' batch sizes in place, and return whether they fit."""
    expected_work = work.copy()
    for device, member in move.seat:
        # A relocated cell keeps its work. An additional one is assumed to get an equal share.
        inherited = sum(work[dropped] for dropped in move.drop if dropped[1] == member)
        expected_work[device, member] = inherited if inherited > 0 else 1.0 / np.count_nonzero(moved[:, member])
    expected_work = np.maximum(expected_work, _MIN_WORK)
    return all(fit_batch_sizes(instance, moved, device, expected_work[device]) for device in move.devices)


def _build_symmetry_key(instance: Instance, matrix: Matrix) -> bytes:
    """Return a key that is invariant under permutations of identical devices on a node."""
    order = np.lexsort((*matrix.T, instance.node_of, instance.type_of))
    return matrix[order].tobytes()
