"""Renders the report of `ensemblectl optimize`."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from html import escape
from typing import TYPE_CHECKING

from rich.console import Group, RenderableType

from ensemblectl.checking.evaluate.rendering import format_score, get_metric_title
from ensemblectl.checking.optimize.report import CandidateReport, MemberReport, OptimizationReport, VariantReport
from ensemblectl.util.messages import format_duration, format_names
from ensemblectl.util.reports.html import ACCENT, MUTED, PRIMARY, chart, html_page, table
from ensemblectl.util.reports.terminal import titled_table

if TYPE_CHECKING:
    from matplotlib.axes import Axes


_VERDICTS = {
    "passed": "passed",
    "disagrees": "bound below the target",
    "worse": "significantly worse on the labels",
    "marginal": "too close to a loss on the labels",
    "failed": "a member failed",
    "untested": "not reached",
}
_MEASURES = {
    "class": "has the same class",
    "boxes": "has the same boxes (F1 of at least {rest:g} at IoU 0.5)",
    "cosine": "has a cosine similarity of at least {rest:g}",
    "value": "differs by at most {tolerance:g} standard deviations",
    "json": "differs only in floats, by at most {tolerance:g} standard deviations",
}
_MEMBER_COLUMNS = ("member", "precision", "note", "time per row", "MiB")
_MAX_LISTED_MEMBERS = 6
_MAX_LISTED_CANDIDATES = 10
_BAR_WIDTH = 24
"""The length of the bar that stands for the device time of FP32."""


def render_optimization(report: OptimizationReport) -> RenderableType:
    """Render the result, the candidates with a bar for their cost, the members' variants, and the details."""
    parts: list[RenderableType] = [describe_result(report), ""]
    if report["candidates"]:
        columns, rows = _tabulate_candidates(report)
        parts.append(titled_table("Cost against agreement, in the order of testing", columns, rows, left=3))
    parts.append(titled_table("Members", _MEMBER_COLUMNS, _tabulate_members(report), left=3))
    return Group(*parts, *_list_details(report))


def render_optimization_html(name: str, report: OptimizationReport) -> str:
    """Render the report as one page, with a chart of cost against agreement."""
    sections = []
    if report["candidates"]:
        sections.append(("Cost against agreement", _draw_candidates(report) + _to_html(*_tabulate_candidates(report))))
    sections.append(("Members", _to_html(_MEMBER_COLUMNS, _tabulate_members(report))))
    return html_page(f"Optimization of {name}", describe_result(report), sections, _list_details(report))


def describe_result(report: OptimizationReport) -> str:
    """Return one sentence with the speed-up, the agreement and its bound, and the score on the labels."""
    reference = _name_reference(report)
    if not report["candidates"]:
        return "Nothing that was searched makes this ensemble clearly faster on this machine."
    if report["chosen"] is None:
        subject = reference[0].upper() + reference[1:]
        return f"{subject} stays: nothing faster is shown to reach an agreement of {report['targetAgreement']:g}."
    rows = report["candidates"][report["chosen"]]["rows"]
    sentence = (
        f"{report['speedup']:.2f}x as fast as {reference}: {_format_share(report['agreement'])} of {rows:,} test rows "
        f"agree (at least {_format_share(report['agreementLowerBound'])} of new rows, with {report['confidence']:.0%} "
        "confidence)"
    )
    if "metric" not in report:
        return f"{sentence}."
    metric = report["metric"]
    optimized = format_score(metric["name"], metric["optimized"])
    full = format_score(metric["name"], metric["fp32"])
    return f"{sentence}, and {get_metric_title(metric['name'])} is {optimized}, against {full} in {reference}."


def _name_reference(report: OptimizationReport) -> str:
    return report.get("reference", "FP32")


def _to_html(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    return table(columns, [list(map(escape, row)) for row in rows])


def _draw_candidates(report: OptimizationReport) -> str:
    measured = [candidate for candidate in report["candidates"] if "agreement" in candidate]
    chosen = [] if report["chosen"] is None else [report["candidates"][report["chosen"]]]

    def draw(axes: Axes) -> None:
        axes.axhline(100 * report["targetAgreement"], color=MUTED, linestyle="--", label="target")
        axes.plot([100], [100], "D", color=MUTED, label=_name_reference(report))
        for entries, marker, color, label in ((measured, ".", PRIMARY, "candidates"), (chosen, "o", ACCENT, "chosen")):
            if entries:
                costs = [100 / entry["speedup"] for entry in entries]
                axes.plot(costs, [100 * entry["agreement"] for entry in entries], marker, color=color, label=label)
        axes.set_xlabel(f"Device time (% of {_name_reference(report)})")
        axes.set_ylabel("Agreement on the test rows (%)")
        axes.set_xlim(left=0)

    return chart("Agreement by device time", draw, (400, 320))


def _tabulate_members(report: OptimizationReport) -> list[list[str]]:
    return [_variant_row(member, variant) for member in report["members"] for variant in member["variants"]]


def _tabulate_candidates(report: OptimizationReport) -> tuple[list[str], list[list[str]]]:
    """Return a table of evenly spaced candidates, with the chosen one and the one that ended the test."""
    candidates = report["candidates"]
    chosen = -1 if report["chosen"] is None else report["chosen"]
    stride = math.ceil(len(candidates) / _MAX_LISTED_CANDIDATES)
    columns = ["members", "result", "device time", "speedup", "agreement"]
    if "metric" in report:
        columns.append(get_metric_title(report["metric"]["name"]))
    rows = []
    for index, candidate in enumerate(candidates):
        if index % stride == 0 or index in (chosen, chosen + 1):
            rows.append(_candidate_row(candidate, is_chosen=index == chosen)[: len(columns)])
    return columns, rows


def _variant_row(member: MemberReport, variant: VariantReport) -> list[str]:
    figures = ["", ""]
    if "secondsPerRow" in variant:
        figures = [format_duration(variant["secondsPerRow"]), f"{variant['memoryBytes'] >> 20:,}"]
    remark = "chosen" if variant["name"] == member["variant"] else variant.get("skipped", "")
    if member["variant"] is None and variant is member["variants"][0]:
        remark = "the member is dropped"
    return [member["name"] if variant is member["variants"][0] else "", variant["name"], remark, *figures]


def _candidate_row(candidate: CandidateReport, *, is_chosen: bool) -> list[str]:
    metric = candidate.get("metric")
    return [
        _describe_members(candidate),
        "chosen" if is_chosen else _VERDICTS[candidate["verdict"]],
        "█" * max(1, round(_BAR_WIDTH / candidate["speedup"])),
        f"{candidate['speedup']:.2f}x",
        _format_share(candidate["agreement"]) if "agreement" in candidate else "",
        format_score(metric["name"], metric["optimized"]) if metric else "",
    ]


def _describe_members(candidate: CandidateReport) -> str:
    """Return the members with their precisions, and for later stages the share of the rows that reach them."""
    precisions = candidate["precisions"]
    cascade = candidate.get("cascade")
    shares = zip(cascade["stages"], cascade["reached"], strict=True) if cascade else [(list(precisions), 1.0)]
    stages: list[str] = []
    for stage, reached in shares:
        names = [f"{name} {precisions[name]}" for name in stage]
        if len(precisions) > _MAX_LISTED_MEMBERS:
            names = [f"{count} x {name}" for name, count in Counter(precisions[name] for name in stage).items()]
        stages.append(f"{reached:.0%} to {', '.join(names)}" if stages else ", ".join(names))
    return "; ".join(stages)


def _format_share(share: float) -> str:
    return f"{math.floor(share * 1e4 + 1e-6) / 1e4:.2%}"


def _list_details(report: OptimizationReport) -> Iterator[str]:
    for part, reason in report.get("notSearched", {}).items():
        yield f"Not searched ({part}): {reason}."
    rows = report["rows"]
    candidates = report["candidates"]
    if not candidates:
        return
    terms = {"tolerance": report["tolerance"], "rest": 1 - report["tolerance"]}
    conditions = (f"'{name}' {_MEASURES[measure].format(**terms)}" for name, measure in report["measures"].items())
    yield f"A row agrees with {_name_reference(report)} if {format_names(conditions)}."
    calibration = f"{rows['calibration']:,} to calibrate, " if rows["calibration"] else ""
    yield f"Rows: {calibration}{rows['search']:,} to search, {rows['test']:,} others to test."
    skipped = rows["test"] - candidates[0].get("rows", rows["test"])
    if skipped:
        yield f"{skipped:,} test rows have NaN in {_name_reference(report)}, and are not counted."
    if report["chosen"] is not None:
        yield (
            "Speeds are the members' device time, without the server's overhead. The members need "
            f"{report['memoryBytes'] >> 20:,} MiB instead of {report['fp32MemoryBytes'] >> 20:,}."
        )
    missed = next((x for x in candidates if x["verdict"] == "disagrees"), None)
    # The order comes from the search rows, so the next candidate may be slower on the test rows.
    is_faster = missed is not None and missed["speedup"] > report["speedup"]
    if missed is not None and is_faster and missed["agreementLowerBound"] > 0.5:
        more = f"--max-rows {rows['given']}" if sum(rows.values()) < 2 * rows["given"] else "more rows"
        remedy = f", or perhaps {more}" if missed["agreement"] > report["targetAgreement"] else ""
        yield f"{missed['speedup']:.2f}x needs about --agreement {missed['agreementLowerBound']:g}{remedy}."
