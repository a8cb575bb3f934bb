"""Renders a plan to strings: a heat map for the terminal, or a self-contained HTML page."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from html import escape
from types import MappingProxyType
from typing import TYPE_CHECKING

from ensemble_operator.planner import OneMore, Plan, Saving
from ensemble_operator.planner.explain import Explanation, describe_skipped_fusion
from ensemblectl.util.messages import format_duration
from ensemblectl.util.reports.html import ACCENT, PRIMARY, bar, chart, figures, html_page, natural, round_figure, table

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_COLD, _HOT = (27, 38, 59), (168, 67, 11)
"""White text is legible on both colors and on every blend of them."""
_MAX_TABLE_ROWS = 500
_REASON = '<div style="min-width:14rem">{}</div>'


def choose_heat_color(share: float) -> str:
    """Return the heat-map color of a utilization, as #rrggbb."""
    part = min(max(share, 0.0), 1.0)
    return "#" + "".join(f"{round(c + (h - c) * part):02x}" for c, h in zip(_COLD, _HOT, strict=True))


def list_display_rows(plan: Plan) -> list[tuple[tuple[str, str, str], list[tuple[str, float]], int]]:
    """Return the display rows: ((node, device, type), a (batch, share) per member, device count).

    With more than 32 devices, those of one type with identical cells are merged into one row.
    """
    together = len(plan.matrix) > 32
    seen: dict[object, int] = {}
    out: list[tuple[tuple[str, str, str], list[tuple[str, float]], int]] = []
    lines = zip(plan.problem.devices, plan.matrix, plan.shares, strict=True)
    for device, batches, shares in sorted(lines, key=lambda line: (natural(line[0].node), natural(line[0].name))):
        key = (device.type, batches) if together else (device.node, device.name)
        if key in seen:
            name, cells, count = out[seen[key]]
            out[seen[key]] = (name, cells, count + 1)
            continue
        seen[key] = len(out)
        cells = [(str(b) if b else "", s) for b, s in zip(batches, shares, strict=True)]
        out.append(((device.node, device.name, device.type), cells, 1))
    return out


def render_plan_terminal(plan: Plan) -> str:
    """Render the matrix in Rich markup, with batch sizes colored by their share of the device's time."""
    body = list_display_rows(plan)
    names = [m.name for m in plan.problem.members]
    heads = [f"{name} ({type_})" + (f" ×{count}" if count > 1 else "") for (_, name, type_), _, count in body]
    left = max(map(len, heads))
    width = max(5, *(min(len(n), 12) for n in names)) + 1
    lines = [" " * left + " " + "".join(_escape_markup(f"{n[: width - 1]:>{width}}") for n in names)]
    for head, (_, cells, _) in zip(heads, body, strict=True):
        drawn = "".join(f"[#ffffff on {choose_heat_color(s)}]{b or '·':>{width}}[/]" for b, s in cells)
        lines.append(f"{_escape_markup(f'{head:<{left}}')} {drawn} {sum(s for _, s in cells):4.0%}")
    return "\n".join(lines)


def _escape_markup(text: str) -> str:
    return text.replace("[", r"\[")


def render_plan_html(
    plan: Plan,
    explanation: Explanation,
    more: Sequence[OneMore] = (),
    points: Sequence[tuple[int, float]] = (),
    *,
    measured: float | None = None,
    change: Mapping[str, int] = MappingProxyType({}),
    saving: Saving | None = None,
    name: str = "",
) -> str:
    """Render a self-contained HTML report with key figures, the matrix, utilization, reasons and the scaling curve.

    Args:
        more: The effect of one more device of each type.
        points: Rates by device count.
        measured: The measured throughput in rows per second.
        change: Hypothetical devices added or removed, by type.
    """
    sections = [("Summary", figures(_key_figures(plan, measured, saving)))]
    if len(points) > 1:
        sections.append(("Throughput by number of devices", _scaling_chart(plan, points)))
    if more:
        lines = [
            (
                escape(one.type),
                ("" if one.is_complete else "at least ") + round_figure(one.rate),
                f"{one.gain - 1:+.1%}",
            )
            for one in more
        ]
        sections.append(("With one more device", table(["type", f"{plan.unit}/s", "change"], lines)))
    sections += [
        ("Allocation matrix", _matrix_table(plan)),
        ("Devices", _device_table(explanation)),
        ("Placement reasons", _reason_table(explanation)),
    ]
    if saving is not None:
        stages = [(escape(", ".join(names)), bar(share, f"{share:.1%}")) for share, names in saving.stages]
        sections.append(("Cascade", table(["members of the stage", "rows that reach it"], stages)))
    members, devices = len(plan.problem.members), len(plan.open_problem.devices)
    intro = (
        f"The predicted throughput is {round_figure(plan.throughput)} {plan.unit}/s "
        f"for {members} member{'s' * (members > 1)} on {devices} device{'s' * (devices > 1)} (plan {plan.digest})."
    )
    remarks = [
        f"{explanation.bottleneck[0].upper()}{explanation.bottleneck[1:]}.",
        *(f"Members {describe_shared_layers(*group)}." for group in plan.shared_time.items()),
        *(f"Members {x}." for x in describe_skipped_fusion(plan)),
    ]
    if change:
        changes = ", ".join(f"{abs(n)} {'more' if n > 0 else 'fewer'} {type_}" for type_, n in change.items())
        remarks.insert(0, f"This is a what-if plan for {changes}, not for the actual devices.")
    return html_page(f"Allocation plan for {name}" if name else "Allocation plan", intro, sections, remarks)


def describe_gap(plan: Plan) -> str:
    """Describe the optimality gap, and the plans that it applies to."""
    gap = f"{plan.gap:.1%}"
    quality = "the best possible" if gap == "0.0%" else f"within {gap} of the best possible"
    return f"{quality}, unless more members are fused" if describe_skipped_fusion(plan) else quality


def describe_shared_layers(members: Sequence[str], saved: float) -> str:
    """Describe a fused group whose shared layers save a fraction of its members' time."""
    cost = f"{len(members)} members cost as much as {len(members) * (1 - saved):.1f}"
    return f"{', '.join(members)}: shared layers save {saved:.0%} of the time, so {cost}"


def describe_transform(plan: Plan) -> str:
    """Describe the cost of a plan's transforms, the item that it applies to, and their cores and workers."""
    transform = plan.transform
    assert transform is not None
    stage = transform.stage
    workers = f"{transform.workers} worker{'s' * (transform.workers > 1)}"
    if stage.workers_per_gpu:
        workers += f" ({stage.workers_per_gpu} on each GPU, in {plan.gpu_worker_bytes >> 20:,} MiB)"
    elif plan.is_in_process:
        workers += " with the members in-process"
    if stage.seconds is None:
        return f"{stage.name}: {workers}; not profiled and not counted, as {stage.item}"
    cores = []
    if transform.cores:
        cores.append(f"{transform.cores} core{'s' * (transform.cores > 1)}")
    if transform.shared_cores:
        cores.append(f"the members' {transform.shared_cores} core{'s' * (transform.shared_cores > 1)}")
    rows = "1 row" if stage.rows == 1 else f"{round_figure(stage.rows or 1)} rows"
    return (
        f"{stage.name}: {workers} on {' and '.join(cores) or 'less than a core'}; "
        f"{format_duration(stage.seconds)} of CPU time and {rows} per item, for {stage.item}"
    )


def _key_figures(plan: Plan, measured: float | None, saving: Saving | None) -> Iterator[tuple[str, str, str]]:
    unit = f"{plan.unit}/s"
    transform = plan.transform
    remark = describe_gap(plan) if transform is None else describe_transform(plan)
    yield "Predicted throughput", f"{round_figure(plan.throughput)} {unit}", remark
    if measured is not None:
        ratio = measured / plan.throughput
        yield "Measured throughput", f"{round_figure(measured)} {unit}", f"{ratio:.0%} of the prediction"
    if plan.end_to_end_goodput is not None:
        yield "Goodput", f"{round_figure(plan.end_to_end_goodput)} {unit}", "predicted"
    if plan.end_to_end_p99_seconds is not None:
        yield "p99 latency", format_duration(plan.end_to_end_p99_seconds), "predicted"
    if saving is not None:
        yield "Members per row", f"{saving.members:.1f} of {saving.of}", saving.summary
    yield "Speedup", f"{plan.gain:.2f}×", f"over {round_figure(plan.baseline_rate)} rows/s with one cell per member"


def _matrix_table(plan: Plan) -> str:
    lines = []
    for (node, name, type_), cells, count in list_display_rows(plan):
        many = f" ×{count}" if count > 1 else ""
        drawn = (bar(share, f"batch {batch}, {share:.0%}") if batch else "" for batch, share in cells)
        lines.append((f"{escape(f'{node}/{name}{many}')}<small>{escape(type_)}</small>", *drawn))
    caption = "Batch size and share of the device's time, for each member"
    return table(["device", *(member.name for member in plan.problem.members)], lines, caption)


def _device_table(explanation: Explanation) -> str:
    devices = sorted(explanation.devices, key=lambda device: (natural(device.node), natural(device.name)))
    lines = [
        (
            escape(f"{d.node}/{d.name}"),
            escape(d.type),
            bar(d.time, f"{d.time:.0%}"),
            bar(d.memory_mib / max(d.of_mib, 1), f"{d.memory_mib:,} of {d.of_mib:,} MiB"),
        )
        for d in devices[:_MAX_TABLE_ROWS]
    ]
    return table(["device", "type", "utilization", "memory"], lines) + _truncation_note(len(devices), "devices")


def _reason_table(explanation: Explanation) -> str:
    lines = [
        (escape(c.device), escape(c.member), str(c.batch_size), round_figure(c.rate), _REASON.format(escape(c.reason)))
        for c in sorted(explanation.cells, key=lambda cell: natural(cell.device))[:_MAX_TABLE_ROWS]
    ]
    heads = ["device", "member", "batch size", "rows/s", "reason"]
    return table(heads, lines) + _truncation_note(len(explanation.cells), "cells")


def _truncation_note(count: int, what: str) -> str:
    return f"<p>and {count - _MAX_TABLE_ROWS:,} more {what}</p>" if count > _MAX_TABLE_ROWS else ""


def _scaling_chart(plan: Plan, points: Sequence[tuple[int, float]]) -> str:
    def draw(axes: Axes) -> None:
        from matplotlib.ticker import EngFormatter, MaxNLocator

        devices = len(plan.open_problem.devices)
        counts, rates = zip(*sorted((dict(points) | {devices: plan.throughput}).items()), strict=True)
        axes.plot(counts, rates, "o-", color=PRIMARY, label="best plan")
        axes.plot([devices], [plan.throughput], "D", color=ACCENT, markersize=8, label="this plan")
        axes.set(xlabel="Devices", ylabel=f"Predicted throughput ({plan.unit}/s)", ylim=(0, 1.1 * max(rates)))
        axes.xaxis.set_major_locator(MaxNLocator(6, integer=True))
        axes.yaxis.set_major_formatter(EngFormatter(sep="") if max(rates) >= 10_000 else "{x:,g}")

    return chart("Predicted throughput by number of devices", draw)
