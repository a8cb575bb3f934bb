"""Renders the summary of a scoring run, and the objects of a scoring Job."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import yaml
from rich.text import Text

from ensemble_runtime.util.formatting import format_number
from ensemblectl.util.json_text import to_json
from ensemblectl.util.messages import format_duration


class _Dumper(yaml.SafeDumper):
    """Writes the embedded manifest as a literal block, so that it can be reviewed."""


_Dumper.add_representer(str, lambda to, x: to.represent_scalar("tag:yaml.org,2002:str", x, "|" if "\n" in x else None))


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


def format_objects(objects: Sequence[Mapping[str, Any]], *, as_json: bool) -> str:
    """Return Kubernetes objects in a form that `kubectl apply` reads."""
    if not as_json:
        return yaml.dump_all(objects, Dumper=_Dumper, sort_keys=False)
    document = objects[0] if len(objects) == 1 else {"apiVersion": "v1", "kind": "List", "items": objects}
    return to_json(document, 2) + "\n"
