"""Renders a plan to strings: a heat map for the terminal, or a self-contained HTML page."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from html import escape
from types import MappingProxyType

from ensemble_operator.planner.explain import Explanation, OneMore
from ensemble_operator.planner.page_parts import bar, figures, html_page, natural, svg, table
from ensemble_operator.planner.plan import Plan
from ensemble_operator.planner.saving import Saving

_COLD, _HOT = (27, 38, 59), (168, 67, 11)
"""White text is legible on both colors and on every blend of them."""
_MAX_TABLE_ROWS = 500


def heat(share: float) -> str:
    """Return the heat-map color of a utilization, as #rrggbb."""
    part = min(max(share, 0.0), 1.0)
    return "#" + "".join(f"{round(c + (h - c) * part):02x}" for c, h in zip(_COLD, _HOT, strict=True))


def rows(plan: Plan) -> list[tuple[tuple[str, str, str], list[tuple[str, float]], int]]:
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


def terminal(plan: Plan) -> str:
    """Render the matrix in Rich markup, with batch sizes colored by their share of the device's time."""
    body = rows(plan)
    names = [m.name for m in plan.problem.members]
    heads = [f"{name} ({type_})" + (f" ×{count}" if count > 1 else "") for (_, name, type_), _, count in body]
    left = max(map(len, heads))
    width = max(5, *(min(len(n), 12) for n in names)) + 1
    lines = [" " * left + " " + "".join(_escape_markup(f"{n[: width - 1]:>{width}}") for n in names)]
    for head, (_, cells, _) in zip(heads, body, strict=True):
        drawn = "".join(f"[#ffffff on {heat(s)}]{b or '·':>{width}}[/]" for b, s in cells)
        lines.append(f"{_escape_markup(f'{head:<{left}}')} {drawn} {sum(s for _, s in cells):4.0%}")
    return "\n".join(lines)


def _escape_markup(text: str) -> str:
    return text.replace("[", r"\[")


def html(
    plan: Plan,
    explanation: Explanation,
    more: Sequence[OneMore] = (),
    points: Sequence[tuple[int, float]] = (),
    *,
    measured: float | None = None,
    change: Mapping[str, int] = MappingProxyType({}),
    saving: Saving | None = None,
) -> str:
    """Render a self-contained HTML report with key figures, the matrix, utilization, reasons and the scaling curve.

    Args:
        plan: The plan.
        explanation: The plan's explanation.
        more: The effect of one more device of each type.
        points: Rates by device count.
        measured: The measured throughput in rows per second.
        change: Hypothetical devices added or removed, by type.
        saving: The gain from the cascade.
    """
    sections = [
        ("Who runs where", _matrix_table(plan)),
        ("Devices", _device_table(explanation)),
        ("Why", _reason_table(explanation)),
    ]
    if saving is not None:
        stages = [(escape(", ".join(names)), bar(share, f"{share:.1%}")) for share, names in saving.stages]
        sections.append(("Cascade", table(["members asked together", "of all rows"], stages)))
    if more:
        lines = [(escape(one.type), f"{one.rate:,.1f}", f"{one.gain - 1:+.1%}") for one in more]
        sections.append(("One more device", table(["type", "rows/s with it", "gain"], lines)))
    if len(points) > 1:
        sections.append(("Throughput against devices", _scaling_chart(points)))
    intro = f"{len(plan.problem.members)} members on {len(plan.problem.devices)} devices, plan {plan.digest}"
    remarks = [f"Bottleneck: {explanation.bottleneck}."]
    if change:
        changes = ", ".join(f"{abs(n)} {'more' if n > 0 else 'fewer'} {type_}" for type_, n in change.items())
        remarks.insert(0, f"What if there were {changes}? These are not the devices that are there.")
    return html_page(
        "Allocation plan", intro, [("Figures", figures(_key_figures(plan, measured, saving))), *sections], remarks
    )


def _key_figures(plan: Plan, measured: float | None, saving: Saving | None) -> Iterator[tuple[str, str, str]]:
    yield "predicted", f"{plan.rate:,.1f} rows/s", f"no plan can be more than {plan.gap:.2%} better"
    if measured is not None:
        yield "measured", f"{measured:,.1f} rows/s", f"{measured / plan.rate:.0%} of the prediction"
    if plan.goodput is not None:
        yield "goodput", f"{plan.goodput:,.1f} rows/s", "predicted"
    if plan.p99_seconds is not None:
        yield "99 of 100 within", f"{plan.p99_seconds * 1000:,.1f} ms", "predicted"
    if saving is not None:
        yield "members a row", f"{saving.members:.1f} of {saving.of}", f"the cascade: {saving.told}"
    yield "gain", f"{plan.gain:.2f}×", f"over {plan.baseline_rate:,.1f} rows/s with one worker a member"


def _matrix_table(plan: Plan) -> str:
    lines = []
    for (node, name, type_), cells, count in rows(plan):
        many = f" ×{count}" if count > 1 else ""
        drawn = (bar(share, f"batches of {batch}, {share:.0%}") if batch else "" for batch, share in cells)
        lines.append((f"{escape(f'{node}/{name}{many}')}<small>{escape(type_)}</small>", *drawn))
    caption = "Rows of a batch, and the share of the device's time that the member takes"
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
    return table(["device", "type", "busy", "memory"], lines) + _truncation_note(len(devices), "devices")


def _reason_table(explanation: Explanation) -> str:
    lines = [
        (escape(c.device), escape(c.member), str(c.batch_size), f"{c.rate:,.1f}", escape(c.reason))
        for c in sorted(explanation.cells, key=lambda cell: natural(cell.device))[:_MAX_TABLE_ROWS]
    ]
    heads = ["device", "member", "rows of a batch", "rows/s", "why"]
    return table(heads, lines) + _truncation_note(len(explanation.cells), "workers")


def _truncation_note(count: int, what: str) -> str:
    return f"<p>and {count - _MAX_TABLE_ROWS:,} more {what}</p>" if count > _MAX_TABLE_ROWS else ""


def _scaling_chart(points: Sequence[tuple[int, float]]) -> str:
    width, height, most, top = 560, 220, points[-1][0], max(r for _, r in points)
    at = [(40 + 480 * n / most, height - 30 - (height - 60) * r / top) for n, r in points]
    line = " ".join(f"{x:.1f},{y:.1f}" for x, y in at)
    marks = "".join(
        f'<circle cx="{x:.1f}" cy="{y:.1f}" r="3"/>'
        f'<text x="{x:.1f}" y="{height - 10}" text-anchor="middle">{n}</text>'
        f'<text x="{x:.1f}" y="{y - 8:.1f}" text-anchor="middle">{r:,.0f}</text>'
        for (x, y), (n, r) in zip(at, points, strict=True)
    )
    legend = "<p>Rows per second above, devices below.</p>"
    return svg(width, height, [f'<polyline points="{line}"/>', marks], "Rows per second by devices") + legend
