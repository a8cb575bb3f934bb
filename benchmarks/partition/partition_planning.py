"""The quality of partition planning: prediction error, GPU memory saved, and planning time.

Times are measured on two cores as two devices. The GPU is simulated, with a uniform speedup over one core, 8 us per
launch and 15 us per copy. A real GPU's speedup on a recurrent layer depends on the layer and the batch size.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from dataclasses import replace
from statistics import median

import numpy as np

from benchmarks.harness.common import Effort, Report, cores, main, progress, verdict
from benchmarks.partition.partition_cases import random_graph, stacked
from benchmarks.partition.recurrent_models import Recurrent, models
from ensemble_runtime.config import Device, DeviceKind, Partition, PartitionObjective
from ensemble_runtime.models.partition.execute.executor import PartitionExecutor
from ensemble_runtime.models.partition.graph import Graph, parse_graph
from ensemble_runtime.models.partition.planning import (
    Candidate,
    CostModel,
    choose_plan,
    chunk_lengths,
    measure_variants,
)
from ensemble_runtime.models.partition.schedule import (
    SCARCE,
    OperatorGroup,
    Schedule,
    SchedulingProblem,
    SimulatedGpu,
)
from ensemble_runtime.models.partition.search import (
    MAX_TASKS,
    PLANNING_TOLERANCE,
    NoScheduleError,
    minimize_bytes,
    minimize_bytes_refined,
    minimize_makespan,
    prove_bytes,
    prove_makespan,
)

ERROR, OFF, PLANNING, GAP = 0.15, 0.675, 5.0, 0.05
SLACK = 1.5
"""The Memory objective's latency limit, as a multiple of the whole model's latency on the GPU."""
GRAPHS, MEMORY_SLACK = 10, 1.3
"""Random graphs per size, and their latency limit for Memory as a multiple of the minimum."""
SPEEDUPS = (1.5, 2.0, 3.0)
LATENCY = PartitionObjective.LATENCY


def planning(effort: Effort) -> Report:
    """Benchmark all models, and then a graph of 2,000 operators."""
    if len(cores()) < 2:
        raise RuntimeError("needs two cores")
    rows: list[list[str]] = []
    errors, saved = [], []
    for model in models():
        progress(model.name)
        graph = parse_graph(model.build(), {"x": model.shape})
        predicted, measured = _times(model, graph, effort)
        errors.append(abs(predicted / measured - 1))
        off = _off(graph)
        saved.append(off)
        rows.append(
            [
                model.name,
                f"{model.steps}, {model.rows}",
                f"{predicted * 1e3:.2f} ms",
                f"{measured * 1e3:.2f} ms",
                f"{predicted / measured - 1:+.0%}",
                *(f"{share:.0%}" for share in off),
            ]
        )
    reached = [sum(off[i] >= OFF for off in saved) for i in range(len(SPEEDUPS))]
    rows.append(
        [
            "median error",
            "",
            "",
            "",
            f"{median(errors):.0%}, {verdict(median(errors), ERROR, at_most=True)}",
            "",
            "",
            "",
        ]
    )
    rows.append([f"at least {OFF:.1%} off", "", "", "", "", *(f"{n} of {len(saved)}" for n in reached)])
    for name, seconds in _large():
        rows.append([name, "", "", f"{seconds:.1f} s", verdict(seconds, PLANNING, at_most=True), "", "", ""])
    rows += _gaps()
    return Report(
        f"Predicted, measured: objective Latency on two cores, medians of {effort.rounds} times {effort.seconds:g} s. "
        "Off the GPU: the share of its bytes (weights, tensors, workspace; not its context) that objective Memory "
        f"saves within {SLACK:g} times the latency of the whole model on a GPU that is so many times faster than the "
        "core. At 1.5 times all of a model may leave; the faster the GPU, the less can. Gaps: of what is planned "
        "above the best that there is, which branch and bound proves to within the tolerance that is stated; for "
        "Memory it also looks for what the search missed by more than 5 %.",
        ["model", "steps, rows", "predicted", "measured", "error", *(f"off at {s:g}x" for s in SPEEDUPS)],
        rows,
    )


def _times(model: Recurrent, graph: Graph, effort: Effort) -> tuple[float, float]:
    """Return the predicted and the measured seconds per batch."""
    before = os.sched_getaffinity(0)
    first, second = (
        Device(name=f"cpu{i}", kind=DeviceKind.CPU, type="cpu-1", memory_bytes=2**30, cores=(core,))
        for i, core in enumerate(cores()[:2])
    )
    rows = [np.random.default_rng(0).standard_normal(model.shape).astype(np.float32)]
    predicted, measured = [], []
    try:
        for _ in range(effort.rounds):
            cost_model = CostModel((first, second))
            variants = measure_variants(graph, cost_model)
            choice = choose_plan(variants, Partition(objective=LATENCY), cost_model, chart=False).choice
            predicted.append(choice.schedule.makespan)
            os.sched_setaffinity(0, first.cores)
            measured.append(_measured(choice, (first, second), rows, effort.seconds))
            os.sched_setaffinity(0, before)
    finally:
        os.sched_setaffinity(0, before)
    return median(predicted), median(measured)


def _measured(choice: Candidate, devices: tuple[Device, Device], rows: list[np.ndarray], seconds: float) -> float:
    executor = PartitionExecutor(choice.variant.graph, choice.placement, devices)
    try:
        for _ in range(3):
            executor.compute(rows)
        times: list[float] = []
        start = time.perf_counter()
        while time.perf_counter() - start < seconds:
            before = time.perf_counter()
            executor.compute(rows)
            times.append(time.perf_counter() - before)
        return median(times)
    finally:
        executor.close()


def _off(graph: Graph) -> list[float]:
    """Return the fraction of GPU memory that the Memory objective saves at each speedup, from one CPU measurement."""
    gpu = Device(name="gpu", kind=DeviceKind.SIMULATED, type="gpu", memory_bytes=2**34)
    cpu = Device(name="cpu0", kind=DeviceKind.CPU, type="cpu-1", memory_bytes=2**30, cores=cores()[:1])
    costs = CostModel((gpu, cpu), SimulatedGpu(speedup=1.0))
    as_fast = [costs.of(graph, steps).busy for steps in chunk_lengths(graph)]
    found = []
    for speedup in SPEEDUPS:
        ways = [_sped_up(way, speedup) for way in as_fast]
        assignment = ways[0].whole(SCARCE)
        assert assignment is not None, "the simulated device runs everything"
        alone = Schedule(ways[0], assignment, tuple(range(len(assignment))))
        left = [alone.scarce_bytes]
        for way in ways:
            with suppress(NoScheduleError):
                left.append(minimize_bytes_refined(way, SLACK * alone.makespan).scarce_bytes)
        found.append(1 - min(left) / alone.scarce_bytes)
    return found


def _sped_up(way: SchedulingProblem, speedup: float) -> SchedulingProblem:
    """Apply a speedup to a simulated GPU that is as fast as the core, leaving its launch overhead unchanged."""

    def faster(task: OperatorGroup) -> OperatorGroup:
        here, core = task.seconds
        assert here is not None and core is not None, "both run everything"
        return replace(task, seconds=(here - core + core / speedup, core))

    return replace(way, tasks=tuple(map(faster, way.tasks)))


def _large() -> list[tuple[str, float]]:
    """Return the CPU seconds to schedule 2,000 operators (20 layers of 100 chunks) without coarsening."""
    problem = stacked(20, 100, speed=3.0)
    found = []
    start = time.process_time()
    quick = minimize_makespan(problem)
    found.append(("2,000 operators, Latency", time.process_time() - start))
    start = time.process_time()
    minimize_bytes(problem, 1.5 * quick.makespan)
    found.append(("2,000 operators, Memory", time.process_time() - start))
    return found


def _gaps() -> list[list[str]]:
    """Return the largest optimality gap per objective, over random graphs of all sizes that can be solved exactly."""
    latency, memory, unproven = [], [], 0
    for count in range(1, MAX_TASKS + 1):
        progress(f"random graphs of {count} groups")
        for seed in range(GRAPHS):
            problem = random_graph(seed, count)
            quick = minimize_makespan(problem)
            limit = MEMORY_SLACK * quick.makespan
            quickest = prove_makespan(problem, tolerance=PLANNING_TOLERANCE)
            smallest = prove_bytes(problem, limit, tolerance=PLANNING_TOLERANCE)
            assert quickest is not None and smallest is not None, "small enough"
            unproven += (not quickest.complete) + (not smallest.complete)
            if quickest.complete:
                latency.append(quick.makespan / quickest.schedule.makespan - 1)
            if smallest.complete and smallest.bound:  # a bound of 0 means that the first device is empty
                memory.append(minimize_bytes_refined(problem, limit).scarce_bytes / smallest.bound - 1)
    told = f"{GRAPHS} graphs of each size up to {MAX_TASKS} groups"
    return [
        [f"gap of {name}, {told}", "", f"proven: {len(found)}", f"{max(found):.1%}", _within(max(found)), "", "", ""]
        for name, found in (("Latency, proven to 5 %", latency), ("Memory", memory))
    ] + [["not proven within the steps", "", "", f"{unproven}", "", "", "", ""]]


def _within(gap: float) -> str:
    return verdict(gap, GAP, at_most=True)


if __name__ == "__main__":
    main(planning, seconds=0.5, rounds=1)
