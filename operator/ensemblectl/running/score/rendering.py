"""Renders the summary of a scoring run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rich.text import Text

from ensemble_runtime.util.formatting import format_number
from ensemblectl.util.messages import format_duration


def render_scoring_summary(summary: Mapping[str, Any]) -> Text:
    """Return the row counts and the rate. The summary of a Job has only the numbers of scored and bad rows."""
    lines = []
    if "rowsRead" in summary:
        files = len(summary.get("files", ()))
        lines.append(f"rows read: {summary['rowsRead']:,}" + (f", from {files:,} files" if files > 1 else ""))
    lines.append(f"scored rows: {summary['rows']:,}, in {summary['out']}")
    if "seconds" in summary:
        rate = format_number(summary["rowsPerSecond"])
        planned_rate = summary["plannedRowsPerSecond"]
        plan = "" if planned_rate is None else f" (planned: {format_number(planned_rate)})"
        lines.append(f"this run took {format_duration(summary['seconds'])} at {rate} rows/s{plan}")
    if summary["badRows"]:
        lines.append(f"bad rows left out: {summary['badRows']:,}; the reasons are in {summary['errorFile']}")
    return Text("\n".join(lines))
