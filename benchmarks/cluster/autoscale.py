"""Replays arrival traces through the autoscaling policy in simulation, beside two HPAs and the optimum in hindsight.

ENSEMBLES_TRACES may name a folder of CSV files whose first column is each request's time, such as the Azure LLM
Inference Dataset 2023 (github.com/Azure/AzurePublicDataset, CC BY 4.0). Without it, only a synthetic day is replayed.
"""

from __future__ import annotations

import math
import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # as in the operator: the planner's matrices are tiny

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from benchmarks.harness.common import Effort, Report, main, progress, verdict
from benchmarks.planner import planner_cases
from ensemble_operator.api.autoscaling import Autoscaling, Scale
from ensemble_operator.api.objective import Objective
from ensemble_operator.controller.policy.autoscaling import (
    POLL_SECONDS,
    LoadHistory,
    LoadSample,
    ScalingOptions,
    choose_scale,
    list_replica_sizes,
    observe,
)
from ensemble_operator.planner import Plan, Problem, make_plan
from ensemble_operator.planner.latency.pipeline import build_pipeline
from ensemble_operator.planner.latency.simulation import simulate_open_loop
from ensemble_operator.planner.model.instance import Floats, build_instance
from ensemble_operator.planner.model.score import score_matrix

MEMBERS, TARGET_SECONDS, STARTUP_SECONDS, TIMEOUT_SECONDS = 12, 0.5, 60.0, 30.0
PEAK_GPUS = 16
SETTINGS = Autoscaling(max_devices=36)
STEP = POLL_SECONDS
WARM_UP_SECONDS = 300.0
SMOOTHING_SECONDS = 60
UTILIZATIONS = (0.05, 0.3, 0.5, 0.6, 0.7, 0.8, 0.85, 0.9, 0.95, 1.0)
HPA_PERIOD, HPA_TOLERANCE, HPA_WINDOW = 15.0, 0.1, 300.0
DEFAULT_HPA_LOAD = 0.7


@dataclass(frozen=True)
class ReplicaModel:
    """One replica's behavior at each rate in `rates`, from the planner's discrete-event simulation."""

    throughput: float
    goodput: float
    rates: Floats
    in_time: Floats
    mean_seconds: Floats

    @classmethod
    def of(cls, plan: Plan) -> ReplicaModel:
        instance = build_instance(plan.problem, every_batch=True)
        end = score_matrix(instance, instance.matrix([list(row) for row in plan.matrix]))
        cells, goodput = build_pipeline(instance, end.matrix, end.steady), plan.goodput or 0.0
        rates = np.unique([*(plan.rate * np.array(UTILIZATIONS)), goodput])
        runs = [simulate_open_loop(cells, rate=rate, request_rows=1, requests=4000, seed=1).latencies for rate in rates]
        in_time = np.minimum.accumulate([(run <= TARGET_SECONDS).mean() for run in runs])
        return cls(plan.rate, goodput, rates, in_time, np.array([run.mean() for run in runs]))


Models = dict[int, ReplicaModel]


@dataclass(frozen=True)
class Observation:
    """The inputs of an autoscaler at one step."""

    sample: LoadSample
    scale: Scale
    is_settled: bool
    ready: int
    in_flight: float


Policy = Callable[[Observation], Scale]


@dataclass(frozen=True)
class Result:
    gpu_hours: float
    in_time: float
    starts: int = 0


def simulate(rates: Floats, models: Models, scale: Scale, policy: Policy) -> Result:
    """Replay arrival rates, one per step, after a warm-up at the first rate that is not counted.

    Ready replicas get equal traffic. Arrivals beyond their throughput queue up to the request timeout, and every
    request that meets such a queue is late. Replicas of another size retire as they do in the scheduler.
    """
    warm_up = int(WARM_UP_SECONDS / STEP)
    replicas = [(scale.devices, -math.inf)] * scale.replicas  # devices, and the time of readiness
    backlog = gpu_seconds = in_time = 0.0
    starts = 0
    for step, rate in enumerate([rates[0]] * warm_up + rates.tolist(), -warm_up):
        now, ready = step * STEP, [devices for devices, since in replicas if since <= step * STEP]
        each = rate / len(ready)
        throughput = sum(models[devices].throughput for devices in ready)
        queued, backlog = backlog, min(max(0.0, backlog + (rate - throughput) * STEP), throughput * TIMEOUT_SECONDS)
        waiting = 1.0 if backlog else min(1.0, queued / max(throughput - rate, 1e-9) / STEP)
        share = seconds = 0.0
        for devices in set(ready):
            model, weight = models[devices], ready.count(devices) / len(ready)
            share += weight * float(np.interp(each, model.rates, model.in_time, right=0.0))
            seconds += weight * float(np.interp(each, model.rates, model.mean_seconds))
        if step >= 0:
            in_time += rate * share * (1 - waiting)
            gpu_seconds += STEP * sum(devices for devices, _ in replicas)
        sample = LoadSample(now, rate, backlog, seconds + backlog / throughput > TARGET_SECONDS, math.sqrt(rate / STEP))
        is_settled = ready.count(scale.devices) == scale.replicas == len(replicas)
        scale = policy(Observation(sample, scale, is_settled, len(ready), min(rate, throughput) * seconds + backlog))

        kept = sorted(one for one in replicas if one[0] == scale.devices)[: scale.replicas]
        old = [one for one in replicas if one[0] != scale.devices and one[1] <= now]
        new = sum(since <= now for _, since in kept)
        if new == scale.replicas or new * models[scale.devices].goodput >= sum(models[d].goodput for d, _ in old):
            old = []
        starts += (scale.replicas - len(kept)) * (step >= 0)
        replicas = [*old, *kept, *[(scale.devices, now + STEP + STARTUP_SECONDS)] * (scale.replicas - len(kept))]
    return Result(gpu_seconds / 3600, in_time / rates.sum(), starts)


def run_builtin(rates: Floats, models: Models) -> Result:
    """Simulate the operator's policy with its default settings."""
    goodput = {devices: model.goodput for devices, model in models.items()}
    history = LoadHistory.start(-WARM_UP_SECONDS, SETTINGS)

    def policy(seen: Observation) -> Scale:
        nonlocal history
        options = ScalingOptions(seen.scale, goodput, is_settled=seen.is_settled)
        history = observe(history, seen.sample, options, SETTINGS, STARTUP_SECONDS)
        return choose_scale(history, options, SETTINGS)

    return simulate(rates, models, Scale(1, min(models)), policy)


def run_hpa(rates: Floats, models: Models, devices: int, load: float, *, by_rate: bool) -> Result:
    """Simulate Kubernetes' HPA with its default behavior, aiming at a fraction `load` of a replica's goodput.

    Its metric is the requests in flight per pod, as in the how-to guide, or else their arrival rate.
    """
    model, most = models[devices], SETTINGS.max_devices // devices
    rate = load * model.goodput
    threshold = rate if by_rate else rate * float(np.interp(rate, model.rates, model.mean_seconds))
    recommended: deque[int] = deque(maxlen=int(HPA_WINDOW / HPA_PERIOD))
    metrics: deque[float] = deque(maxlen=int(HPA_PERIOD / STEP))

    def policy(seen: Observation) -> Scale:
        metrics.append(seen.sample.rate if by_rate else seen.in_flight)
        if seen.sample.time % HPA_PERIOD:
            return seen.scale
        current, needed = seen.scale.replicas, sum(metrics) / len(metrics) / threshold
        recommended.append(current if abs(needed / current - 1) <= HPA_TOLERANCE else math.ceil(needed))
        wanted = max(recommended[-1], min(current, max(recommended)))
        return replace(seen.scale, replicas=max(1, min(wanted, max(2 * current, current + 4), most)))

    return simulate(rates, models, Scale(max(1, min(most, math.ceil(rates[0] / rate))), devices), policy)


def find_optimum(rates: Floats, models: Models) -> float:
    """Return the fewest GPU-hours with which equal replicas cover every step, each ordered one start-up time ahead.

    Their size may change at any step at no cost, which no real autoscaler can do.
    """
    gpus = np.min([devices * np.maximum(1, np.ceil(rates / m.goodput)) for devices, m in models.items()], axis=0)
    ahead = int(STARTUP_SECONDS / STEP)
    windows = np.lib.stride_tricks.sliding_window_view(np.pad(gpus, (0, ahead), "edge"), ahead + 1)
    return float(windows.max(axis=1).sum()) * STEP / 3600


def make_day() -> Floats:
    """Return a day's load per step, which swings smoothly from 10% to 100%."""
    return 0.55 - 0.45 * np.cos(2 * np.pi * np.arange(0, 86_400, STEP) / 86_400)


def read_trace(path: Path) -> Floats:
    """Return a trace's load per step, relative to its peak.

    The traces have a few requests per second. A moving average keeps scaling from amplifying their sampling noise.
    """
    times = np.array([line.partition(",")[0][:23] for line in path.read_text().splitlines()[1:]], "datetime64[ms]")
    counts = np.bincount(((times - times.min()).astype(float) / 1000 / STEP).astype(int))
    smooth = np.convolve(counts, np.ones(int(SMOOTHING_SECONDS / STEP)), "valid")
    return np.asarray(smooth / smooth.max(), np.float64)


def build_models() -> Models:
    """Plan a replica of each size that the operator would consider."""
    random = np.random.default_rng(0)
    members = planner_cases.members(random, random.uniform(8, 12, MEMBERS).tolist())
    models = {}
    for size in list_replica_sizes(MEMBERS)[2:]:  # the members do not fit on fewer than three GPUs
        devices = planner_cases.devices(["fast-40g"] * size, per_node=size)
        models[size] = ReplicaModel.of(make_plan(Problem(devices, members, Objective(p99_ms=TARGET_SECONDS * 1000))))
        progress(f"{size} GPUs: {models[size].goodput:.0f} of {models[size].throughput:.0f} rows/s within the target")
    return models


def tune_hpa(traces: list[Floats], models: Models) -> tuple[int, float]:
    """Return the replica size and the threshold with the fewest GPU-hours that keep 99% in time on all traces."""
    found = []
    for devices in models:
        for load in np.arange(1.0, 0.05, -0.05):
            runs = []
            for rates in sorted(traces, key=len):
                runs.append(run_hpa(rates, models, devices, load, by_rate=True))
                if runs[-1].in_time < 0.99:
                    break
            else:
                found.append((math.prod(run.gpu_hours for run in runs), devices, float(load)))
                break
    return min(found)[1:]


def benchmark(_: Effort, models: Models | None = None) -> Report:
    """Replay each trace under each autoscaler."""
    models, folder = models or build_models(), os.environ.get("ENSEMBLES_TRACES")
    files = sorted(Path(folder).glob("*.csv")) if folder else []
    if folder and not files:
        raise RuntimeError(f"ENSEMBLES_TRACES: no CSV file in {folder}")
    peak, random = PEAK_GPUS * max(m.goodput / devices for devices, m in models.items()), np.random.default_rng(0)
    shapes = {"synthetic day": make_day(), **{file.stem: read_trace(file) for file in files}}
    traces = {name: random.poisson(peak * shape * STEP) / STEP for name, shape in shapes.items()}
    steady = {name: rates for name, rates in traces.items() if shapes[name].max() < 2.5 * shapes[name].mean()}
    size, load = tune_hpa(list(steady.values()), models)
    rows = []
    for name, rates in traces.items():
        ours, optimum = run_builtin(rates, models), find_optimum(rates, models)
        default = run_hpa(rates, models, MEMBERS, DEFAULT_HPA_LOAD, by_rate=False)
        tuned = run_hpa(rates, models, size, load, by_rate=True)
        if name in steady:
            targets: tuple[str, ...] = (
                f"in time {verdict(100 * ours.in_time, 99)}",
                f"of the default HPA {verdict(ours.gpu_hours / default.gpu_hours, 0.75, at_most=True)}",
                f"of the optimum {verdict(ours.gpu_hours / optimum, 1.15, at_most=True)}",
            )
        else:
            targets = (
                f"in time {verdict(100 * ours.in_time, round(100 * tuned.in_time, 2))}",
                f"of the tuned HPA {verdict(ours.gpu_hours / tuned.gpu_hours, 1, at_most=True)}",
            )
        progress(f"{name}: {'; '.join(targets)}")
        for label, run in (("built-in", ours), ("HPA, default replicas", default), ("HPA, tuned", tuned)):
            figures = f"{run.gpu_hours:.1f}", f"{run.gpu_hours / optimum:.2f}", f"{run.in_time:.2%}", str(run.starts)
            rows.append([name, label, *figures])
        rows.append([name, "optimum in hindsight", f"{optimum:.1f}", "1.00", "", ""])
    method = (
        f"Simulation; no GPU was used. {MEMBERS} synthetic members of 8 to 12 GiB on 40 GiB GPUs, a p99 target of "
        f"{TARGET_SECONDS * 1000:.0f} ms, {STARTUP_SECONDS:.0f} s of start-up, at most {SETTINGS.max_devices} GPUs. "
        f"Each trace is averaged over {SMOOTHING_SECONDS} s, scaled to a peak of {peak:.0f} requests/s "
        f"({PEAK_GPUS} GPUs), and redrawn as Poisson arrivals. Connections rebalance at once, and the HPAs' metrics "
        "have no scrape delay. "
        f"The default HPA has replicas of {MEMBERS} GPUs, and aims at the requests in flight of "
        f"{DEFAULT_HPA_LOAD:.0%} load. The tuned HPA has replicas of {size} GPUs, and aims at an arrival rate of "
        f"{load:.0%} load: the cheapest choice in hindsight that keeps 99% in time on {' and '.join(steady)}. The "
        "optimum knows the future, pays for start-up, and resizes replicas at no cost. The policy's constants were "
        "chosen with the two Azure traces at hand."
    )
    header = ["trace", "autoscaler", "GPU-hours", "of the optimum", "within the target", "replicas started"]
    return Report(method, header, rows)


if __name__ == "__main__":
    main(benchmark)
