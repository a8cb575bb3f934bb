"""Renders an evaluation as terminal tables and as a self-contained HTML report."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from html import escape
from typing import TYPE_CHECKING, Any

from ensemble_operator.cli.output import format_number, titled_table
from ensemble_operator.planner.page_parts import html_page, svg

if TYPE_CHECKING:
    from rich.console import RenderableType


_TITLES = {
    "accuracy": "Accuracy",
    "agreement": "Agreement with the whole ensemble",
    "rootMeanSquaredError": "Root mean squared error",
    "distance": "Distance to the whole ensemble",
}
_RATIO_MEASURES = ("accuracy", "agreement")
_MAX_SUBSETS = 12

_WIDTH, _BAR_HEIGHT, _LEFT_MARGIN = 640, 26, 150
_RIGHT_MARGIN = 48
"""Space for the label of the last point."""


def _measure_title(report: Mapping[str, Any]) -> str:
    """Return the display name of the evaluation metric."""
    return _TITLES[report["measure"]]


def _format_score(report: Mapping[str, Any], value: float) -> str:
    """Format a score as a percentage or an error value."""
    return f"{value:.1%}" if report["measure"] in _RATIO_MEASURES else format_number(value)


def render_evaluation(report: Mapping[str, Any]) -> RenderableType:
    """Render the members' scores, the Pareto frontier, the cascades and the conclusions."""
    from rich.console import Group

    parts: list[RenderableType] = [_members_table(report)]
    if "frontier" in report:
        parts.append(_frontier_table(report))
    if report.get("cascades"):
        parts.append(_cascades_table(report))
    parts += _conclusions(report)
    return Group(*parts)


def _conclusions(report: Mapping[str, Any]) -> Iterator[str]:
    """Yield the conclusions of an evaluation, one sentence each."""
    if "rows" in report["disagreement"]:
        yield f"All members agree on {1 - report['disagreement']['rows']:.1%} of the rows."
    if (cascade := report.get("cascade")) is not None and report["ensemble"]["secondsPerRow"]:
        share = cascade["secondsPerRow"] / report["ensemble"]["secondsPerRow"]
        yield (
            f"In a cascade a row would need {cascade['membersPerRow']:.1f} of {len(report['members'])} members and "
            f"{share:.0%} of the device time, and get the same class (combination.cascade: {{sameAnswer: Always}})."
        )
        if "refused" in cascade:
            yield f"As the manifest is, it can have no cascade: {cascade['refused']}."
    if (requested := report.get("wanted")) is not None:
        yield _describe_requested_cascade(requested, report)
    if subset := _cheapest_equivalent_subset(report):
        yield f"{subset[0]}: as right, within chance, and {subset[1]:.0%} cheaper than all members."
    if (weights := report.get("weights")) is not None:
        if has_better_weights(report):
            chosen = ", ".join(f"{name} {count}" for name, count in weights["members"].items())
            yield (
                f"Weights {chosen} with rule {weights['rule']}: {_format_score(report, weights['score'])} on rows "
                "that had no say in them; --write puts them into the manifest."
            )
        else:
            yield "No weights do better than the present ones beyond chance."


def _describe_requested_cascade(requested: Mapping[str, Any], report: Mapping[str, Any]) -> str:
    """Describe the cascade that was tuned for the requested agreement."""
    if "rowsNeeded" in requested:
        return (
            f"{report['rows']:,} rows are too few to promise an agreement of {requested['agreement']:g}: "
            f"it takes {requested['rowsNeeded']:,}."
        )
    stages = ", then ".join(" + ".join(stage) for stage in requested["stages"])
    accuracy = ", and no more wrong answers than chance explains," if requested["keepsAccuracy"] else ""
    return (
        f"With an agreement of {requested['agreement']:g}{accuracy} a row needs {requested['membersPerRow']:.1f} of "
        f"{len(report['members'])} members: {stages}, by thresholds of the {requested['thresholdsOf'].lower()}; "
        "--write puts that into the manifest."
    )


def has_better_weights(report: Mapping[str, Any]) -> bool:
    """Return whether the fitted weights are significantly better than the manifest's."""
    weights = report.get("weights")
    if weights is None or weights["withinChance"]:
        return False
    gain = weights["score"] - report["ensemble"]["score"]
    return bool(gain > 0 if report["measure"] in _RATIO_MEASURES else gain < 0)


def _cheapest_equivalent_subset(report: Mapping[str, Any]) -> tuple[str, float] | None:
    """Return the cheapest subset that is not significantly worse, and the fraction of cost saved."""
    whole = report["ensemble"]["secondsPerRow"]
    for subset in report.get("frontier", ()) if report["labelled"] and whole else ():
        if subset["withinChance"] and len(subset["members"]) < len(report["members"]):
            return " + ".join(subset["members"]), 1 - subset["secondsPerRow"] / whole
    return None


def _members_table(report: Mapping[str, Any]) -> RenderableType:
    calibrated = "calibrationError" in report["ensemble"]
    columns = ["", report["measure"] if report["measure"] in _RATIO_MEASURES else "error", "without it"]
    columns += (["calibration error"] if calibrated else []) + ["µs a row"]
    rows = []
    for entry in ({"name": "ensemble"} | report["ensemble"], *report["members"]):
        row = [
            entry["name"],
            _format_score(report, entry["score"]),
            _format_leave_one_out(report, entry.get("without")),
        ]
        if calibrated:
            row.append(f"{entry['calibrationError']:.1%}" if "calibrationError" in entry else "")
        rows.append([*row, format_number(entry["secondsPerRow"] * 1e6)])
    return titled_table(f"{_measure_title(report)} on {report['rows']:,} rows", columns, rows)


def _format_leave_one_out(report: Mapping[str, Any], other: Mapping[str, Any] | None) -> str:
    if other is None:
        return ""
    return _format_score(report, other["score"]) + (" (chance)" if other["withinChance"] else "")


def _frontier_table(report: Mapping[str, Any]) -> RenderableType:
    shown: Sequence[Mapping[str, Any]] = report["frontier"][-_MAX_SUBSETS:]
    whole = report["ensemble"]["secondsPerRow"] or 1.0
    rows = [
        [" + ".join(s["members"]), _format_score(report, s["score"]), f"{s['secondsPerRow'] / whole:.0%}"]
        for s in shown
    ]
    return titled_table(
        "The best for their cost",
        ["members", report["measure"] if report["measure"] in _RATIO_MEASURES else "error", "cost"],
        rows,
    )


def _cascades_table(report: Mapping[str, Any]) -> RenderableType:
    whole = report["ensemble"]["secondsPerRow"] or 1.0
    rows = [
        [
            f"{cascade['agreement']:g}",
            f"{cascade['membersPerRow']:.1f} of {len(report['members'])}",
            f"{cascade['secondsPerRow'] / whole:.0%}",
            _format_score(report, cascade["score"]) + (" (chance)" if cascade["withinChance"] else ""),
            cascade["thresholdsOf"].lower(),
        ]
        for cascade in report["cascades"]
    ]
    headers = ["agreement", "members a row", "cost", report["measure"], "thresholds of"]
    return titled_table("Cascades that keep an agreement with the whole ensemble", headers, rows)


def render_evaluation_html(name: str, report: Mapping[str, Any]) -> str:
    """Render an evaluation as HTML."""
    sections = [("Members", _scores_chart(report))]
    if len(report.get("frontier", ())) > 1:
        sections.append(("What more members bring for their cost", _frontier_chart(report)))
    if "calibration" in report["ensemble"]:
        sections.append(("Calibration", _calibration_chart(report["ensemble"]["calibration"])))
    if len(report["members"]) > 1:
        sections.append((_disagreement_title(report), _disagreement_matrix(report)))
    intro = f"{_measure_title(report)}, output {report['output']}, {report['rows']:,} rows"
    return html_page(name, intro, sections, _conclusions(report), _STYLE)


def _scores_chart(report: Mapping[str, Any]) -> str:
    """Plot a bar for the ensemble and each member, with a mark at the leave-one-out score."""
    entries = [{"name": "ensemble"} | report["ensemble"], *report["members"]]
    values = [value for e in entries for value in (e["score"], e.get("without", e)["score"])]
    least, most = _axis_range(values, is_ratio=report["measure"] in _RATIO_MEASURES)

    def at(value: float) -> float:
        return _LEFT_MARGIN + (_WIDTH - _LEFT_MARGIN - 70) * (value - least) / (most - least)

    parts = []
    for i, entry in enumerate(entries):
        top, end = i * _BAR_HEIGHT, at(entry["score"])
        kind = "whole" if i == 0 else "member"
        parts.append(
            f'<text x="{_LEFT_MARGIN - 8}" y="{top + 17}" text-anchor="end">{escape(_truncate(entry["name"]))}</text>'
            f'<rect class="{kind}" x="{_LEFT_MARGIN}" y="{top + 4}" width="{max(end - _LEFT_MARGIN, 1):.1f}" '
            f'height="{_BAR_HEIGHT - 8}"/>'
            f'<text x="{end + 6:.1f}" y="{top + 17}">{_format_score(report, entry["score"])}</text>'
        )
        if "without" in entry:
            x = at(entry["without"]["score"])
            parts.append(
                f'<line class="without" x1="{x:.1f}" y1="{top + 1}" x2="{x:.1f}" y2="{top + _BAR_HEIGHT - 1}"/>'
            )
    legend = "<p>A line marks the ensemble without the member.</p>" if len(entries) > 2 else ""
    return svg(_WIDTH, len(entries) * _BAR_HEIGHT + 4, parts, "Scores of the ensemble and its members") + legend


def _frontier_chart(report: Mapping[str, Any]) -> str:
    subsets, cascades, whole = report["frontier"], report.get("cascades", ()), report["ensemble"]
    least, most = _axis_range(
        [s["score"] for s in (*subsets, *cascades, whole)], is_ratio=report["measure"] in _RATIO_MEASURES
    )
    max_cost = max(s["secondsPerRow"] for s in (*subsets, *cascades, whole)) or 1.0
    height, left = 240, 60

    def position(one: Mapping[str, Any]) -> tuple[float, float]:
        return (
            left + (_WIDTH - left - _RIGHT_MARGIN) * one["secondsPerRow"] / max_cost,
            height - 30 - (height - 50) * (one["score"] - least) / (most - least),
        )

    points = [position(s) for s in subsets]
    parts = [f'<polyline points="{" ".join(f"{x:.1f},{y:.1f}" for x, y in points)}"/>']
    for number, (x, y) in enumerate(points, start=1):
        parts.append(f'<circle cx="{x:.1f}" cy="{y:.1f}" r="4"/>')
        parts.append(f'<text x="{x:.1f}" y="{y - 8:.1f}" text-anchor="middle">{number}</text>')
    labelled = [("whole", "all", whole), *(("cascade", f"{cascade['agreement']:g}", cascade) for cascade in cascades)]
    for kind, label, one in labelled:
        x, y = position(one)
        parts.append(f'<circle class="{kind}" cx="{x:.1f}" cy="{y:.1f}" r="4"/>')
        parts.append(f'<text x="{x + 8:.1f}" y="{y + 12:.1f}">{label}</text>')
    parts.append(
        f'<text x="0" y="24">{_format_score(report, most)}</text>'
        f'<text x="0" y="{height - 30}">{_format_score(report, least)}</text>'
    )
    parts.append(
        f'<text x="{_WIDTH}" y="{height - 6}" text-anchor="end">{max_cost * 1e6:.3g} µs of a device a row</text>'
    )
    rows = "".join(
        f"<tr><td>{i + 1}</td><th>{escape(' + '.join(s['members']))}</th><td>{_format_score(report, s['score'])}</td>"
        f"<td>{s['secondsPerRow'] * 1e6:.3g}</td></tr>"
        for i, s in enumerate(subsets)
    )
    headers = f"<tr><th></th><th>members</th><th>{escape(report['measure'])}</th><th>µs a row</th></tr>"
    legend = "<p>In the other colour: cascades, by their agreement with the whole ensemble.</p>" if cascades else ""
    return svg(_WIDTH, height, parts, "Score against cost") + legend + f"<table>{headers}{rows}</table>"


def _calibration_chart(bins: Sequence[Sequence[float]]) -> str:
    size, edge = 260, 34

    def at(value: float) -> float:
        return edge + (size - edge - 10) * value

    parts = [f'<line class="even" x1="{at(0)}" y1="{size - at(0)}" x2="{at(1)}" y2="{size - at(1)}"/>']
    parts += [
        f'<circle cx="{at(confidence):.1f}" cy="{size - at(accuracy):.1f}" r="{3 + 9 * share**0.5:.1f}"/>'
        for confidence, accuracy, share in bins
    ]
    parts.append(f'<text x="{size}" y="{size - 4}" text-anchor="end">confidence 0 to 100 %</text>')
    parts.append('<text x="0" y="12">right</text>')
    caption = (
        "<p>On the line, answers of 80 % confidence are right in 80 of 100 cases; below it they promise too much.</p>"
    )
    return svg(size, size, parts, "Share of right answers against confidence", width=size) + caption


def _disagreement_title(report: Mapping[str, Any]) -> str:
    return "How often members disagree" if "rows" in report["disagreement"] else "How far members are apart"


def _disagreement_matrix(report: Mapping[str, Any]) -> str:
    """Render pairwise disagreement as a table, darker for higher values."""
    names, pairs = [member["name"] for member in report["members"]], report["disagreement"]["pairs"]
    most = max((value for row in pairs for value in row), default=0.0) or 1.0
    is_ratio = "rows" in report["disagreement"]
    body = ""
    for name, row in zip(names, pairs, strict=True):
        cells = "".join(
            f'<td style="background:rgba(40,90,160,{0.35 * value / most:.2f})">'
            f"{'' if other == name else f'{value:.1%}' if is_ratio else f'{value:.3g}'}</td>"
            for other, value in zip(names, row, strict=True)
        )
        body += f"<tr><th>{escape(name)}</th>{cells}</tr>"
    headers = "".join(f"<th>{escape(_truncate(name))}</th>" for name in names)
    return f'<div class="wide"><table><tr><th></th>{headers}</tr>{body}</table></div>'


def _axis_range(values: Sequence[float], *, is_ratio: bool) -> tuple[float, float]:
    """Return an axis range that makes small differences in ratios visible; error axes start at 0."""
    least, most = min(values), max(values)
    begin = max(0.0, least - 0.5 * (most - least) - 0.01) if is_ratio else 0.0
    return begin, max(most, begin + 1e-9)


def _truncate(name: str) -> str:
    return name if len(name) <= 20 else f"{name[:19]}…"


_STYLE = """
.cascade{fill:var(--mark)}.whole{fill:var(--fill)}.member{fill:var(--second)}.without{stroke:var(--mark);stroke-width:3}.even{stroke:var(--soft)}
"""
