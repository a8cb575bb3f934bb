"""Compares the latency model and the simulation with the live runtime: p50 and p99 under Poisson arrivals."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from benchmarks.harness.common import Effort, Report, main, progress
from benchmarks.harness.load import infer
from benchmarks.harness.paced import latencies
from benchmarks.harness.serving import runtime
from benchmarks.planner.simulated import INPUT, Cost, configuration, plan_for
from ensemble_operator.planner.latency.pipeline import Pipeline, build_pipeline
from ensemble_operator.planner.latency.queueing import estimate_latency_quantile
from ensemble_operator.planner.latency.simulation import simulate_open_loop
from ensemble_operator.planner.model.instance import build_instance
from ensemble_operator.planner.model.score import score_matrix
from ensemble_runtime.config import Hosting

ROWS = 4
LOADS = (0.2, 0.5, 0.8)
PLAYED = 20_000
"""Number of requests in a simulation."""
PARTS = (0.5, 0.99)


@dataclass(frozen=True)
class Case:
    """An ensemble on a number of simulated devices."""

    name: str
    costs: dict[str, Cost]
    devices: int


def cases() -> Iterator[Case]:
    """The cases: one member per device, a shared device, data-parallel, and a mixture."""
    even = Cost(start=0.008, each=0.0010, memory=2**30)
    quick, slow = Cost(start=0.004, each=0.0005, memory=2**30), Cost(start=0.02, each=0.002, memory=2**30)
    yield Case("1 member on 1 device", {"a": even}, 1)
    yield Case("1 member on 3 devices", {"a": even}, 3)
    yield Case("3 alike on 1 device", {"a": even, "b": even, "c": even}, 1)
    yield Case("quick and slow on 2 devices", {"quick": quick, "slow": slow}, 2)
    yield Case("4 different on 3 devices", {"quick": quick, "slow": slow, "a": even, "b": even}, 3)


def live(effort: Effort) -> Report:
    """Measure the modelled, simulated and real latency in milliseconds at several loads."""
    rows = []
    model_ratios, played_ratios = [], []
    for case in cases():
        plan = plan_for(case.costs, case.devices)
        instance = build_instance(plan.problem, every_batch=True)
        found = score_matrix(instance, instance.matrix(plan.matrix))
        drawn = build_pipeline(instance, found.matrix, found.steady)
        body = np.random.default_rng(0).random((ROWS, *INPUT.shape), dtype=np.float32)
        with runtime(configuration(case.costs, plan, Hosting.PER_CELL)) as (base, _):
            target = infer(base, "heavy", body)
            asyncio.run(latencies(target, 0.2 * plan.rate / ROWS, 1.0))
            for load in LOADS:
                measured = asyncio.run(latencies(target, load * plan.rate / ROWS, effort.seconds))
                told = [_told(drawn, load * plan.rate, part) for part in PARTS]
                seen = [float(np.quantile(measured, part)) for part in PARTS]
                model_ratios += [model / real for (model, _), real in zip(told, seen, strict=True)]
                played_ratios += [played / real for (_, played), real in zip(told, seen, strict=True)]
                cells = [
                    f"{1e3 * model:.0f} / {1e3 * played:.0f} / {1e3 * real:.0f}"
                    for (model, played), real in zip(told, seen, strict=True)
                ]
                rows.append([case.name, f"{load:.1f}", f"{load * plan.rate:.0f}", str(len(measured)), *cells])
                progress(" | ".join(rows[-1]))
    for name, ratios in (("model / live", model_ratios), ("simulation / live", played_ratios)):
        low, middle, high = np.percentile(ratios, [0, 50, 100])
        rows.append([f"{name}: least, median, most", "", "", "", f"{low:.2f}, {middle:.2f}, {high:.2f}", ""])
    return Report(
        f"The planner places members on simulated devices. Requests of {ROWS} rows arrive over HTTP as a Poisson "
        f"process for {effort.seconds:g} s, at a fraction of the planned throughput. Latencies are in ms, from the "
        f"queueing model, from an event simulation of {PLAYED:,} requests, and from a client of the live runtime.",
        ["case", "load", "rows/s", "requests", "p50: model / simulation / live", "p99: model / simulation / live"],
        rows,
    )


def _told(drawn: Pipeline, rate: float, part: float) -> tuple[float, float]:
    """Return the modelled and the simulated latency in seconds."""
    played = simulate_open_loop(drawn, rate=rate, request_rows=ROWS, requests=PLAYED)
    return estimate_latency_quantile(drawn, rate=rate, request_rows=ROWS, quantile=part), played.quantile(part)


if __name__ == "__main__":
    main(live, seconds=30, rounds=1)
