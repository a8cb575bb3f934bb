"""The goals Latency and Goodput.

Cells that are too slow for a single request are ruled out, the rest are searched for throughput, and the result is
tuned with the queueing model. The simulation selects among the results for several definitions of too slow.
"""

from __future__ import annotations

import dataclasses
import math

import numpy as np

from ensemble_operator.api.objective import Goal
from ensemble_operator.planner.latency.prediction import (
    Prediction,
    bisect_max_rate,
    estimate_p99,
    estimate_single_request_seconds,
    predict_performance,
)
from ensemble_operator.planner.model.instance import UNAVAILABLE_BYTES, Bools, Instance, Ints, Matrix
from ensemble_operator.planner.model.score import ScoredMatrix, compute_penalty, score_matrix
from ensemble_operator.planner.search.goals.context import SearchContext, find_local_optima
from ensemble_operator.planner.search.greedy import generate_neighbors
from ensemble_operator.planner.search.postprocess import prune_cells
from ensemble_runtime.errors import EnsembleError

_MAX_LATENCY_EVALUATIONS = 150
"""Maximum matrices scored by latency. Each costs about ten throughput evaluations."""
_MAX_TUNING_STARTS = 8
_MIN_IMPROVEMENT = 1e-6
_INFEASIBLE_SCORE = -1e6
"""Added to the score of a matrix that misses the objective, so that such matrices compete only with each other."""


def solve_for_latency(search: SearchContext) -> Prediction:
    """Return the matrix with the lowest p99 at the objective's rate, or the highest rate within its p99.

    Raises:
        EnsembleError: No matrix sustains the rate, or meets the p99 at any rate.
    """
    if search.whole.problem.objective.goal is Goal.LATENCY:
        return _minimize_p99(search)
    return _maximize_goodput(search)


def drop_slow_cells(search: SearchContext, max_seconds: float) -> SearchContext | None:
    """Rule out cells that take longer than `max_seconds` for a single request; None if a member has none left."""
    is_slow = estimate_single_request_seconds(search.fine) > max_seconds
    is_usable = ~is_slow & (search.fine.options > 0)
    if not is_usable.any(axis=0).all():
        return None
    return dataclasses.replace(
        search, whole=_remove_options(search.whole, is_slow), fine=_remove_options(search.fine, is_slow)
    )


def tune_latency(search: SearchContext, optima: list[ScoredMatrix], devices: Ints | None = None) -> ScoredMatrix:
    """Improve the best of the throughput optima by single-cell changes, allowing all batch sizes.

    If `devices` is given, only those may have cells.
    """
    instance = search.fine
    current, current_score = _choose_tuning_start(search, optima)
    evaluations_left = min(_MAX_LATENCY_EVALUATIONS, search.budget.evaluations)
    has_improved = True
    while has_improved and evaluations_left > 0 and not search.budget.stop():
        has_improved = False
        neighbors = _list_neighbors_on(instance, current.matrix, devices)
        for index in search.random.permutation(len(neighbors))[:evaluations_left]:
            if search.budget.stop():
                break
            evaluations_left -= 1
            candidate = score_matrix(instance, neighbors[index])
            score = _score_objective(instance, candidate, score_to_beat=current_score)
            if score > current_score + _MIN_IMPROVEMENT:
                current = candidate
                current_score = score
                has_improved = True
                break
    return current


def _minimize_p99(search: SearchContext) -> Prediction:
    rate = search.whole.problem.objective.rate or 0.0
    fastest = _bound_request_seconds(search.fine)
    predictions = _solve_with_caps(search, [math.inf, 6 * fastest, 2 * fastest])
    feasible = [prediction for prediction in predictions if prediction.end.steady.rate > rate]
    if not feasible:
        raise EnsembleError(
            f"objective.rate: no plan sustains {rate:g} rows/s; the devices sustain at most "
            f"{search.bound:.1f}. Lower the rate or add devices"
        )
    return min(feasible, key=lambda prediction: prediction.p99_seconds or 0.0)


def _maximize_goodput(search: SearchContext) -> Prediction:
    p99_ms = search.whole.problem.objective.p99_ms or 0.0
    limit = p99_ms / 1000
    predictions = _solve_with_caps(search, [limit, limit / 3])
    feasible = [prediction for prediction in predictions if prediction.goodput]
    if not feasible:
        fastest = _bound_request_seconds(search.fine)
        raise EnsembleError(
            f"objective.p99Ms: found no plan that meets {p99_ms:g} ms at any rate; a single request takes "
            f"{fastest * 1000:.1f} ms on the fastest devices. Raise p99Ms, or add faster devices"
        )
    return max(feasible, key=lambda prediction: prediction.goodput or 0.0)


def _bound_request_seconds(instance: Instance) -> float:
    """Return the single-request latency of the slowest member on its fastest device type."""
    return float(estimate_single_request_seconds(instance).min(axis=0).max())


def _solve_with_caps(search: SearchContext, caps: list[float]) -> list[Prediction]:
    """Return the best matrix, if there is one, for each cap on a cell's single-request latency in seconds."""
    all_devices = np.arange(len(search.whole.type_of))
    predictions = []
    # Caps with the same effect are not merged: with tight memory, the second search often finds a better plan.
    for cap in caps:
        capped = drop_slow_cells(search, cap)
        if capped is None:
            continue
        optima = find_local_optima(capped, all_devices, search.budget.evaluations // 3)
        if optima:
            predictions.append(predict_performance(search.fine, tune_latency(capped, optima)))
    return predictions


def _remove_options(instance: Instance, is_removed: Bools) -> Instance:
    """Return the instance in which a type cannot run a member if `is_removed`, shape (T, M), is set."""
    return dataclasses.replace(
        instance,
        options=np.where(is_removed, 0, instance.options),
        seconds=np.where(is_removed[..., None], math.inf, instance.seconds),
        memory=np.where(is_removed[..., None], UNAVAILABLE_BYTES, instance.memory),
    )


def _choose_tuning_start(search: SearchContext, optima: list[ScoredMatrix]) -> tuple[ScoredMatrix, float]:
    """Return the fast optimum that best meets the objective, as a matrix of `search.fine`, and its objective score."""
    starts = []
    for optimum in sorted(optima, key=lambda optimum: -optimum.score)[:_MAX_TUNING_STARTS]:
        batches = search.whole.batches(prune_cells(search.whole, optimum).matrix)
        start = score_matrix(search.fine, search.fine.matrix(batches))
        starts.append((start, _score_objective(search.fine, start, score_to_beat=-math.inf)))
    return max(starts, key=lambda pair: pair[1])


def _list_neighbors_on(instance: Instance, matrix: Matrix, devices: Ints | None) -> list[Matrix]:
    neighbors = list(generate_neighbors(instance, matrix))
    if devices is None:
        return neighbors
    other_devices = np.setdiff1d(np.arange(len(matrix)), devices)
    return [neighbor for neighbor in neighbors if not neighbor[other_devices].any()]


def _score_objective(instance: Instance, scored: ScoredMatrix, score_to_beat: float) -> float:
    """Score a matrix by the objective, on a log scale. Higher is better; below `score_to_beat` it may be inexact."""
    if instance.problem.objective.goal is Goal.GOODPUT:
        return _score_goodput(instance, scored, score_to_beat)
    p99 = estimate_p99(instance, scored, instance.problem.objective.rate or 0.0)
    if math.isinf(p99):
        return _INFEASIBLE_SCORE + math.log(scored.steady.rate)
    return -math.log(p99) - compute_penalty(instance, scored.matrix)


def _score_goodput(instance: Instance, scored: ScoredMatrix, score_to_beat: float) -> float:
    limit = (instance.problem.objective.p99_ms or 0.0) / 1000
    max_rate = scored.steady.rate
    penalty = compute_penalty(instance, scored.matrix)

    def meets_p99(rate: float) -> bool:
        return estimate_p99(instance, scored, rate) <= limit

    # One estimate just above the rate to beat saves the bisection for most matrices.
    has_feasible_rival = score_to_beat > _INFEASIBLE_SCORE / 10
    if has_feasible_rival:
        rate_to_beat = math.exp(score_to_beat + penalty)
        if rate_to_beat >= max_rate or not meets_p99(rate_to_beat * 1.002):
            return -math.inf
    goodput = bisect_max_rate(meets_p99, max_rate, steps=9)
    if goodput > 0:
        return math.log(goodput) - penalty
    idle_p99 = estimate_p99(instance, scored, max_rate * 0.001)
    return _INFEASIBLE_SCORE - idle_p99
