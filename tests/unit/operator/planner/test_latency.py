"""Validates the simulation against closed-form results, and the queueing model against the simulation."""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np
import pytest

from ensemble_operator.planner import Problem
from ensemble_operator.planner.latency.pipeline import Cell, Pipeline, build_pipeline
from ensemble_operator.planner.latency.queueing import estimate_latency_quantile
from ensemble_operator.planner.latency.simulation import simulate_closed_loop, simulate_open_loop
from ensemble_operator.planner.model.instance import build_instance
from ensemble_operator.planner.model.score import score_matrix
from ensemble_operator.planner.solve import make_plan

Spec = list[tuple[int, int, int, float, float, float]]


def line(spec: Spec) -> Pipeline:
    """Build a pipeline from (device, member, batch limit, share, seconds per batch, seconds per row)."""
    cells = tuple(
        Cell(d, m, limit, share, np.concatenate([[setup], setup + row * np.arange(1, limit + 1)]))
        for d, m, limit, share, setup, row in spec
    )
    return Pipeline(cells, 1 + max(c.device for c in cells), 1 + max(c.member for c in cells))


ONE = line([(0, 0, 32, 1, 0.01, 0.001)])
PAIR = line([(d, 0, 32, 0.5, 0.01, 0.001) for d in (0, 1)])
STACK = line([(0, m, 32, 1, 0.01, 0.001) for m in range(4)])


def test_idle_latency_equals_slowest_member() -> None:
    three = line([(0, 0, 8, 1, 0.01, 0), (1, 1, 8, 1, 0.03, 0), (2, 2, 8, 1, 0.02, 0)])
    assert simulate_open_loop(three, rate=0.01, request_rows=1, requests=200).quantile(0.5) == pytest.approx(0.03)
    assert estimate_latency_quantile(three, rate=0.01, request_rows=1, quantile=0.5) == pytest.approx(0.03, rel=0.01)


def test_colocated_members_run_sequentially() -> None:
    assert simulate_open_loop(STACK, rate=0.01, request_rows=1, requests=200).quantile(0.5) == pytest.approx(4 * 0.011)


def test_large_request_takes_several_batches() -> None:
    assert simulate_open_loop(ONE, rate=0.01, request_rows=64, requests=50).quantile(0.5) == pytest.approx(2 * 0.042)
    assert estimate_latency_quantile(ONE, rate=0.01, request_rows=64, quantile=0.5) == pytest.approx(
        2 * 0.042, rel=0.03
    )


def test_simulation_matches_md1_mean_wait() -> None:
    # M/D/1 at load 0.5: mean wait = load * service / (2 * (1 - load)).
    single = line([(0, 0, 1, 1, 0.01, 0)])
    simulated = simulate_open_loop(single, rate=50, request_rows=1, requests=40_000)
    assert float(simulated.latencies.mean()) == pytest.approx(0.01 + 0.5 * 0.01 / (2 * 0.5), rel=0.03)


def test_saturation_reaches_full_batches() -> None:
    assert simulate_closed_loop(ONE, clients=200, request_rows=1, requests=20_000).rate == pytest.approx(
        32 / 0.042, rel=0.01
    )


@pytest.mark.parametrize("shape", [ONE, STACK], ids=["one", "stack"])
@pytest.mark.parametrize("rows", [1, 8])
@pytest.mark.parametrize("load", [0.2, 0.5, 0.8])
def test_model_approximates_simulation_on_one_device(shape: Pipeline, rows: int, load: float) -> None:
    rate = load * 32 / (0.042 * shape.members)
    simulated = simulate_open_loop(shape, rate=rate, request_rows=rows, requests=8_000)
    assert estimate_latency_quantile(shape, rate=rate, request_rows=rows) == pytest.approx(
        simulated.quantile(0.99), rel=0.35
    )


@pytest.mark.parametrize("load", [0.2, 0.5, 0.8])
def test_model_approximates_simulation_on_two_devices(load: float) -> None:
    rate = load * 64 / 0.042
    simulated = simulate_open_loop(PAIR, rate=rate, request_rows=1, requests=8_000)
    assert estimate_latency_quantile(PAIR, rate=rate, request_rows=1) == pytest.approx(
        simulated.quantile(0.99), rel=0.3
    )


def test_latency_grows_with_load_and_diverges_at_overload() -> None:
    times = [
        estimate_latency_quantile(STACK, rate=load * 190, request_rows=1) for load in (0.1, 0.3, 0.5, 0.7, 0.9, 1.1)
    ]
    assert times == sorted(times)
    assert math.isinf(times[-1])


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 6))])
def test_simulated_throughput_matches_plan(draw: Callable[..., Problem], seed: int) -> None:
    plan = make_plan(draw(seed, max_devices=6), evaluations=200)
    instance = build_instance(plan.problem, every_batch=True)
    found = score_matrix(instance, instance.matrix(plan.matrix))
    drawn = build_pipeline(instance, found.matrix, found.steady)
    simulated = simulate_closed_loop(drawn, clients=512, request_rows=16, requests=12_000)
    assert simulated.rate == pytest.approx(plan.rate, rel=0.06)
