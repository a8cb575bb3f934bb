"""Selects the plan for this machine: the cached one, the planner's best, or the fastest in a benchmark."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from ensemble_operator.planner import Plan, what_if
from ensemblectl.running.local.measured_plans import MeasuredPlan, load_measured_plan, save_measured_plan
from ensemblectl.running.local.plan_trials import PlanTrial, run_trials
from ensemblectl.running.local.planning import PlanningInput, find_best_plans
from ensemblectl.util.messages import note

_TRIAL_COUNT = 3


@dataclass(frozen=True)
class SelectedPlan:
    """A plan, and the measurements that support it."""

    plan: Plan
    measured_rate: float | None = None
    """Rows per second."""
    trials: Sequence[PlanTrial] = ()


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
