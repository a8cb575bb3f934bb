"""`ensemblectl plan`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from rich.console import Group, RenderableType

from ensemble_operator.cli.output import OutputFormat, emit
from ensemble_operator.data.sample import SampleFile
from ensemble_operator.local.measured_plans import MeasuredPlan, load_measured_plan, save_measured_plan
from ensemble_operator.local.planning import PlanningInput, find_best_plans, prepare_planning
from ensemble_operator.local.serving import PlanTrial, describe_gateway_limit, run_trials
from ensemble_operator.messages import format_number, note
from ensemble_operator.planner import Plan, what_if
from ensemble_operator.reports.plan_tables import explanation_document, render_explanation, render_plan, write_plan_html
from ensemble_operator.reports.terminal import titled_table

_TRIAL_COUNT = 3


def show_plan(
    file: Path,
    profiles: Sequence[Path],
    *,
    measure: bool,
    seconds: float,
    change: Mapping[str, int],
    page: Path | None,
    output: OutputFormat,
    data: SampleFile | None = None,
) -> None:
    """Plan a manifest and print the plan with its explanation. A cached measured plan takes precedence.

    Args:
        profiles: Additional ModelProfile files.
        measure: Benchmark the best few plans, then print and cache the fastest.
        seconds: Time limit of the search.
        change: Number of devices to add or remove, per device type.
        page: Path of an additional HTML report.
        data: The rows to profile on.

    Raises:
        EnsembleError: The manifest, a model or a device is invalid or missing, or the members do not fit.
    """
    prepared = prepare_planning(file, profiles, data=data)
    rate: float | None = None
    if measure:
        plans = find_best_plans(prepared.problem, _TRIAL_COUNT, anytime=True, seconds=seconds)
        plan, rate = _measure_plans(prepared, plans, output)
    else:
        if not change and (cached := load_measured_plan(prepared)):
            plan, rate = cached.plan, cached.rate
        else:
            problem = what_if(prepared.problem, change) if change else prepared.problem
            (plan,) = find_best_plans(problem, anytime=True, seconds=seconds)
        _print_plan(prepared, plan, output, rate)
    if page is not None:
        write_plan_html(prepared.ensemble.metadata.name, plan, page, rate, change)


def _print_plan(prepared: PlanningInput, plan: Plan, output: OutputFormat, measured: float | None) -> None:
    """Print a plan with its explanation. Explaining a large plan is slow, so Ctrl-C prints the plan alone."""
    gateway_limit = describe_gateway_limit(prepared, plan)
    extra = {key: value for key, value in (("measuredRate", measured), ("wayIn", gateway_limit)) if value is not None}
    try:
        document = None if output is OutputFormat.TABLE else explanation_document(plan) | extra
        emit(output, document, lambda: render_explanation(plan, measured, gateway_limit))
    except KeyboardInterrupt:
        emit(output, plan.document() | extra, lambda: render_plan(plan, measured))
        raise


def _measure_plans(prepared: PlanningInput, plans: Sequence[Plan], output: OutputFormat) -> tuple[Plan, float]:
    """Benchmark plans, print the results, cache the fastest, and return it with its measured rate."""
    trials = run_trials(prepared, plans)
    best = max(trials, key=lambda trial: trial.rate)
    document = explanation_document(best.plan) | {
        "measuredRate": best.rate,
        "tried": [
            {"digest": t.plan.digest, "rate": t.plan.rate, "measuredRate": t.rate}
            | ({"failure": t.failure} if t.failure else {})
            for t in trials
        ],
    }
    emit(output, document, lambda: _render_trials(trials, best))
    if save_measured_plan(prepared, MeasuredPlan(best.plan, best.rate)):
        note(f"saved plan {best.plan.digest}; `ensemblectl up` uses it until the manifest, models or devices change")
    return best.plan, best.rate


def _render_trials(trials: Sequence[PlanTrial], best: PlanTrial) -> RenderableType:

    rows = [
        [t.plan.digest, format_number(t.plan.rate), "failed" if t.failure else format_number(t.rate)] for t in trials
    ]
    columns = ["plan", "predicted rows/s", "measured rows/s"]
    return Group(titled_table("Measured plans", columns, rows), render_explanation(best.plan, best.rate))
