"""Planning for goals other than throughput: Latency, Goodput, FewestDevices and LowestCost.

The search uses the queueing model. The figures reported in a plan come from the simulation.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from functools import partial

import numpy as np
import numpy.typing as npt

from ensemble_operator.api.objective import Goal
from ensemble_operator.planner.latency.pipeline import pipeline
from ensemble_operator.planner.latency.queueing import quantile
from ensemble_operator.planner.latency.simulation import poisson
from ensemble_operator.planner.model.instance import Floats, Instance, Ints, Matrix
from ensemble_operator.planner.model.score import Scored, costs, prune, score
from ensemble_operator.planner.search.bound import fewest
from ensemble_operator.planner.search.local import Budget, one_cell_changes
from ensemble_operator.planner.search.multi_start import Progress, campaign, initialize_search
from ensemble_operator.planner.search.nodes import restrict, widen
from ensemble_runtime.errors import EnsembleError, OutOfMemoryError

SPARING = (Goal.FEWEST_DEVICES, Goal.LOWEST_COST)
"""Goals that minimize the devices needed for a given rate."""
SIMULATED_REQUESTS = 8_000
_MAX_LATENCY_EVALUATIONS = 150
"""Maximum matrices scored by latency. Each costs about ten throughput evaluations."""
_P99_TAIL = 0.01
"""Fraction of requests that a p99 ignores."""
_LIKELY_UTILIZATION = 0.88
"""If a simulation at this load meets the target, lower rates are skipped. Their small batches take the longest."""
_MAX_CACHED_SIMULATIONS = 2048
_simulations: dict[Hashable, float] = {}
"""Simulated p99s by input, because the operator evaluates each plan again once it runs."""


@dataclass(frozen=True)
class Search:
    """The inputs and shared state of a search for any goal."""

    whole: Instance
    fine: Instance
    """The instance with all batch sizes, including those that only help latency."""
    bound: float
    budget: Budget
    random: np.random.Generator
    progress: Callable[[Progress], None]


@dataclass(frozen=True, slots=True)
class Answer:
    """A matrix and its predicted performance."""

    instance: Instance
    end: Scored
    p99_seconds: float | None = None
    goodput: float | None = None
    fewest_devices: int | None = None


def solve_for_latency(search: Search) -> Answer:
    """Solve for Latency or Goodput: tune plans without cells that are too slow, and select one by simulation.

    Raises:
        EnsembleError: No matrix sustains the rate, or meets the p99 at any rate.
    """
    # Caps with the same effect are not merged: with tight memory, the second search often finds a better plan.
    results = [result for cap in _latency_caps(search) if (result := _solve_with_cap(search, cap)) is not None]
    objective = search.whole.problem.objective
    if objective.goal is Goal.LATENCY:
        feasible = [a for a in results if a.end.steady.rate > (objective.rate or 0.0)]
        if not feasible:
            raise EnsembleError(
                f"objective.rate: no plan sustains {objective.rate:g} rows/s; the devices sustain at most "
                f"{search.bound:.1f}. Lower the rate or add devices"
            )
        return min(feasible, key=lambda a: a.p99_seconds or 0.0)
    best = max(results, key=lambda a: a.goodput or 0.0, default=None)
    if best is None or not best.goodput:
        fastest = _single_request_seconds(search.fine, objective.request_rows).min(axis=0).max()
        raise EnsembleError(
            f"objective.p99Ms: found no plan that meets {objective.p99_ms:g} ms at any rate; a single request takes "
            f"{fastest * 1000:.1f} ms on the fastest devices. Raise p99Ms, or add faster devices"
        )
    return best


def _latency_caps(search: Search) -> list[float]:
    """Return caps on a cell's single-request latency in seconds, from lenient to strict."""
    objective = search.whole.problem.objective
    if objective.goal is Goal.LATENCY:
        fastest = float(_single_request_seconds(search.fine, objective.request_rows).min(axis=0).max())
        return [math.inf, 6 * fastest, 2 * fastest]
    limit = (objective.p99_ms or 0.0) / 1000
    return [limit, limit / 3]


def _solve_with_cap(search: Search, cap: float) -> Answer | None:
    """Return the best plan whose cells serve a single request within `cap` seconds, or None."""
    quick = _drop_slow_cells(search, cap)
    if quick is None:
        return None
    ends = _local_optima(quick, np.arange(len(quick.whole.type_of)), quick.budget.evaluations // 3)
    if not ends:
        return None
    return evaluate(search.fine, _tune_latency(quick, ends))


def evaluate(fine: Instance, end: Scored) -> Answer:
    """Simulate a matrix's p99 and goodput if the objective involves latency."""
    objective = fine.problem.objective
    limit = (objective.p99_ms or 0.0) / 1000
    if objective.goal is Goal.LATENCY or (objective.goal in SPARING and limit):
        return Answer(fine, end, p99_seconds=_simulated_p99(fine, end, objective.rate or 0.0))
    if objective.goal is not Goal.GOODPUT:
        return Answer(fine, end)
    p99_at, likely = partial(_simulated_p99, fine, end), _LIKELY_UTILIZATION * end.steady.rate
    low = likely if p99_at(likely) <= limit else 0.0
    goodput = _max_rate(lambda rate: rate <= low or p99_at(rate) <= limit, end.steady.rate, steps=8)
    return Answer(fine, end, p99_seconds=p99_at(goodput) if goodput > 0 else None, goodput=goodput)


def _single_request_seconds(fine: Instance, rows: int) -> Floats:
    """Return the single-request latency in seconds, shape (T, M); infinite if the type cannot run the member.

    In a cascade, only the rows that reach the member count, and a member reached too rarely to affect the p99 takes 0.
    """
    out = np.full(fine.options.shape, math.inf)
    loads = np.broadcast_to(fine.load, fine.options.shape[1])
    for t, m in zip(*np.nonzero(fine.options), strict=True):
        if 1 - (1 - loads[m]) ** rows < _P99_TAIL:
            out[t, m] = 0.0
            continue
        n = int(fine.options[t, m])
        points = sorted(zip(fine.batch[t, m, :n].tolist(), fine.seconds[t, m, :n].tolist(), strict=True))
        sizes, each = np.array(points).T
        each = each / loads[m]
        full, rest = divmod(max(1, round(rows * loads[m])), int(sizes[-1]))
        out[t, m] = full * sizes[-1] * each[-1] + (float(np.interp(rest, sizes, sizes * each)) if rest else 0.0)
    return out


def _drop_slow_cells(search: Search, cap: float) -> Search | None:
    """Remove cells whose single-request latency exceeds `cap`. Return None if a member has none left."""
    slow = _single_request_seconds(search.fine, search.whole.problem.objective.request_rows) > cap
    if (slow | (search.fine.options == 0)).all(axis=0).any():
        return None
    return dataclasses.replace(search, whole=_mask_options(search.whole, slow), fine=_mask_options(search.fine, slow))


def _mask_options(instance: Instance, out: npt.NDArray[np.bool_]) -> Instance:
    return dataclasses.replace(
        instance,
        options=np.where(out, 0, instance.options),
        seconds=np.where(out[..., None], math.inf, instance.seconds),
        memory=np.where(out[..., None], 2**62, instance.memory),
    )


def fewest_devices(search: Search) -> Answer:
    """Find the fewest devices (for LowestCost, the cheapest) that sustain the rate and meet the p99, if any.

    Raises:
        EnsembleError: The objective cannot be met even with all devices.
    """
    objective = search.whole.problem.objective
    rate, limit = objective.rate or 0.0, objective.p99_ms
    search = (_drop_slow_cells(search, limit / 1000) if limit is not None else None) or search
    whole = search.whole
    cheapest = objective.goal is Goal.LOWEST_COST
    least: int | None = None
    tried: set[bytes] = set()
    for margin in (1.0, 1.01, 1.03, 1.06, 1.1, 1.2, 1.4, 1.7, 2.0, 3.0, math.inf):
        counts = fewest(whole, rate * margin) if margin < math.inf else whole.counts
        if counts is None or counts.tobytes() in tried:
            continue
        least = int(counts.sum()) if least is None and not cheapest else least
        tried.add(counts.tobytes())
        devices = _select_devices(whole, counts)
        end = _best_on_devices(search, devices)
        if end is None or end.steady.rate < rate:
            continue
        if limit is None:
            return Answer(whole, end, fewest_devices=least)
        p99 = _simulated_p99(search.fine, end, rate)
        if p99 * 1000 <= limit:
            return Answer(search.fine, end, p99_seconds=p99, fewest_devices=least)
    within = f" within {limit:g} ms" if limit is not None else ""
    raise EnsembleError(
        f"objective: no plan on these devices sustains {rate:g} rows/s{within}; their upper bound is "
        f"{search.bound:.1f} rows/s. Lower the rate{', raise p99Ms' if limit is not None else ''} or add devices"
    )


def _best_on_devices(search: Search, devices: Ints) -> Scored | None:
    """Return the best matrix on the given devices, or None if the members do not fit."""
    ends = _local_optima(search, devices, search.budget.evaluations // 4)
    if ends and search.whole.problem.objective.p99_ms is not None:
        return _tune_latency(search, ends, devices)
    return prune(search.whole, max(ends, key=lambda s: s.steady.rate)) if ends else None


def _local_optima(search: Search, devices: Ints, evaluations: int) -> list[Scored]:
    """Return the local optima of a throughput search on the given devices; empty if the members do not fit."""
    part = restrict(search.whole, devices)
    try:
        kept, starts = initialize_search(part)
    except OutOfMemoryError:
        return []
    budget = Budget(max(evaluations, 50), search.budget.stop)
    ends = campaign(restrict(part, kept), starts, search.bound, budget, search.random, search.progress)
    return [score(search.whole, widen(search.whole, devices, widen(part, kept, end.matrix))) for end in ends]


def _select_devices(instance: Instance, counts: Ints) -> Ints:
    """Select `counts` devices of each type, on few nodes."""
    left, free = counts.copy(), set(range(instance.nodes))
    chosen: list[int] = []
    while left.any():
        offers = {n: _devices_on_node(instance, n, left) for n in sorted(free)}
        node = max(offers, key=lambda n: (len(offers[n]), -n))
        free.remove(node)
        chosen += offers[node]
        left -= np.bincount(instance.type_of[offers[node]], minlength=len(left))
    return np.array(sorted(chosen))


def _devices_on_node(instance: Instance, node: int, left: Ints) -> list[int]:
    here = np.flatnonzero(instance.node_of == node)
    return [int(d) for t in range(len(left)) for d in here[instance.type_of[here] == t][: left[t]]]


def _tune_latency(search: Search, found: list[Scored], devices: Ints | None = None) -> Scored:
    """Improve the best matrix for latency by single-cell changes, allowing all batch sizes."""
    fine, whole = search.fine, search.whole
    value_of = _latency_score(fine)
    likely = sorted(found, key=lambda s: -s.score)[:8]
    starts = [score(fine, fine.matrix(whole.batches(prune(whole, end).matrix))) for end in likely]
    at = max(starts, key=lambda s: value_of(s, -math.inf))
    best = value_of(at, -math.inf)
    left = min(_MAX_LATENCY_EVALUATIONS, search.budget.evaluations)
    improved = True
    while improved and left > 0 and not search.budget.stop():
        improved = False
        changes = [
            m for m in one_cell_changes(fine, at.matrix) if devices is None or not _uses_other_devices(m, devices)
        ]
        for i in search.random.permutation(len(changes)):
            if left <= 0 or search.budget.stop():
                break
            left -= 1
            trial = score(fine, changes[i])
            value = value_of(trial, best)
            if value > best + 1e-6:
                at, best, improved = trial, value, True
                break
    return at


def _uses_other_devices(matrix: Matrix, devices: Ints) -> bool:
    outside = np.ones(len(matrix), bool)
    outside[devices] = False
    return bool(matrix[outside].any())


def _latency_score(instance: Instance) -> Callable[[Scored, float], float]:
    """Return the objective's log-scale score function. Higher is better; scores below `best` may be inexact."""
    objective = instance.problem.objective
    rows, rate, limit = objective.request_rows, objective.rate, (objective.p99_ms or 0.0) / 1000

    def latency(end: Scored, best: float) -> float:
        assert rate is not None
        p99 = _modeled_p99(instance, end, rate, rows)
        if math.isinf(p99):
            return -1e6 + math.log(end.steady.rate)
        return -math.log(p99) - costs(instance, end.matrix)

    def goodput(end: Scored, best: float) -> float:
        cost = costs(instance, end.matrix)
        floor = math.exp(best + cost) if best > -1e5 else 0.0
        if floor and (floor >= end.steady.rate or _modeled_p99(instance, end, floor * 1.002, rows) > limit):
            return -math.inf
        most = _max_rate(lambda r: _modeled_p99(instance, end, r, rows) <= limit, end.steady.rate, steps=9)
        quick = _modeled_p99(instance, end, end.steady.rate * 0.001, rows) if most <= 0 else 0.0
        return math.log(most) - cost if most > 0 else -1e6 - quick

    return goodput if objective.goal is Goal.GOODPUT else latency


def _max_rate(good: Callable[[float], bool], top: float, *, steps: int) -> float:
    """Bisect for the highest rate that satisfies `good`, to within top / 2**steps; 0 if there is none."""
    low, high = 0.0, top
    for _ in range(steps):
        middle = (low + high) / 2
        low, high = (middle, high) if good(middle) else (low, middle)
    return low


def _modeled_p99(instance: Instance, end: Scored, rate: float, rows: int) -> float:
    return quantile(pipeline(instance, end.matrix, end.steady), rate=rate, request_rows=rows)


def _simulated_p99(instance: Instance, end: Scored, rate: float) -> float:
    drawn = pipeline(instance, end.matrix, end.steady)
    rows = instance.problem.objective.request_rows
    cells = tuple((c.device, c.member, c.limit, c.copying, hash(c.seconds.tobytes())) for c in drawn.cells)
    key = cells, drawn.loads, rate, rows, SIMULATED_REQUESTS
    if (p99 := _simulations.get(key)) is None:
        if len(_simulations) >= _MAX_CACHED_SIMULATIONS:
            _simulations.clear()
        p99 = _simulations[key] = poisson(drawn, rate=rate, request_rows=rows, requests=SIMULATED_REQUESTS).quantile(
            0.99
        )
    return p99


# Released aliases.
responsive = solve_for_latency
