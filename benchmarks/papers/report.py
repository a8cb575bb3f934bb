"""Renders the outcomes as one HTML file, with a chart and a table for each part."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from html import escape
from typing import TYPE_CHECKING

from benchmarks.papers.experiment import TOLERANCE, Measurement
from benchmarks.papers.runner import Outcome
from ensemblectl.util.reports.html import ACCENT, MUTED, PRIMARY, SECONDARY, chart, html_page, round_figure, table

if TYPE_CHECKING:
    from matplotlib.axes import Axes

REHEARSAL_NOTICE = (
    "This rehearsal measures no GPU. It runs tiny models on a CPU behind a stub of the CUDA driver, to show that the "
    "benchmark works. Its speeds, predictions and memory figures mean nothing."
)
_INTRO = "These are the experiments of both papers, with our own models, on the GPUs of this machine."
_LEGEND = (
    "A difference is the largest one between a variant's outputs and the reference, relative to the reference's "
    f"largest value. A variant fails above {TOLERANCE}."
)
_COLORS = (MUTED, SECONDARY, PRIMARY, "#4f9d69")
_LOG_CHARACTERS = 8000
_STYLE = "pre{white-space:pre-wrap;overflow-wrap:anywhere;font-size:.8rem}tbody th{white-space:nowrap}"


def render_report(
    outcomes: Sequence[Outcome], pending: Sequence[str], environment: Mapping[str, str], *, is_rehearsal: bool
) -> str:
    """Return the page. `pending` has the names of the parts that have not run."""
    statuses = [[outcome.part.name, format_status(outcome), f"{outcome.seconds:.0f}"] for outcome in outcomes]
    statuses += [[name, "not run", ""] for name in pending]
    sections = [("Parts", _render_table(["part", "status", "seconds"], statuses))]
    sections += [(outcome.part.title, _render_part(outcome)) for outcome in outcomes]
    sections.append(("Environment", _render_table(["item", "value"], list(environment.items()))))
    if is_rehearsal:
        return html_page("Rehearsal without a GPU", REHEARSAL_NOTICE, sections, [_LEGEND], _STYLE)
    return html_page("Both papers on GPUs", _INTRO, sections, [_LEGEND], _STYLE)


def format_status(outcome: Outcome) -> str:
    return f"failed: {'; '.join(outcome.failures)}" if outcome.failures else "completed"


def _render_part(outcome: Outcome) -> str:
    blocks = [f"<p>{escape(outcome.part.method)}</p>"]
    if any(row.measured for row in outcome.measurements):
        height = 110 + 16 * len(_list_cases(outcome)) * (len(outcome.part.variants) + 1)
        blocks.append(chart(outcome.part.title, partial(_draw_bars, outcome), (640, height)))
    if outcome.measurements:
        blocks.append(_render_table(*tabulate(outcome)))
    if outcome.failures:
        log = escape(outcome.log[-_LOG_CHARACTERS:])
        blocks.append(f"<details><summary>The end of its log</summary><pre>{log}</pre></details>")
    return "".join(blocks)


def tabulate(outcome: Outcome) -> tuple[list[str], list[list[str]]]:
    """Return the header and the rows of a part's table."""
    part = outcome.part
    cases = _list_cases(outcome)
    rows = sorted(outcome.measurements, key=lambda row: (cases.index(row.case), part.variants.index(row.variant)))
    measured = {(row.case, row.variant): row.measured for row in rows}
    columns: dict[str, None] = {}
    for row in rows:
        columns |= {column: None for column, text in row.details.items() if text}

    lines = []
    for row in rows:
        ratios = [_format_ratio(row.measured, measured.get((row.case, baseline))) for baseline in part.baselines]
        figures = [_format_figure(row.predicted), "failed" if row.failure else _format_figure(row.measured)]
        difference = "" if row.difference is None else f"{row.difference:.1e}"
        details = [row.details.get(column, "") for column in columns]
        lines.append([row.case, row.variant, *figures, *ratios, difference, *details])
    ratio_columns = [f"ratio to {baseline}" for baseline in part.baselines]
    header = ["case", "variant", f"predicted {part.unit}", f"measured {part.unit}", *ratio_columns, "difference"]
    return [*header, *columns], lines


def _draw_bars(outcome: Outcome, axes: Axes) -> None:
    """Draw a group of bars for each case, and mark the predictions on them."""
    variants = outcome.part.variants
    cases = _list_cases(outcome)
    group_height = len(variants) + 1

    def locate(row: Measurement) -> int:
        return cases.index(row.case) * group_height + variants.index(row.variant)

    measured = [row for row in outcome.measurements if row.measured]
    for variant, color in zip(variants, _COLORS, strict=False):
        rows = [row for row in measured if row.variant == variant]
        if rows:
            axes.barh(list(map(locate, rows)), [row.measured for row in rows], color=color, label=variant)
    rows = [row for row in outcome.measurements if row.predicted]
    if rows:
        axes.plot([row.predicted for row in rows], list(map(locate, rows)), "D", color=ACCENT, label="predicted")

    axes.set_yticks([index * group_height + (len(variants) - 1) / 2 for index in range(len(cases))], cases)
    axes.set_ylim(len(cases) * group_height - 1, -1)
    axes.grid(visible=False, axis="y")
    axes.set_xlabel(outcome.part.unit)
    if outcome.part.unit == "ms":  # the models' latencies span orders of magnitude
        axes.set_xscale("log")
        axes.set_xlim(left=axes.get_xlim()[0] / 10)
        axes.xaxis.set_major_formatter("{x:g}")
        axes.tick_params(axis="x", which="minor", labelbottom=False)


def _list_cases(outcome: Outcome) -> list[str]:
    return list(dict.fromkeys(row.case for row in outcome.measurements))


def _format_figure(value: float | None) -> str:
    return "" if value is None else round_figure(value)


def _format_ratio(value: float | None, baseline: float | None) -> str:
    return f"{value / baseline:.2f}" if value and baseline else ""


def _render_table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    return table(header, [list(map(escape, row)) for row in rows])
