"""An evaluation as one page without scripts or outside resources: members, the frontier, calibration, disagreement."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from html import escape
from typing import Any

from ensemble_operator.cli.evaluation.evaluation_tables import (
    _RATIO_MEASURES,
    _conclusions,
    _format_score,
    _measure_title,
)
from ensemble_operator.planner.page_parts import html_page, svg

_WIDTH, _BAR_HEIGHT, _LEFT_MARGIN = 640, 26, 150
_RIGHT_MARGIN = 48
"""Room for what is written beside the last point."""


def render_evaluation_html(name: str, found: Mapping[str, Any]) -> str:
    """An evaluation as HTML."""
    sections = [("Members", _scores_chart(found))]
    if len(found.get("frontier", ())) > 1:
        sections.append(("What more members bring for their cost", _frontier_chart(found)))
    if "calibration" in found["ensemble"]:
        sections.append(("Calibration", _calibration_chart(found["ensemble"]["calibration"])))
    if len(found["members"]) > 1:
        sections.append((_disagreement_title(found), _disagreement_matrix(found)))
    intro = f"{_measure_title(found)}, output {found['output']}, {found['rows']:,} rows"
    return html_page(name, intro, sections, _conclusions(found), _STYLE)


def _scores_chart(found: Mapping[str, Any]) -> str:
    """A bar for the ensemble and each member; a mark where the ensemble is without it."""
    entries = [{"name": "ensemble"} | found["ensemble"], *found["members"]]
    values = [value for e in entries for value in (e["score"], e.get("without", e)["score"])]
    least, most = _axis_range(values, shares=found["measure"] in _RATIO_MEASURES)

    def at(value: float) -> float:
        return _LEFT_MARGIN + (_WIDTH - _LEFT_MARGIN - 70) * (value - least) / (most - least)

    parts = []
    for i, entry in enumerate(entries):
        top, end = i * _BAR_HEIGHT, at(entry["score"])
        kind = "whole" if i == 0 else "member"
        parts.append(
            f'<text x="{_LEFT_MARGIN - 8}" y="{top + 17}" text-anchor="end">{escape(_truncate(entry["name"]))}</text>'
            f'<rect class="{kind}" x="{_LEFT_MARGIN}" y="{top + 4}" width="{max(end - _LEFT_MARGIN, 1):.1f}" height="{_BAR_HEIGHT - 8}"/>'
            f'<text x="{end + 6:.1f}" y="{top + 17}">{_format_score(found, entry["score"])}</text>'
        )
        if "without" in entry:
            x = at(entry["without"]["score"])
            parts.append(
                f'<line class="without" x1="{x:.1f}" y1="{top + 1}" x2="{x:.1f}" y2="{top + _BAR_HEIGHT - 1}"/>'
            )
    legend = "<p>A line marks the ensemble without the member.</p>" if len(entries) > 2 else ""
    return svg(_WIDTH, len(entries) * _BAR_HEIGHT + 4, parts, "Scores of the ensemble and its members") + legend


def _frontier_chart(found: Mapping[str, Any]) -> str:
    subsets, cascades, whole = found["frontier"], found.get("cascades", ()), found["ensemble"]
    least, most = _axis_range(
        [s["score"] for s in (*subsets, *cascades, whole)], shares=found["measure"] in _RATIO_MEASURES
    )
    dearest = max(s["secondsPerRow"] for s in (*subsets, *cascades, whole)) or 1.0
    height, left = 240, 60

    def place(one: Mapping[str, Any]) -> tuple[float, float]:
        return (
            left + (_WIDTH - left - _RIGHT_MARGIN) * one["secondsPerRow"] / dearest,
            height - 30 - (height - 50) * (one["score"] - least) / (most - least),
        )

    points = [place(s) for s in subsets]
    parts = [f'<polyline points="{" ".join(f"{x:.1f},{y:.1f}" for x, y in points)}"/>']
    for number, (x, y) in enumerate(points, start=1):
        parts.append(f'<circle cx="{x:.1f}" cy="{y:.1f}" r="4"/>')
        parts.append(f'<text x="{x:.1f}" y="{y - 8:.1f}" text-anchor="middle">{number}</text>')
    labelled = [("whole", "all", whole), *(("cascade", f"{cascade['agreement']:g}", cascade) for cascade in cascades)]
    for kind, label, one in labelled:
        x, y = place(one)
        parts.append(f'<circle class="{kind}" cx="{x:.1f}" cy="{y:.1f}" r="4"/>')
        parts.append(f'<text x="{x + 8:.1f}" y="{y + 12:.1f}">{label}</text>')
    parts.append(
        f'<text x="0" y="24">{_format_score(found, most)}</text><text x="0" y="{height - 30}">{_format_score(found, least)}</text>'
    )
    parts.append(
        f'<text x="{_WIDTH}" y="{height - 6}" text-anchor="end">{dearest * 1e6:.3g} µs of a device a row</text>'
    )
    rows = "".join(
        f"<tr><td>{i + 1}</td><th>{escape(' + '.join(s['members']))}</th><td>{_format_score(found, s['score'])}</td>"
        f"<td>{s['secondsPerRow'] * 1e6:.3g}</td></tr>"
        for i, s in enumerate(subsets)
    )
    heads = f"<tr><th></th><th>members</th><th>{escape(found['measure'])}</th><th>µs a row</th></tr>"
    legend = "<p>In the other colour: cascades, by their agreement with the whole ensemble.</p>" if cascades else ""
    return svg(_WIDTH, height, parts, "Score against cost") + legend + f"<table>{heads}{rows}</table>"


def _calibration_chart(bins: Sequence[Sequence[float]]) -> str:
    size, edge = 260, 34

    def at(value: float) -> float:
        return edge + (size - edge - 10) * value

    parts = [f'<line class="even" x1="{at(0)}" y1="{size - at(0)}" x2="{at(1)}" y2="{size - at(1)}"/>']
    parts += [
        f'<circle cx="{at(sure):.1f}" cy="{size - at(right):.1f}" r="{3 + 9 * share**0.5:.1f}"/>'
        for sure, right, share in bins
    ]
    parts.append(f'<text x="{size}" y="{size - 4}" text-anchor="end">confidence 0 to 100 %</text>')
    parts.append('<text x="0" y="12">right</text>')
    told = (
        "<p>On the line, answers of 80 % confidence are right in 80 of 100 cases; below it they promise too much.</p>"
    )
    return svg(size, size, parts, "Share of right answers against confidence", width=size) + told


def _disagreement_title(found: Mapping[str, Any]) -> str:
    return "How often members disagree" if "rows" in found["disagreement"] else "How far members are apart"


def _disagreement_matrix(found: Mapping[str, Any]) -> str:
    """How often members say something else, darker where more often."""
    names, pairs = [member["name"] for member in found["members"]], found["disagreement"]["pairs"]
    most = max((value for row in pairs for value in row), default=0.0) or 1.0
    shares = "rows" in found["disagreement"]
    body = ""
    for name, row in zip(names, pairs, strict=True):
        cells = "".join(
            f'<td style="background:rgba(40,90,160,{0.35 * value / most:.2f})">'
            f"{'' if other == name else f'{value:.1%}' if shares else f'{value:.3g}'}</td>"
            for other, value in zip(names, row, strict=True)
        )
        body += f"<tr><th>{escape(name)}</th>{cells}</tr>"
    heads = "".join(f"<th>{escape(_truncate(name))}</th>" for name in names)
    return f'<div class="wide"><table><tr><th></th>{heads}</tr>{body}</table></div>'


def _axis_range(values: Sequence[float], *, shares: bool) -> tuple[float, float]:
    """From below the least to the highest, so that small differences are seen; errors begin at 0."""
    least, most = min(values), max(values)
    begin = max(0.0, least - 0.5 * (most - least) - 0.01) if shares else 0.0
    return begin, max(most, begin + 1e-9)


def _truncate(name: str) -> str:
    return name if len(name) <= 20 else f"{name[:19]}…"


_STYLE = """
.cascade{fill:var(--mark)}.whole{fill:var(--fill)}.member{fill:var(--second)}.without{stroke:var(--mark);stroke-width:3}.even{stroke:var(--soft)}
"""
