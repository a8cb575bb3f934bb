"""`ensemblectl plan`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from rich.console import Group, RenderableType

from ensemble_operator.planner import Plan
from ensemble_runtime.util.formatting import format_number
from ensemblectl.cli.output import OutputFormat, emit, save_html
from ensemblectl.data.sample import SampleFile
from ensemblectl.running.local.plan_selection import SelectedPlan, measure_best_plans, select_plan
from ensemblectl.running.local.planning import PlanningInput, advise_real_rows, prepare_planning
from ensemblectl.running.local.serving import describe_gateway_limit
from ensemblectl.util.reports.plan_tables import (
    explanation_document,
    render_explanation,
    render_explanation_html,
    render_plan,
)
from ensemblectl.util.reports.terminal import titled_table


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
    advise_real_rows(prepared)
    if measure:
        selected = measure_best_plans(prepared, seconds)
        _print_trials(selected, output)
    else:
        selected = select_plan(prepared, seconds, change)
        _print_plan(prepared, selected.plan, output, selected.measured_rate)
    if page is not None:
        save_html(
            page,
            render_explanation_html(prepared.ensemble.metadata.name, selected.plan, selected.measured_rate, change),
        )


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


def _print_trials(best: SelectedPlan, output: OutputFormat) -> None:
    tried = []
    for trial in best.trials:
        failure = {"failure": trial.failure} if trial.failure else {}
        tried.append(
            {"digest": trial.plan.digest, "rate": trial.plan.throughput, "measuredRate": trial.rate, **failure}
        )
    document = explanation_document(best.plan) | {"measuredRate": best.measured_rate, "tried": tried}
    emit(output, document, lambda: _render_trials(best))


def _render_trials(best: SelectedPlan) -> RenderableType:
    rows = [
        [t.plan.digest, format_number(t.plan.throughput), "failed" if t.failure else format_number(t.rate)]
        for t in best.trials
    ]
    columns = ["plan", f"predicted {best.plan.unit}/s", f"measured {best.plan.unit}/s"]
    return Group(titled_table("Measured plans", columns, rows), render_explanation(best.plan, best.measured_rate))
