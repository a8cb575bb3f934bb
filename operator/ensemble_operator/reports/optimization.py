"""Renders the report of `ensemblectl optimize`, and the hint of `up` that the command exists."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

from rich.console import Group, RenderableType

from ensemble_operator.messages import format_names, format_number
from ensemble_operator.reports.evaluation import format_score, get_metric_title
from ensemble_operator.reports.terminal import titled_table
from ensemble_runtime.config import DeviceKind, Precision, RuntimeConfig
from ensemble_runtime.util.cpu_features import list_accelerated_precisions

Report = Mapping[str, Any]

_VERDICTS = {
    "passed": "passed",
    "disagrees": "bound below the target",
    "worse": "significantly worse on the labels",
    "failed": "a member failed",
    "untested": "not tested",
}
_MEASURES = {
    "class": "has the same class",
    "boxes": "has the same boxes (F1 of at least {rest:g} at IoU 0.5)",
    "cosine": "has a cosine similarity of at least {rest:g}",
    "value": "differs by at most {tolerance:g} standard deviations",
}
_MAX_LISTED_MEMBERS = 6
_MAX_HINT_RATE = 2000
"""An ensemble that serves more rows per second on each device is mostly call overhead, and would gain little."""


def render_optimization(report: Report) -> RenderableType:
    """Render the members' variants, the tested combinations and the conclusions."""
    variants = [_variant_row(member, variant) for member in report["members"] for variant in member["variants"]]
    tables = [titled_table("Members", ["member", "precision", "note", "ms/row", "MiB"], variants, left=3)]
    if report["candidates"]:
        metric = [get_metric_title(report["metric"]["name"])] if "metric" in report else []
        columns = ["precisions", "result", "speedup", "agreement", "lower bound", *metric]
        rows = [_candidate_row(candidate)[: len(columns)] for candidate in report["candidates"]]
        tables.append(titled_table("Combinations, in the order of testing", columns, rows, left=2))
    return Group(*tables, *_list_conclusions(report))


def _variant_row(member: Report, variant: Report) -> list[str]:

    figures = ["", ""]
    if "secondsPerRow" in variant:
        figures = [format_number(1e3 * variant["secondsPerRow"]), f"{variant['memoryBytes'] >> 20:,}"]
    remark = "chosen" if variant["name"] == member["variant"] else variant.get("skipped", "")
    return [member["name"] if variant is member["variants"][0] else "", variant["name"], remark, *figures]


def _candidate_row(candidate: Report) -> list[str]:
    names = list(candidate["precisions"].values())
    counted = [f"{count} x {name}" for name, count in Counter(names).items()]
    shares = [_format_share(candidate[key]) if key in candidate else "" for key in ("agreement", "agreementLowerBound")]
    metric = candidate.get("metric")
    return [
        ", ".join(names if len(names) <= _MAX_LISTED_MEMBERS else counted),
        _VERDICTS[candidate["verdict"]],
        f"{candidate['speedup']:.2f}x",
        *shares,
        format_score(metric["name"], metric["optimized"]) if metric else "",
    ]


def _format_share(share: float) -> str:
    return f"{math.floor(share * 1e4 + 1e-6) / 1e4:.2%}"


def _list_conclusions(report: Report) -> Iterator[str]:
    rows, candidates = report["rows"], report["candidates"]
    if not candidates:
        yield "No lower precision makes this ensemble clearly faster on this machine."
        return
    terms = {"tolerance": report["tolerance"], "rest": 1 - report["tolerance"]}
    conditions = (f"'{name}' {_MEASURES[measure].format(**terms)}" for name, measure in report["measures"].items())
    yield f"A row agrees with FP32 if {format_names(conditions)}."
    yield f"Rows: {rows['calibration']:,} to calibrate, {rows['search']:,} to search, {rows['test']:,} others to test."
    if skipped := rows["test"] - candidates[0].get("rows", rows["test"]):
        yield f"{skipped:,} test rows have NaN in FP32, and are not counted."
    if candidates[0]["verdict"] == "passed":
        yield (
            f"Result: {report['speedup']:.2f}x as fast as FP32, with {report['memoryBytes'] >> 20:,} MiB instead of "
            f"{report['fp32MemoryBytes'] >> 20:,}. At least {_format_share(report['agreementLowerBound'])} of rows "
            f"agree, with {report['confidence']:.0%} confidence."
        )
        if metric := report.get("metric"):
            scores = (format_score(metric["name"], metric[key]) for key in ("optimized", "fp32"))
            yield "On the labels, {} is {}, and {} in FP32.".format(get_metric_title(metric["name"]), *scores)
    else:
        yield f"Result: FP32. No faster combination is shown to reach an agreement of {report['targetAgreement']:g}."
    if missed := next((x for x in candidates if x["verdict"] == "disagrees"), None):
        more = f"--max-rows {rows['given']}" if sum(rows.values()) < 2 * rows["given"] else "more rows"
        remedy = f", or perhaps {more}" if missed["agreement"] > report["targetAgreement"] else ""
        if missed["agreementLowerBound"] > 0.5:
            yield f"{missed['speedup']:.2f}x needs about --agreement {missed['agreementLowerBound']:g}{remedy}."


def suggest_optimization(config: RuntimeConfig) -> str | None:
    """Return one line on the gain from `optimize`, if all members run in FP32 and the hardware could do better."""
    rate, kinds = config.predicted_rows_per_second or math.inf, {device.kind for device in config.devices}
    if any(member.precision is not Precision.FP32 for member in config.members):
        return None
    if DeviceKind.GPU in kinds:
        gain = "FP16 or BF16 may be faster on a GPU"
    elif DeviceKind.CPU in kinds and rate < _MAX_HINT_RATE * len(config.devices):
        can_quantize = any(member.can_quantize for member in config.members)
        if not (names := [name for name in list_accelerated_precisions() if can_quantize or name != "INT8"]):
            return None
        gain = f"on this CPU, neural networks run up to {4 if 'INT8' in names else 2} times as fast in {names[-1]}"
    else:
        return None
    return f"hint: {gain}; `ensemblectl optimize MANIFEST --data ROWS` tests that on your data"
