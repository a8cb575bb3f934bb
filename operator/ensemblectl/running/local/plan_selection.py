"""Selects the plan for this machine: the cached one, the planner's best, or the fastest in a benchmark.

The planner predicts throughput from profiles, so it may rank similar plans wrongly. `plan --measure` serves the best
few in turn under a saturating load, and caches the fastest.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from ensemble_operator.manifests.exposure import configure_shard_serving
from ensemble_operator.planner import Plan, what_if
from ensemble_runtime.config import Listen
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.util.formatting import format_number
from ensemblectl.clients.gateway.inference import Arrays
from ensemblectl.clients.gateway.load_generator import LoadOptions, generate_load
from ensemblectl.clients.gateway.server import ServedModel, discover_model, restore_examples
from ensemblectl.running.local.measured_plans import MeasuredPlan, load_measured_plan, save_measured_plan
from ensemblectl.running.local.models import fetch_missing, members_to_load
from ensemblectl.running.local.planning import PlanningInput, find_best_plans
from ensemblectl.running.local.serving import RuntimeProcess, find_free_port, local_runtime_config
from ensemblectl.running.local.stored_records import read_load_inputs
from ensemblectl.util.messages import note, progress

_TRIAL_COUNT = 3
_HOST = "127.0.0.1"
_TRIAL_SECONDS = 5.0
_MAX_TRIAL_ROWS = 256
_TRIAL_CONNECTIONS = (4, 64)


@dataclass(frozen=True)
class SelectedPlan:
    """A plan, and the measurements that support it."""

    plan: Plan
    measured_rate: float | None = None
    """Rows per second."""
    trials: Sequence[PlanTrial] = ()


@dataclass(frozen=True)
class PlanTrial:
    """A plan and its throughput as measured on this machine."""

    plan: Plan
    rate: float
    """Rows per second; 0 if the trial failed."""
    failure: str | None = None


def select_plan(prepared: PlanningInput, seconds: float, change: Mapping[str, int]) -> SelectedPlan:
    """Return the cached measured plan, or else the best that the planner finds within `seconds`.

    `change` is the number of devices to add or remove, per device type.

    Raises:
        EnsembleError: The members do not fit.
    """
    cached = None if change else load_measured_plan(prepared)
    if cached is not None:
        return SelectedPlan(cached.plan, cached.rate)
    problem = what_if(prepared.problem, change) if change else prepared.problem
    (plan,) = find_best_plans(problem, anytime=True, seconds=seconds)
    return SelectedPlan(plan)


def measure_best_plans(prepared: PlanningInput, seconds: float) -> SelectedPlan:
    """Benchmark the best few plans that the planner finds within `seconds`, and cache and return the fastest.

    Raises:
        EnsembleError: The members do not fit, or no plan can be served.
    """
    plans = find_best_plans(prepared.problem, _TRIAL_COUNT, anytime=True, seconds=seconds)
    trials = run_trials(prepared, plans)
    best = max(trials, key=lambda trial: trial.rate)
    if save_measured_plan(prepared, MeasuredPlan(best.plan, best.rate)):
        note(f"saved plan {best.plan.digest}; `ensemblectl up` uses it until the manifest, models or devices change")
    return SelectedPlan(best.plan, best.rate, trials)


def run_trials(prepared: PlanningInput, plans: Sequence[Plan]) -> list[PlanTrial]:
    """Benchmark the plans in turn, continuing after a failed trial.

    Raises:
        EnsembleError: All trials failed; this is the first one's error.
    """
    inputs = read_load_inputs(prepared.ensemble.spec)
    needed = {m.name: m for plan in plans for m in members_to_load(prepared.ensemble, prepared.digests, plan)}
    fetch_missing(needed.values())
    with progress() as bar:
        task = bar.add_task("measuring", total=len(plans), detail="")
        trials: list[PlanTrial] = []
        failures: list[EnsembleError] = []
        for i, plan in enumerate(plans):
            best = max((trial.rate for trial in trials), default=0.0)
            so_far = f", best so far {format_number(best)} rows/s" if best else ""
            bar.update(task, completed=i, detail=f"plan {i + 1} of {len(plans)}{so_far}")
            try:
                trials.append(PlanTrial(plan, _measure_rate(prepared, plan, inputs)))
            except EnsembleError as error:
                note(f"plan {plan.digest}: {error}")
                failures.append(error)
                trials.append(PlanTrial(plan, 0.0, str(error)))
    if len(failures) == len(plans):
        raise failures[0]
    return trials


def _measure_rate(prepared: PlanningInput, plan: Plan, inputs: Arrays | None) -> float:
    """Return the rows per second of a plan with its online settings. A free port lets it run beside `up`."""
    config = local_runtime_config(prepared, plan, Listen(host=_HOST, port=find_free_port(_HOST)))
    config = config.model_copy(update={"serving": configure_shard_serving(config.serving)})
    with RuntimeProcess(config, is_private=True) as runtime:
        runtime.wait_until_ready(quiet=True)
        server = restore_examples(discover_model(runtime.url, config.name), prepared.ensemble.spec)
        return generate_load(server, _choose_saturating_load(server, plan), inputs=inputs).rows_per_second


def _choose_saturating_load(server: ServedModel, plan: Plan) -> LoadOptions:
    """Return a load that keeps all cells busy: twice the largest total batch size of any member in flight."""
    batches = [batch for row in plan.matrix for batch in row]
    rows = min(max(batches), server.max_rows, _MAX_TRIAL_ROWS)
    at_once = max(map(sum, zip(*plan.matrix, strict=True)))
    least, most = _TRIAL_CONNECTIONS
    return LoadOptions(max(least, min(most, math.ceil(2 * at_once / rows))), rows, _TRIAL_SECONDS)
