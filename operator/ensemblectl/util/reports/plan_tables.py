"""Renders plans and their explanations as terminal tables, plain data and HTML."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Iterator, Mapping
from typing import Any

from pydantic.alias_generators import to_camel
from rich.console import Group, RenderableType
from rich.text import Text

from ensemble_operator.planner import Plan, Saving, curve, one_more
from ensemble_operator.planner.explain import Explanation, describe_skipped_fusion, explain_plan
from ensemble_operator.planner.sensitivity import estimate_cascade_saving
from ensemble_operator.planner.variants.rows_in_flight import describe_row_bottleneck
from ensemble_operator.planner.variants.transforms import describe_transform_bottleneck
from ensemble_runtime.util.formatting import format_number
from ensemblectl.util.messages import format_duration, progress
from ensemblectl.util.reports.html import natural
from ensemblectl.util.reports.plan import (
    describe_gap,
    describe_shared_layers,
    describe_transform,
    render_plan_html,
    render_plan_terminal,
)
from ensemblectl.util.reports.terminal import fits_stdout, has_colour, titled_table

_MAX_LINES = 24
_REPLAN_SECONDS = 5.0
"""Time limit for replanning, with one more device of each type or without the cascade."""


def render_plan(plan: Plan, measured: float | None = None) -> RenderableType:
    """Render the allocation matrix and the plan's predictions, and its `measured` rows per second, if known."""
    summary = "\n".join(f"{name + ':':<12} {value}" for name, value in _summary_lines(plan, measured))
    return Group(_render_allocation(plan), summary)


def _summary_lines(plan: Plan, measured: float | None) -> Iterator[tuple[str, str]]:

    unit = f"{plan.unit}/s"
    transform = plan.transform
    if transform is None:
        yield "predicted", f"{format_number(plan.rate)} rows/s, {describe_gap(plan)}"
    else:
        yield "predicted", f"{format_number(plan.throughput)} {unit}"
        yield "transform", describe_transform(plan)
        yield "members", f"{format_number(plan.rate)} rows/s, {describe_gap(plan)}"
    if measured is not None:
        yield "measured", f"{format_number(measured)} {unit}, {measured / plan.throughput:.0%} of the prediction"
    yield "baseline", f"{format_number(plan.baseline_rate)} rows/s with the best batch sizes and one cell per member"
    yield "gain", f"{plan.gain:.2f}x"
    for fold in plan.problem.folded:
        if fold in plan.shared_time:
            yield "fused", describe_shared_layers(fold, plan.shared_time[fold])
        else:
            yield "fused", f"{', '.join(fold)}: {len(fold)} members of one architecture"
    yield from (("fusion", reason) for reason in describe_skipped_fusion(plan))
    limit = describe_transform_bottleneck(plan) or describe_row_bottleneck(plan)
    yield "bottleneck", limit or f"device {plan.bottleneck}, member {plan.bottleneck_member}"
    if plan.members_per_row < len(plan.problem.members):
        yield "cascade", f"{format_number(plan.members_per_row)} of {len(plan.problem.members)} members per row"
    if plan.end_to_end_p99_seconds is not None:
        yield "p99", f"{format_duration(plan.end_to_end_p99_seconds)}, predicted"
    if plan.end_to_end_goodput is not None:
        yield "goodput", f"{format_number(plan.end_to_end_goodput)} {unit}, predicted"
    if plan.fewest_devices is not None:
        yield "fewest", f"no plan meets the rate with fewer than {plan.fewest_devices} devices"


def _render_allocation(plan: Plan) -> RenderableType:
    """Render the matrix as a heat map on a colour terminal, else as a table, or per cell if too wide."""
    heat = Text.from_markup(render_plan_terminal(plan))
    if has_colour() and fits_stdout(heat):
        title = f"Batch sizes, colored by share of device time; device {plan.bottleneck} is the bottleneck\n\n"
        return Text.assemble((title, "bold"), heat, "\n")
    return matrix if fits_stdout(matrix := _matrix_table(plan)) else _cells_table(plan)


def _matrix_table(plan: Plan) -> RenderableType:
    """Render the batch size and share of device time for each device and member."""
    names = [member.name for member in plan.problem.members]
    rows = []
    for device, batches, shares in zip(plan.problem.devices, plan.matrix, plan.shares, strict=True):
        cells = [f"{batch} ({share:.0%})" if batch else "." for batch, share in zip(batches, shares, strict=True)]
        rows.append([_mark_bottleneck(device.name, plan), device.type, *cells])
    return titled_table("Batch sizes (share of time); * bottleneck", ["device", "type", *names], rows, left=2)


def _cells_table(plan: Plan) -> RenderableType:
    """Render one row per cell."""
    rows = []
    for device, batches, shares in zip(plan.problem.devices, plan.matrix, plan.shares, strict=True):
        for member, batch, share in zip(plan.problem.members, batches, shares, strict=True):
            if batch:
                rows.append([_mark_bottleneck(device.name, plan), member.name, str(batch), f"{share:.0%}"])
    return titled_table("Cells; * bottleneck", ["device", "member", "batch size", "share of time"], rows, left=2)


def _mark_bottleneck(device: str, plan: Plan) -> str:
    return f"{device} *" if device == plan.bottleneck else device


def explanation_document(plan: Plan) -> dict[str, Any]:
    """Return the plan and its explanation as plain data; times are fractions, rates are rows per second."""
    explanation, cascade_saving = explain_plan(plan), _cascade_saving(plan)
    return plan.document() | {
        **({} if cascade_saving is None else {"cascade": cascade_saving.document()}),
        "explanation": {
            "bottleneck": explanation.bottleneck,
            **{
                name: [{to_camel(key): value for key, value in dataclasses.asdict(item).items()} for item in items]
                for name, items in (("devices", explanation.devices), ("cells", explanation.cells))
            },
        },
    }


def render_explanation(plan: Plan, measured: float | None = None, gateway_limit: str | None = None) -> RenderableType:
    """Render the plan, device utilization, the reason for each placement, and the gain of one more device.

    `gateway_limit` is the message to show if the gateways are the bottleneck.
    """
    explanation, cascade_saving = explain_plan(plan, cells=_MAX_LINES), _cascade_saving(plan)
    return Group(
        render_plan(plan, measured),
        *([f"{'gateway:':<12} {gateway_limit}"] if gateway_limit else []),
        *([] if cascade_saving is None else [f"{'':<12} {cascade_saving.summary}"]),
        "",
        *_reason_tables(explanation, len(plan.cells)),
        *_extra_device_lines(plan),
    )


def render_explanation_html(name: str, plan: Plan, measured: float | None, change: Mapping[str, int]) -> str:
    """Return the explained plan as an HTML report, with a chart of throughput against device count."""
    with progress() as bar:
        bar.add_task("explaining", total=None, detail="replanning with more and fewer devices")
        saved, points, more = _cascade_saving(plan), curve(plan.open_problem), one_more(plan)
        return render_plan_html(
            plan, explain_plan(plan), more, points, measured=measured, change=change, saving=saved, name=name
        )


def _cascade_saving(plan: Plan) -> Saving | None:

    deadline = time.monotonic() + _REPLAN_SECONDS
    return estimate_cascade_saving(plan, stop=lambda: time.monotonic() > deadline)


def _reason_tables(explanation: Explanation, cell_count: int) -> Iterator[RenderableType]:

    ordered = sorted(explanation.devices, key=lambda device: natural(device.name))
    devices = [[d.name, d.type, f"{d.time:.0%}", f"{d.memory_mib:,} of {d.of_mib:,}"] for d in ordered[:_MAX_LINES]]
    yield titled_table("Devices", ["device", "type", "utilization", "memory (MiB)"], devices, left=2)
    yield from _omitted_lines(len(explanation.devices), "devices")
    by_device = sorted(explanation.cells, key=lambda cell: natural(cell.device))
    cells = [[c.device, c.member, c.reason, str(c.batch_size), format_number(c.rate)] for c in by_device]
    yield titled_table("Placement reasons", ["device", "member", "reason", "batch size", "rows/s"], cells, left=3)
    yield from _omitted_lines(cell_count, "cells")


def _omitted_lines(count: int, noun: str) -> Iterator[str]:
    if count > _MAX_LINES:
        yield f"and {count - _MAX_LINES} more {noun}; use -o json to list all\n"


def _extra_device_lines(plan: Plan) -> Iterator[str]:

    deadline = time.monotonic() + _REPLAN_SECONDS
    with progress() as bar:
        bar.add_task("explaining", total=None, detail="replanning with one more device")
        outcomes = one_more(plan, stop=lambda: time.monotonic() > deadline)
    for more in outcomes:
        caveat = "" if more.is_complete else f" (search stopped early; use --what-if devices=+1x{more.type})"
        yield f"one more {more.type}: {format_number(more.rate)} {plan.unit}/s, {more.gain - 1:+.1%}{caveat}"
    if not outcomes:
        yield "one more device: use --what-if devices=+1xTYPE"
