"""The goals FewestDevices and LowestCost.

The relaxation proposes the smallest device counts for the rate, and a search on those devices must confirm them. If it
cannot, the counts for a slightly higher rate are tried.
"""

from __future__ import annotations

from collections.abc import Iterator

from ensemble_operator.api.objective import Goal
from ensemble_operator.planner.latency.prediction import Prediction, simulate_p99
from ensemble_operator.planner.model.instance import Instance, Ints
from ensemble_operator.planner.model.score import ScoredMatrix
from ensemble_operator.planner.search.bound import bound_device_counts
from ensemble_operator.planner.search.goals.context import SearchContext, find_local_optima
from ensemble_operator.planner.search.goals.latency import drop_slow_cells, tune_latency
from ensemble_operator.planner.search.nodes import select_devices
from ensemble_operator.planner.search.postprocess import prune_cells
from ensemble_runtime.errors import EnsembleError

DEVICE_GOALS = (Goal.FEWEST_DEVICES, Goal.LOWEST_COST)
"""Goals that minimize the devices needed for a given rate."""
_RATE_MARGINS = (1.0, 1.01, 1.03, 1.06, 1.1, 1.2, 1.4, 1.7, 2.0, 3.0)


def solve_for_fewest_devices(search: SearchContext) -> Prediction:
    """Find the fewest devices (for LowestCost, the cheapest) that sustain the rate and meet the p99, if any.

    Raises:
        EnsembleError: The objective cannot be met even with all devices.
    """
    objective = search.whole.problem.objective
    rate = objective.rate or 0.0
    p99_ms = objective.p99_ms
    if p99_ms is not None:
        search = drop_slow_cells(search, p99_ms / 1000) or search

    lower_bound: int | None = None
    for counts in _generate_device_counts(search.whole, rate):
        # Under LowestCost, the first counts are the cheapest, and not a bound on the number of devices.
        if lower_bound is None and objective.goal is not Goal.LOWEST_COST:
            lower_bound = int(counts.sum())
        best = _search_on_devices(search, select_devices(search.whole, counts))
        if best is None or best.steady.rate < rate:
            continue
        if p99_ms is None:
            return Prediction(search.whole, best, fewest_devices=lower_bound)
        p99_seconds = simulate_p99(search.fine, best, rate)
        if p99_seconds * 1000 <= p99_ms:
            return Prediction(search.fine, best, p99_seconds=p99_seconds, fewest_devices=lower_bound)
    raise EnsembleError(_describe_failure(rate, p99_ms, search.bound))


def _generate_device_counts(instance: Instance, rate: float) -> Iterator[Ints]:
    """Yield distinct device counts by type for growing margins over the rate, and finally all devices."""
    proposed: set[bytes] = set()
    for margin in _RATE_MARGINS:
        counts = bound_device_counts(instance, rate * margin)
        if counts is not None and counts.tobytes() not in proposed:
            proposed.add(counts.tobytes())
            yield counts
    if instance.counts.tobytes() not in proposed:
        yield instance.counts


def _search_on_devices(search: SearchContext, devices: Ints) -> ScoredMatrix | None:
    """Return the best matrix on the given devices, or None if the members do not fit."""
    optima = find_local_optima(search, devices, search.budget.evaluations // 4)
    if not optima:
        return None
    if search.whole.problem.objective.p99_ms is not None:
        return tune_latency(search, optima, devices)
    fastest = max(optima, key=lambda optimum: optimum.steady.rate)
    return prune_cells(search.whole, fastest)


def _describe_failure(rate: float, p99_ms: float | None, bound: float) -> str:
    target = f"{rate:g} rows/s"
    remedy = "Lower the rate"
    if p99_ms is not None:
        target += f" within {p99_ms:g} ms"
        remedy += ", raise p99Ms"
    return (
        f"objective: no plan on these devices sustains {target}; their upper bound is {bound:.1f} rows/s. "
        f"{remedy} or add devices"
    )
