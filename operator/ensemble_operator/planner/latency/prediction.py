"""Predicts the p99 latency and the goodput of a matrix, for requests of the objective's size."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable
from dataclasses import dataclass

import numpy as np

from ensemble_operator.api.objective import Goal
from ensemble_operator.planner.latency.pipeline import build_pipeline, tabulate_row_seconds
from ensemble_operator.planner.latency.queueing import estimate_latency_quantile
from ensemble_operator.planner.latency.simulation import simulate_open_loop
from ensemble_operator.planner.model.instance import Floats, Instance
from ensemble_operator.planner.model.score import ScoredMatrix

SIMULATED_REQUESTS = 8_000
_P99_TAIL = 0.01
"""Fraction of requests that a p99 ignores."""
_LIKELY_UTILIZATION = 0.88
"""If a simulation at this load meets the target, lower rates are skipped. Their small batches take the longest."""
_MAX_CACHED_SIMULATIONS = 2048
_simulated_p99s: dict[Hashable, float] = {}
"""Results by input, because the operator evaluates each plan again once it runs."""


@dataclass(frozen=True, slots=True)
class Prediction:
    """A matrix and its predicted performance. The optional fields are those of `Plan`."""

    instance: Instance
    end: ScoredMatrix
    """The matrix that the search ended with. Its entries index the options of `instance`."""
    p99_seconds: float | None = None
    goodput: float | None = None
    fewest_devices: int | None = None


def predict_performance(instance: Instance, scored: ScoredMatrix) -> Prediction:
    """Simulate a matrix's p99 and goodput if the objective involves latency. `instance` has every batch size."""
    objective = instance.problem.objective
    if objective.goal is Goal.GOODPUT:
        goodput = _simulate_goodput(instance, scored)
        p99_seconds = simulate_p99(instance, scored, goodput) if goodput > 0 else None
        return Prediction(instance, scored, p99_seconds=p99_seconds, goodput=goodput)
    has_rate_and_p99 = objective.rate is not None and objective.p99_ms is not None
    if objective.goal is Goal.LATENCY or has_rate_and_p99:
        return Prediction(instance, scored, p99_seconds=simulate_p99(instance, scored, objective.rate or 0.0))
    return Prediction(instance, scored)


def estimate_p99(instance: Instance, scored: ScoredMatrix, rate: float) -> float:
    """Return the queueing model's p99 in seconds at `rate` rows per second; infinite if the matrix is overloaded."""
    pipeline = build_pipeline(instance, scored.matrix, scored.steady)
    return estimate_latency_quantile(pipeline, rate=rate, request_rows=instance.problem.objective.request_rows)


def simulate_p99(instance: Instance, scored: ScoredMatrix, rate: float) -> float:
    """Return the simulated p99 in seconds at `rate` rows per second."""
    pipeline = build_pipeline(instance, scored.matrix, scored.steady)
    request_rows = instance.problem.objective.request_rows
    cells = tuple(
        (cell.device, cell.member, cell.limit, cell.copying, hash(cell.seconds.tobytes())) for cell in pipeline.cells
    )
    key = (cells, pipeline.loads, rate, request_rows, SIMULATED_REQUESTS)
    p99 = _simulated_p99s.get(key)
    if p99 is None:
        result = simulate_open_loop(pipeline, rate=rate, request_rows=request_rows, requests=SIMULATED_REQUESTS)
        p99 = result.quantile(0.99)
        if len(_simulated_p99s) >= _MAX_CACHED_SIMULATIONS:
            _simulated_p99s.clear()
        _simulated_p99s[key] = p99
    return p99


def estimate_single_request_seconds(instance: Instance) -> Floats:
    """Return the latency without queueing, shape (T, M); infinite if the type cannot run the member.

    In a cascade, only the rows that reach the member count, and a member reached too rarely to affect the p99 takes 0.
    """
    request_rows = instance.problem.objective.request_rows
    loads = np.broadcast_to(instance.load, instance.shape[1])
    seconds = np.full(instance.options.shape, math.inf)
    for type_, member in zip(*np.nonzero(instance.options), strict=True):
        reach_probability = 1 - (1 - loads[member]) ** request_rows
        if reach_probability < _P99_TAIL:
            seconds[type_, member] = 0.0
            continue
        sizes, row_seconds = tabulate_row_seconds(instance, type_, member)
        rows = max(1, round(request_rows * loads[member]))
        full_batches, remainder = divmod(rows, int(sizes[-1]))
        seconds[type_, member] = full_batches * sizes[-1] * row_seconds[-1]
        if remainder:
            seconds[type_, member] += np.interp(remainder, sizes, sizes * row_seconds)
    return seconds


def bisect_max_rate(is_acceptable: Callable[[float], bool], max_rate: float, *, steps: int) -> float:
    """Return the highest acceptable rate, to within max_rate / 2**steps; 0 if there is none."""
    low = 0.0
    high = max_rate
    for _ in range(steps):
        middle = (low + high) / 2
        if is_acceptable(middle):
            low = middle
        else:
            high = middle
    return low


def _simulate_goodput(instance: Instance, scored: ScoredMatrix) -> float:
    """Return the highest rate whose simulated p99 meets the objective."""
    limit = (instance.problem.objective.p99_ms or 0.0) / 1000

    def meets_p99(rate: float) -> bool:
        return simulate_p99(instance, scored, rate) <= limit

    likely_rate = _LIKELY_UTILIZATION * scored.steady.rate
    safe_rate = likely_rate if meets_p99(likely_rate) else 0.0
    return bisect_max_rate(lambda rate: rate <= safe_rate or meets_p99(rate), scored.steady.rate, steps=8)
