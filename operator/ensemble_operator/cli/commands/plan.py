"""`ensemblectl plan`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from ensemble_operator.cli.local.planning import PlanningInput, prepare_planning
from ensemble_operator.cli.local.serving import describe_gateway_limit
from ensemble_operator.cli.output import OutputFormat, emit, format_number, note, titled_table
from ensemble_operator.cli.reports.plan import (
    explanation_document,
    find_best_plans,
    render_explanation,
    render_plan,
    write_plan_html,
)
from ensemble_operator.planner.explain import what_if

if TYPE_CHECKING:
    from rich.console import RenderableType

    from ensemble_operator.cli.local.serving import PlanTrial
    from ensemble_operator.planner.plan import Plan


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
) -> None:
    """Plan a manifest, and print the plan with its reasons; one that was measured and kept counts before others.

    Args:
        file: The manifest.
        profiles: Files of ModelProfiles besides.
        measure: Try the best few plans live, print the fastest, and keep it for the next time.
        seconds: How long to search at the most.
        change: Devices to add to those that are there, or to take away, by type.
        page: Where to write an HTML page besides.
        output: How.

    Raises:
        EnsembleError: Something is wrong or missing, or does not fit.
    """
    prepared = prepare_planning(file, profiles)
    rate: float | None
    if measure:
        shown, rate = _measure_plans(
            prepared, find_best_plans(prepared.problem, _TRIAL_COUNT, anytime=True, seconds=seconds), output
        )
    else:
        shown, rate = _show_best_plan(prepared, change, seconds, output)
    if page is not None:
        write_plan_html(shown, page, rate, change)


def _show_best_plan(
    prepared: PlanningInput, change: Mapping[str, int], seconds: float, output: OutputFormat
) -> tuple[Plan, float | None]:
    """Print the plan that `up` would serve, or that of other devices; gives it with the rate that was measured."""
    from ensemble_operator.cli.local.measured_plans import load_measured_plan

    found = None if change else load_measured_plan(prepared)
    if found is not None:
        _print_plan(prepared, found.plan, output, found.rate)
        return found.plan, found.rate
    problem = what_if(prepared.problem, change) if change else prepared.problem
    (best,) = find_best_plans(problem, anytime=True, seconds=seconds)
    _print_plan(prepared, best, output)
    return best, None


def _print_plan(prepared: PlanningInput, plan: Plan, output: OutputFormat, measured: float | None = None) -> None:
    """Print a plan with its reasons, which take a while to find for a large one; Ctrl-C leaves them out."""
    narrow = describe_gateway_limit(prepared, plan)
    more = ({} if measured is None else {"measuredRate": measured}) | ({"wayIn": narrow} if narrow else {})
    try:
        if output is OutputFormat.TABLE:
            table = render_explanation(plan, measured, narrow)
            emit(output, None, lambda: table)
        else:
            emit(output, explanation_document(plan) | more, lambda: "")
    except KeyboardInterrupt:
        emit(output, plan.document() | more, lambda: render_plan(plan, measured))
        raise


def _measure_plans(prepared: PlanningInput, plans: Sequence[Plan], output: OutputFormat) -> tuple[Plan, float]:
    """Try plans live, print how they did, and keep the fastest; gives it with its measured rate."""
    from ensemble_operator.cli.local.measured_plans import MeasuredPlan, save_measured_plan
    from ensemble_operator.cli.local.serving import run_trials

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
        note(
            f"kept: `ensemblectl up` serves plan {best.plan.digest} until manifest, models, profiles or devices change"
        )
    return best.plan, best.rate


def _render_trials(trials: Sequence[PlanTrial], best: PlanTrial) -> RenderableType:
    from rich.console import Group

    rows = [
        [t.plan.digest, format_number(t.plan.rate), "failed" if t.failure else format_number(t.rate)] for t in trials
    ]
    columns = ["plan", "predicted rows/s", "measured rows/s"]
    return Group(titled_table("Plans tried", columns, rows), render_explanation(best.plan, best.rate))
