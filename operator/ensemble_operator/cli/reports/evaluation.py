"""An evaluation as one page without scripts or outside resources: members, the frontier, calibration, disagreement."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from html import escape
from typing import TYPE_CHECKING, Any

from ensemble_operator.cli.output import format_number, titled_table
from ensemble_operator.planner.page_parts import html_page, svg

if TYPE_CHECKING:
    from rich.console import RenderableType


# An evaluation as tables in a terminal.


_TITLES = {
    "accuracy": "Accuracy",
    "agreement": "Agreement with the whole ensemble",
    "rootMeanSquaredError": "Root mean squared error",
    "distance": "Distance to the whole ensemble",
}
_RATIO_MEASURES = ("accuracy", "agreement")
_MAX_SUBSETS = 12


def _measure_title(found: Mapping[str, Any]) -> str:
    """What the scores are."""
    return _TITLES[found["measure"]]


def _format_score(found: Mapping[str, Any], value: float) -> str:
    """A score as people read it."""
    return f"{value:.1%}" if found["measure"] in _RATIO_MEASURES else format_number(value)


def render_evaluation(found: Mapping[str, Any]) -> RenderableType:
    """Members and ensemble, the sets that are worth their cost, weights, and how often members agree."""
    from rich.console import Group

    parts: list[RenderableType] = [_members_table(found)]
    if "frontier" in found:
        parts.append(_frontier_table(found))
    if found.get("cascades"):
        parts.append(_cascades_table(found))
    parts += _conclusions(found)
    return Group(*parts)


def _conclusions(found: Mapping[str, Any]) -> Iterator[str]:
    """What follows from the figures, a sentence each."""
    if "rows" in found["disagreement"]:
        yield f"All members agree on {1 - found['disagreement']['rows']:.1%} of the rows."
    if (cascade := found.get("cascade")) is not None and found["ensemble"]["secondsPerRow"]:
        share = cascade["secondsPerRow"] / found["ensemble"]["secondsPerRow"]
        yield (
            f"In a cascade a row would need {cascade['membersPerRow']:.1f} of {len(found['members'])} members and "
            f"{share:.0%} of the device time, and get the same class (combination.cascade: {{sameAnswer: Always}})."
        )
        if "refused" in cascade:
            yield f"As the manifest is, it can have no cascade: {cascade['refused']}."
    if (wanted := found.get("wanted")) is not None:
        yield _describe_requested_cascade(wanted, found)
    if spare := _cheapest_equivalent_subset(found):
        yield f"{spare[0]}: as right, within chance, and {spare[1]:.0%} cheaper than all members."
    if (weights := found.get("weights")) is not None:
        if has_better_weights(found):
            chosen = ", ".join(f"{name} {count}" for name, count in weights["members"].items())
            yield (
                f"Weights {chosen} with rule {weights['rule']}: {_format_score(found, weights['score'])} on rows that had no "
                "say in them; --write puts them into the manifest."
            )
        else:
            yield "No weights do better than the present ones beyond chance."


def _describe_requested_cascade(wanted: Mapping[str, Any], found: Mapping[str, Any]) -> str:
    """What became of the agreement that was asked for."""
    if "rowsNeeded" in wanted:
        return (
            f"{found['rows']:,} rows are too few to promise an agreement of {wanted['agreement']:g}: "
            f"it takes {wanted['rowsNeeded']:,}."
        )
    stages = ", then ".join(" + ".join(stage) for stage in wanted["stages"])
    accuracy = ", and no more wrong answers than chance explains," if wanted["keepsAccuracy"] else ""
    return (
        f"With an agreement of {wanted['agreement']:g}{accuracy} a row needs {wanted['membersPerRow']:.1f} of "
        f"{len(found['members'])} members: {stages}, by thresholds of the {wanted['thresholdsOf'].lower()}; --write "
        "puts that into the manifest."
    )


def has_better_weights(found: Mapping[str, Any]) -> bool:
    """Whether the weights that were found are better than those of the manifest beyond chance."""
    weights = found.get("weights")
    if weights is None or weights["withinChance"]:
        return False
    gain = weights["score"] - found["ensemble"]["score"]
    return bool(gain > 0 if found["measure"] in _RATIO_MEASURES else gain < 0)


def _cheapest_equivalent_subset(found: Mapping[str, Any]) -> tuple[str, float] | None:
    """The cheapest members that are as right as all of them within chance, and the share of the cost that they save."""
    whole = found["ensemble"]["secondsPerRow"]
    for subset in found.get("frontier", ()) if found["labelled"] and whole else ():
        if subset["withinChance"] and len(subset["members"]) < len(found["members"]):
            return " + ".join(subset["members"]), 1 - subset["secondsPerRow"] / whole
    return None


def _members_table(found: Mapping[str, Any]) -> RenderableType:
    calibrated = "calibrationError" in found["ensemble"]
    columns = ["", found["measure"] if found["measure"] in _RATIO_MEASURES else "error", "without it"]
    columns += (["calibration error"] if calibrated else []) + ["µs a row"]
    rows = []
    for entry in ({"name": "ensemble"} | found["ensemble"], *found["members"]):
        row = [entry["name"], _format_score(found, entry["score"]), _format_leave_one_out(found, entry.get("without"))]
        if calibrated:
            row.append(f"{entry['calibrationError']:.1%}" if "calibrationError" in entry else "")
        rows.append([*row, format_number(entry["secondsPerRow"] * 1e6)])
    return titled_table(f"{_measure_title(found)} on {found['rows']:,} rows", columns, rows)


def _format_leave_one_out(found: Mapping[str, Any], other: Mapping[str, Any] | None) -> str:
    if other is None:
        return ""
    return _format_score(found, other["score"]) + (" (chance)" if other["withinChance"] else "")


def _frontier_table(found: Mapping[str, Any]) -> RenderableType:
    shown: Sequence[Mapping[str, Any]] = found["frontier"][-_MAX_SUBSETS:]
    whole = found["ensemble"]["secondsPerRow"] or 1.0
    rows = [
        [" + ".join(s["members"]), _format_score(found, s["score"]), f"{s['secondsPerRow'] / whole:.0%}"] for s in shown
    ]
    return titled_table(
        "The best for their cost",
        ["members", found["measure"] if found["measure"] in _RATIO_MEASURES else "error", "cost"],
        rows,
    )


def _cascades_table(found: Mapping[str, Any]) -> RenderableType:
    whole = found["ensemble"]["secondsPerRow"] or 1.0
    rows = [
        [
            f"{cascade['agreement']:g}",
            f"{cascade['membersPerRow']:.1f} of {len(found['members'])}",
            f"{cascade['secondsPerRow'] / whole:.0%}",
            _format_score(found, cascade["score"]) + (" (chance)" if cascade["withinChance"] else ""),
            cascade["thresholdsOf"].lower(),
        ]
        for cascade in found["cascades"]
    ]
    heads = ["agreement", "members a row", "cost", found["measure"], "thresholds of"]
    return titled_table("Cascades that keep an agreement with the whole ensemble", heads, rows)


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
