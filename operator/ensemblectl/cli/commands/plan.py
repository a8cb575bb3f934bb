"""`ensemblectl plan`, which shows the placement of members on devices."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ensemblectl.cli.options import (
    ColumnsOption,
    DecimalOption,
    EncodingOption,
    ManifestArgument,
    OutputOption,
    PixelsOption,
    ProfilesOption,
    ResizeOption,
    SampleOption,
    TrainingEnvOption,
    html_option,
    parse_sample_options,
    select_environment,
)
from ensemblectl.cli.output import OutputFormat, emit, save_html
from ensemblectl.util.reports.terminal import titled_table

if TYPE_CHECKING:
    from rich.console import RenderableType

    from ensemble_operator.planner import Plan
    from ensemblectl.data.sample import SampleFile
    from ensemblectl.running.local.plan_selection import SelectedPlan
    from ensemblectl.running.local.planning import PlanningInput


def plan(
    file: ManifestArgument,
    profiles: ProfilesOption = None,
    measure: Annotated[
        bool, typer.Option("--measure", help="Benchmark the best three plans; `plan` and `up` then use the fastest.")
    ] = False,
    what_if: Annotated[
        str,
        typer.Option(
            metavar="devices=+NxTYPE",
            help="Plan with N more (+) or fewer (-) devices of a type. Separate several changes with commas.",
        ),
    ] = "",
    seconds: Annotated[
        float | None,
        typer.Option(
            "--seconds",
            "--time-limit",
            min=0,
            help="Time limit of the search, which then returns the best plan so far.",
        ),
    ] = None,
    html: Annotated[Path | None, html_option("plan")] = None,
    data: SampleOption = None,
    columns: ColumnsOption = "",
    decimal: DecimalOption = None,
    encoding: EncodingOption = None,
    pixels: PixelsOption = None,
    resize: ResizeOption = False,
    output: OutputOption = OutputFormat.TABLE,
    training_env: TrainingEnvOption = False,
) -> None:
    """Show the placement of members on devices, their batch sizes, and the predicted throughput.

    Planning is deterministic; --seconds or Ctrl-C end the search early with the best plan so far. Simulated devices
    (`spec.devices.simulated`) need neither models nor hardware: their costs come from ModelProfile documents.

    With --measure and objective Throughput, the fastest plan is cached under ~/.cache/ensembles (or $XDG_CACHE_HOME).
    `plan` and `up` use it until the manifest, a model, a profile or a device changes.

    [bold]Examples[/]

        ensemblectl plan ensemble.yaml

        ensemblectl plan ensemble.yaml --measure

        ensemblectl plan ensemble.yaml --seconds 5

        ensemblectl plan ensemble.yaml --what-if devices=+2xA100,-1xcpu-1 --html plan.html

        ensemblectl plan ensemble.yaml -o json | jq .rate
    """
    change = _parse_device_changes(what_if)
    if measure and change:
        raise typer.BadParameter("hypothetical devices cannot be measured; omit --measure", param_hint="--what-if")
    limit = math.inf if seconds is None else seconds
    sample = parse_sample_options(data, columns, decimal, encoding, pixels, resize=resize)
    select_environment(file, training_env)
    show_plan(
        file, profiles or [], measure=measure, seconds=limit, change=change, page=html, data=sample, output=output
    )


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
    from ensemblectl.running.local.plan_selection import measure_best_plans, select_plan
    from ensemblectl.running.local.planning import advise_real_rows, prepare_planning
    from ensemblectl.util.reports.plan_tables import render_explanation_html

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
    from ensemblectl.running.local.serving import describe_gateway_limit
    from ensemblectl.util.reports.plan_tables import explanation_document, render_explanation, render_plan

    gateway_limit = describe_gateway_limit(prepared, plan)
    extra = {key: value for key, value in (("measuredRate", measured), ("wayIn", gateway_limit)) if value is not None}
    try:
        document = None if output is OutputFormat.TABLE else explanation_document(plan) | extra
        emit(output, document, lambda: render_explanation(plan, measured, gateway_limit))
    except KeyboardInterrupt:
        emit(output, plan.document() | extra, lambda: render_plan(plan, measured))
        raise


def _print_trials(best: SelectedPlan, output: OutputFormat) -> None:
    from ensemblectl.util.reports.plan_tables import explanation_document

    tried = []
    for trial in best.trials:
        failure = {"failure": trial.failure} if trial.failure else {}
        tried.append(
            {"digest": trial.plan.digest, "rate": trial.plan.throughput, "measuredRate": trial.rate, **failure}
        )
    document = explanation_document(best.plan) | {"measuredRate": best.measured_rate, "tried": tried}
    emit(output, document, lambda: _render_trials(best))


def _render_trials(best: SelectedPlan) -> RenderableType:
    from rich.console import Group

    from ensemble_runtime.util.formatting import format_number
    from ensemblectl.util.reports.plan_tables import render_explanation

    rows = [
        [t.plan.digest, format_number(t.plan.throughput), "failed" if t.failure else format_number(t.rate)]
        for t in best.trials
    ]
    columns = ["plan", f"predicted {best.plan.unit}/s", f"measured {best.plan.unit}/s"]
    return Group(titled_table("Measured plans", columns, rows), render_explanation(best.plan, best.measured_rate))


def _parse_device_changes(text: str) -> dict[str, int]:
    """Parse `devices=+2xA100,-1xT4` into a count per device type."""
    matches = [re.fullmatch(r"([+-]\d{1,4})x(\S+)", part) for part in text.removeprefix("devices=").split(",") if part]
    if text and (not text.startswith("devices=") or not matches or not all(matches)):
        raise typer.BadParameter(f"got '{text}', expected e.g. devices=+2xA100,-1xT4", param_hint="--what-if")
    return {match[2]: int(match[1]) for match in matches if match}
