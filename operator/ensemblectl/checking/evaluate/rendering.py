"""Renders an evaluation as terminal tables and as a self-contained HTML report."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from html import escape
from typing import TYPE_CHECKING, NamedTuple

from rich.console import Group, RenderableType

from ensemble_runtime.errors import DataError
from ensemble_runtime.util.formatting import format_number
from ensemblectl.checking.evaluate.breakdown_rendering import STYLE, render_breakdown, render_breakdown_html
from ensemblectl.checking.evaluate.report import (
    EvaluationReport,
    MemberScores,
    Scores,
    Subset,
    TunedCascade,
    VariantScore,
)
from ensemblectl.util.messages import format_duration
from ensemblectl.util.reports.html import ACCENT, MUTED, PRIMARY, SECONDARY, chart, figures, html_page, table
from ensemblectl.util.reports.terminal import titled_table

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.axis import Axis

Table = tuple[str, list[str], list[list[str]]]
"""The title, the column headers and the rows."""


class _Display(NamedTuple):
    title: str
    higher_is_better: bool
    is_percentage: bool = False


_METRICS = {
    "accuracy": _Display("accuracy", True, True),
    "auc": _Display("AUC", True),
    "logLoss": _Display("log loss", False),
    "brierScore": _Display("Brier score", False),
    "f1Micro": _Display("micro F1", True),
    "f1Macro": _Display("macro F1", True),
    "meanAveragePrecision": _Display("mAP", True),
    "meanAveragePrecision50": _Display("mAP50", True),
    "rootMeanSquaredError": _Display("RMSE", False),
    "meanAbsoluteError": _Display("MAE", False),
    "negativeLogLikelihood": _Display("NLL", False),
    "pinballLoss": _Display("pinball loss", False),
    "dice": _Display("Dice", True),
    "iou": _Display("IoU", True),
    "calibrationError": _Display("calibration error", False, True),
    "agreement": _Display("agreement", True, True),
    "distance": _Display("RMS distance", False),
    "cosineSimilarity": _Display("cosine similarity", True),
    "similarityCorrelation": _Display("similarity correlation", True),
}
_MAX_SUBSETS = 12
_MAX_NAME_LENGTH = 18
_MAX_CASCADE_COST = 0.95
"""An exact cascade is mentioned if it needs less than this share of the device time."""


def parse_metric(text: str) -> str:
    """Return the JSON name of a metric that is given by that name or by its title, in any case.

    Raises:
        DataError: There is no such metric.
    """
    known = {"f1": "f1Micro", "pinball": "pinballLoss"}
    known |= {x.lower().replace(" ", ""): name for name, shown in _METRICS.items() for x in (name, shown.title)}
    if (name := known.get(re.sub(r"[\W_]", "", text.lower()))) is None:
        raise DataError(f"--metric: got '{text}', expected one of {', '.join(_METRICS)}")
    return name


def _display(name: str) -> _Display:
    return _METRICS.get(name) or _Display(f"coverage of {name.removeprefix('coverage')}% interval", True, True)


def _title(report: EvaluationReport) -> str:
    return _display(report["measure"]).title


def _capitalize(text: str) -> str:
    return text if text.startswith("mAP") else text[0].upper() + text[1:]


def get_metric_title(name: str) -> str:
    """Return the title of a metric."""
    return _display(name).title


def format_score(name: str, value: float) -> str:
    """Format a value of a metric."""
    shown = _display(name)
    if shown.is_percentage:
        return f"{value:.1%}"
    return f"{value:.3f}" if shown.higher_is_better or 0.1 <= abs(value) < 10 else format_number(value)


def _format_variant(report: EvaluationReport, variant: VariantScore | None) -> str:
    """Format the score of a changed ensemble, with a mark if the change is not significant."""
    return "" if variant is None else format_score(report["measure"], variant["score"]) + " ~" * variant["withinChance"]


def _scores(report: EvaluationReport, entry: Scores) -> dict[str, float]:
    """Return all metrics of the ensemble or a member, the main one first."""
    calibration = {"calibrationError": entry["calibrationError"]} if "calibrationError" in entry else {}
    return {report["measure"]: entry["score"], **entry.get("metrics", {}), **calibration}


def has_better_weights(report: EvaluationReport) -> bool:
    """Return whether the fitted weights are significantly better than the manifest's."""
    weights = report.get("weights")
    if weights is None or weights["withinChance"]:
        return False
    gain = weights["score"] - report["ensemble"]["score"]
    return bool(gain > 0 if _display(report["measure"]).higher_is_better else gain < 0)


def render_evaluation(report: EvaluationReport) -> RenderableType:
    """Render the members' scores, the Pareto frontier, the cascades, the classes and the conclusions."""
    tables = [_members_table(report), _frontier_table(report), _cascades_table(report)]
    shown = (titled_table(*parts) for parts in tables if parts[2])
    return Group(*shown, *render_breakdown(report), _describe_result(report), *_conclusions(report))


def _describe_result(report: EvaluationReport) -> str:
    """Compare the ensemble with its best member."""
    name, rows = report["measure"], f"{report['rows']:,} rows of output '{report['output']}'"
    if not report["members"]:  # a log of merged items
        return f"The ensemble's {_title(report)} is {format_score(name, report['ensemble']['score'])} on {rows}."
    best = (max if _display(name).higher_is_better else min)(report["members"], key=lambda member: member["score"])
    own = format_score(name, best["score"])
    if not report["labelled"]:
        return f"Member {best['name']} is closest to the ensemble on {rows} ({_title(report)} {own}; no labels)."
    whole = format_score(name, report["ensemble"]["score"])
    return f"The ensemble's {_title(report)} is {whole} on {rows}; the best member, {best['name']}, has {own}."


def _conclusions(report: EvaluationReport) -> Iterator[str]:
    """Yield the conclusions of an evaluation, one paragraph each."""
    yield from _describe_baseline(report)
    if report.get("nanRows"):
        yield f"Rows with a NaN result are excluded from all scores: {report['nanRows']:,}."
    if has_better_weights(report):
        weights = report["weights"]
        chosen = ", ".join(f"{name} {count}" for name, count in weights["members"].items())
        yield (
            f"The weights {chosen} with rule {weights['rule']} reach a cross-validated {_title(report)} of "
            f"{format_score(report['measure'], weights['score'])}; --write stores them in the manifest."
        )
    elif report.get("weights"):
        yield "The fitted weights are not significantly better than the current ones."
    if "weightsSkipped" in report:
        yield f"No weights were fitted: {report['weightsSkipped']}."
    if "subsetsSkipped" in report:
        yield f"No subsets or weights were evaluated: {report['subsetsSkipped']}."
    whole, count = report["ensemble"]["secondsPerRow"], len(report["members"])
    equal = (s for s in report.get("frontier", ()) if s["withinChance"] and len(s["members"]) < count)
    if report["labelled"] and whole and (subset := next(equal, None)):
        yield (
            f"Using only {' + '.join(subset['members'])} saves {1 - subset['secondsPerRow'] / whole:.0%} of the "
            f"device time, with no significant change in {_title(report)}."
        )
    if "rows" in report["disagreement"] and report.get("kind") not in ("Segmentation", "Detection"):
        yield f"All members agree on {1 - report['disagreement']['rows']:.1%} of the rows."
    yield from _describe_cascades(report)
    if any("without" in member for member in report["members"]):
        yield "A score marked ~ is within two standard errors of the full ensemble's."


def _describe_baseline(report: EvaluationReport) -> Iterator[str]:
    baseline = report.get("baseline")
    if baseline is None:
        return
    measure = baseline["comparison"]["measure"]
    similarity = format_score(measure, baseline["comparison"]["score"])
    yield f"Compared with the baseline's logged responses, the ensemble's {get_metric_title(measure)} is {similarity}."
    if not report["labelled"]:
        return
    name = report["measure"]
    own = report["ensemble"]["score"]
    is_better = (own > baseline["score"]) == _display(name).higher_is_better
    verdict = "significantly better" if is_better else "significantly worse"
    if baseline["withinChance"]:
        verdict = "not significantly different"
    scores = f"{format_score(name, own)}, and the baseline's {format_score(name, baseline['score'])}"
    yield f"Its {_title(report)} is {scores}: the ensemble is {verdict}."


def _describe_cascades(report: EvaluationReport) -> Iterator[str]:
    whole, count = report["ensemble"]["secondsPerRow"], len(report["members"])
    if (cascade := report.get("cascade")) is not None and cascade["secondsPerRow"] < _MAX_CASCADE_COST * whole:
        yield (
            f"An exact cascade (combination.cascade: {{sameAnswer: Always}}) would run {cascade['membersPerRow']:.1f} "
            f"of {count} members per row and use {cascade['secondsPerRow'] / whole:.0%} of the device time."
        )
        if "refused" in cascade:
            yield f"This manifest does not allow a cascade: {cascade['refused']}."
        else:
            yield "`ensemblectl optimize --search all` tunes a cascade together with precisions and members to drop."
    if "cascadeSkipped" in report:
        yield f"No cascade was fitted: {report['cascadeSkipped']}."
    if (wanted := report.get("wanted")) is None:
        return
    if "rowsNeeded" in wanted:
        yield f"An agreement of {wanted['agreement']:g} needs {wanted['rowsNeeded']:,} rows, not {report['rows']:,}."
        return
    stages = ", then ".join(" + ".join(stage) for stage in wanted["stages"])
    accuracy = " and no significant loss of accuracy" if wanted["keepsAccuracy"] else ""
    yield (
        f"A cascade with an agreement of {wanted['agreement']:g}{accuracy} runs {wanted['membersPerRow']:.1f} of "
        f"{count} members per row: {stages}, with {wanted['thresholdsOf'].lower()} thresholds; --write stores it."
    )


def _members_table(report: EvaluationReport) -> Table:
    names = list(_scores(report, report["ensemble"]))
    columns = ["model", *(get_metric_title(name) for name in names), f"{_title(report)} without it", "time per row"]
    rows = []
    ensemble: MemberScores = {"name": "ensemble", **report["ensemble"]}
    for entry in (ensemble, *report["members"]):
        scores, without = _scores(report, entry), _format_variant(report, entry.get("without"))
        cells = (format_score(name, scores[name]) if name in scores else "" for name in names)
        rows.append([entry["name"], *cells, without, format_duration(entry["secondsPerRow"])])
    if not report["ensemble"]["secondsPerRow"]:
        columns, rows = columns[:-1], [row[:-1] for row in rows]
    if not report["members"]:
        position = 1 + len(names)
        columns.pop(position)
        rows[0].pop(position)
    title = f"Scores on {report['rows']:,} rows" + ("" if report["labelled"] else ", against the ensemble")
    return title, columns, rows


def _format_cost(report: EvaluationReport, entry: Subset | TunedCascade) -> str:
    return f"{entry['secondsPerRow'] / (report['ensemble']['secondsPerRow'] or 1.0):.0%}"


def _frontier_table(report: EvaluationReport) -> Table:
    subsets = report.get("frontier", ())[-_MAX_SUBSETS:]
    rows = [[" + ".join(s["members"]), _format_variant(report, s), _format_cost(report, s)] for s in subsets]
    return "Best subsets for their cost (Pareto frontier)", ["members", _title(report), "device time"], rows


def _cascades_table(report: EvaluationReport) -> Table:
    rows = [
        [
            f"{cascade['agreement']:g}",
            f"{cascade['membersPerRow']:.1f} of {len(report['members'])}",
            _format_cost(report, cascade),
            _format_variant(report, cascade),
            cascade["thresholdsOf"].lower(),
        ]
        for cascade in report.get("cascades", ())
    ]
    columns = ["target", "members per row", "device time", _title(report), "confidence"]
    return "Cascades by target agreement with the full ensemble", columns, rows


def render_evaluation_html(name: str, report: EvaluationReport, thumbnails: Mapping[str, bytes] | None = None) -> str:
    """Render an evaluation as HTML. `thumbnails` has JPEG images of the worst files, by name."""
    scores = _scores(report, report["ensemble"]) if report["labelled"] else {}
    summary = figures((_capitalize(_display(key).title), format_score(key, value), "") for key, value in scores.items())
    conclusions = "".join(f"<p>{escape(sentence)}</p>" for sentence in _conclusions(report))
    sections = [("Summary", summary + conclusions)]
    if report["members"]:
        sections.append(("Members", _scores_chart(report) + _to_html(_members_table(report))))
    sections += render_breakdown_html(report, thumbnails or {})
    if report.get("frontier"):
        tables = "".join(_to_html(parts) for parts in (_frontier_table(report), _cascades_table(report)) if parts[2])
        sections.append((f"{_capitalize(_title(report))} by cost", frontier_chart(report) + tables))
    if "calibration" in report["ensemble"]:
        sections.append(("Calibration", _calibration_chart(report["ensemble"]["calibration"])))
    if len(report["members"]) > 1:
        sections.append(("Disagreement between members", _disagreement_matrix(report)))
    return html_page(f"Evaluation of {name}", _describe_result(report), sections, style=STYLE)


def _to_html(parts: Table) -> str:
    title, columns, rows = parts
    return table(columns, ([escape(cell) for cell in row] for row in rows), title)


def _label_score_axis(report: EvaluationReport, axis: Axis) -> None:
    from matplotlib.ticker import MaxNLocator

    shown = _display(report["measure"])
    unit, better = " (%)" if shown.is_percentage else "", "higher" if shown.higher_is_better else "lower"
    axis.set_label_text(f"{_capitalize(shown.title)}{unit}, {better} is better")
    axis.set_major_locator(MaxNLocator(4, steps=[1, 2, 5, 10]))
    axis.set_major_formatter(lambda value, _: f"{value * (100 if shown.is_percentage else 1):,.6g}")


def _scores_chart(report: EvaluationReport) -> str:
    """Plot the score of each member alone, and of the ensemble without it."""
    members = report["members"]

    def draw(axes: Axes) -> None:
        axes.axvline(report["ensemble"]["score"], color=MUTED, linestyle="--", label="full ensemble")
        axes.plot([m["score"] for m in members], range(len(members)), "o", color=PRIMARY, ms=8, label="member alone")
        if without := [m["without"]["score"] for m in members if "without" in m]:
            axes.plot(without, range(len(without)), "x", color=ACCENT, ms=8, mew=2, label="ensemble without it")
        axes.set_yticks(range(len(members)), [_truncate(member["name"]) for member in members])
        axes.set_ylim(len(members) - 0.5, -0.5)
        _label_score_axis(report, axes.xaxis)

    return chart("Scores of the ensemble and its members", draw, (400, 105 + 24 * len(members)))


def frontier_chart(report: EvaluationReport) -> str:
    """Plot the scores of the best subsets and of the cascades against their device time."""
    whole = report["ensemble"]

    def draw(axes: Axes) -> None:
        for entries, marker, colour, label in (
            (report["frontier"], "o-", PRIMARY, "best subsets"),
            (report.get("cascades"), "^", ACCENT, "cascades"),
            ([whole], "D", MUTED, "full ensemble"),
        ):
            if entries:
                costs = [100 * entry["secondsPerRow"] / (whole["secondsPerRow"] or 1.0) for entry in entries]
                axes.plot(costs, [entry["score"] for entry in entries], marker, color=colour, label=label)
        axes.set_xlabel("Device time (% of the full ensemble)")
        axes.set_xlim(left=0)
        _label_score_axis(report, axes.yaxis)

    return chart("Score by device time", draw, (400, 320))


def _calibration_chart(bins: Sequence[Sequence[float]]) -> str:
    def draw(axes: Axes) -> None:
        confidence, accuracy, shares = ([100 * value for value in column] for column in zip(*bins, strict=True))
        axes.plot((0, 100), (0, 100), "--", color=MUTED, label="perfect calibration")
        sizes = [20 + 3 * share for share in shares]
        axes.scatter(confidence, accuracy, sizes, SECONDARY, edgecolors=PRIMARY, clip_on=False, label="ensemble")
        axes.set(xlabel="Confidence (%)", ylabel="Accuracy (%)")

    caption = "<p>Larger points hold more rows. Points below the line are overconfident.</p>"
    return chart("Accuracy by confidence", draw, (400, 300)) + caption


def _disagreement_matrix(report: EvaluationReport) -> str:
    """Render pairwise disagreement as a table, darker for higher values."""
    names, found = [member["name"] for member in report["members"]], report["disagreement"]
    measure = found.get("measure", "agreement")
    most = max(max(row) for row in found["pairs"]) or 1.0
    lines = [
        [
            escape(name),
            *(
                f'<div style="padding:0 .4rem;background:rgba(40,90,160,{0.4 * value / most:.2f})">'
                f"{'' if other == name else format_score(measure, value)}</div>"
                for other, value in zip(names, row, strict=True)
            ),
        ]
        for name, row in zip(names, found["pairs"], strict=True)
    ]
    shown = _display(measure)
    caption = f"1 − {shown.title}" if shown.higher_is_better else shown.title
    return table(["member", *map(_truncate, names)], lines, f"{caption}, for each pair")


def _truncate(name: str) -> str:
    """Shorten a name in the middle, because names of folds differ at the end."""
    half = _MAX_NAME_LENGTH // 2
    return name if len(name) <= _MAX_NAME_LENGTH else f"{name[: half - 1]}…{name[-half:]}"
