"""Summarizes predictions for the terminal, according to the kind of each output."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray
from rich.console import Group, RenderableType

from ensemble_runtime.checks.distributions import is_distribution
from ensemble_runtime.config import OutputKind, TensorSpec
from ensemble_runtime.util.formatting import format_number
from ensemblectl.clients.gateway.explanations import Explanations
from ensemblectl.clients.gateway.inference import is_ragged
from ensemblectl.clients.gateway.results import BOX_CLASS, BOX_SCORE, find_output_spec, get_class_name, remove_padding
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.util.reports.terminal import titled_table

Arrays = Mapping[str, NDArray[Any]]
_MAX_ROWS = 20
_MAX_VALUES = 10
_MAX_CHARACTERS = 60
_TOP_CLASSES = 3
_TOP_COLUMNS = 3
_MAP_KINDS = (OutputKind.LABEL, OutputKind.UNCERTAINTY, OutputKind.MULTI_LABEL)


def render_predictions(
    outputs: Arrays, names: Sequence[str], server: ServedModel, explanations: Explanations | None = None
) -> RenderableType:
    """Return a table of the first rows."""

    def format_cell(name: str, row: int) -> str:
        spec = find_output_spec(name, server)
        is_summary = outputs[name].dtype.kind == "U" and spec is not None and not spec.text
        if is_summary:
            return str(outputs[name][row])
        classes = server.classes.get(spec.of if spec and spec.of else name.partition("@")[0], ())
        batch = outputs[name][row][np.newaxis] if is_ragged(outputs[name]) else outputs[name][row : row + 1]
        return format_row(batch, spec, classes)

    total = len(next(iter(outputs.values())))
    rows = [
        [names[i] if names else str(i), *(format_cell(name, i) for name in outputs)]
        for i in range(min(total, _MAX_ROWS))
    ]
    headings = [_format_heading(name, values) for name, values in outputs.items()]
    if explanations is not None:
        headings.append("largest contributions")
        for index, row in enumerate(rows):
            row.append(_format_explanation(explanations, index))
    table = titled_table(f"{total} rows", ["row", *headings], rows)
    return table if total <= _MAX_ROWS else Group(table, f"and {total - _MAX_ROWS} more rows; -o json prints them all")


def _format_explanation(explanations: Explanations, row: int) -> str:
    values = explanations.values[row]
    largest = (-np.abs(values)).argsort(kind="stable")[:_TOP_COLUMNS]
    listed = ", ".join(f"{explanations.columns[index]} {values[index]:+.3g}" for index in largest)
    return listed if explanations.classes is None else f"to {explanations.classes[row]}: {listed}"


def _format_heading(name: str, values: NDArray[Any]) -> str:
    """Point out an output that has the members' name for their logits, although the ensemble returns probabilities."""
    may_be_logits = "logit" in name.lower() and values.dtype.kind == "f" and values.ndim == 2
    if may_be_logits and is_distribution(values):
        return f"{name} (probabilities)"
    return name


def format_row(batch: NDArray[Any], spec: TensorSpec | None, classes: Sequence[str]) -> str:
    """Summarize the only row of `batch` according to the kind of its output."""
    if np.ma.is_masked(batch):
        return ""
    row, kind = np.asarray(batch)[0, ...], spec and spec.kind
    if spec is None or kind is None or (row.dtype.kind == "f" and np.isnan(row).any()):
        return _format_scores(row, classes) if _has_many_scores(row, classes) else _format_values(row)
    if kind is OutputKind.DETECTION:
        boxes = remove_padding(row)
        listed = [
            f"{get_class_name(int(x[BOX_CLASS]), classes)} {x[BOX_SCORE]:.2f} ({_format_values(x[:BOX_SCORE])})"
            for x in boxes[:_TOP_CLASSES]
        ]
        more = ["..."] if len(boxes) > len(listed) else []
        return ", ".join([f"{len(boxes)} box{'' if len(boxes) == 1 else 'es'}", *listed, *more])
    if kind is OutputKind.SEGMENTATION or (row.ndim > 1 and kind in _MAP_KINDS):
        return _format_map(row, spec, classes)
    if spec.has_probabilities:
        return _format_classes(row, spec, classes)
    if kind is OutputKind.QUANTILES and row.shape == (len(spec.quantiles or ()),):
        return ", ".join(f"q{level:g} {_format_value(x)}" for level, x in zip(spec.quantiles or (), row, strict=True))
    if kind is OutputKind.MEAN_VARIANCE and row.shape == (2,):
        return f"mean {_format_value(row[0])}, {spec.spread or 'variance'} {_format_value(row[1])}"
    return _format_values(row)


def _has_many_scores(row: NDArray[Any], classes: Sequence[str]) -> bool:
    """Return whether an output without a kind holds class scores, and too many to print them all."""
    if row.ndim != 1 or len(row) <= _MAX_VALUES or row.dtype.kind not in "fiu" or np.isnan(row).any():
        return False
    return len(row) == len(classes) or (row.dtype.kind == "f" and is_distribution(row))


def _format_classes(row: NDArray[Any], spec: TensorSpec, classes: Sequence[str]) -> str:
    """Return the top classes of a row with their probabilities, or the top class of each of its first tokens."""
    if row.ndim > 1:
        names = [get_class_name(index, classes) for index in row.argmax(axis=spec.axis_index).ravel().tolist()]
        return ", ".join(names[:_MAX_VALUES]) + (", ..." if len(names) > _MAX_VALUES else "")
    if spec.kind is OutputKind.MULTI_LABEL:
        return _format_scores(row.ravel(), classes, at_least=int((row > 0.5).sum()))
    scores = np.array([1 - row.item(), row.item()]) if row.size == 1 else row
    return _format_scores(scores, classes)


def _format_scores(scores: NDArray[Any], classes: Sequence[str], at_least: int = 0) -> str:
    highest = (-scores).argsort(kind="stable")[: max(_TOP_CLASSES, min(at_least, _MAX_VALUES))]
    if len(scores) <= _TOP_CLASSES:  # all are shown, so each keeps its place from row to row
        highest.sort()
    entries = [f"{_format_value(get_class_name(index, classes))} {_format_value(scores[index])}" for index in highest]
    separator = "; " if any("," in name for name in classes) else ", "  # ImageNet has "bell cote, bell cot"
    return separator.join(entries)


def _format_map(row: NDArray[Any], spec: TensorSpec, classes: Sequence[str]) -> str:
    """Summarize a mask by the share of its largest classes, or an uncertainty map by its mean and maximum."""
    size = "x".join(map(str, row.shape))
    if spec.kind is OutputKind.UNCERTAINTY:
        return f"{size}: mean {_format_value(row.mean())}, max {_format_value(row.max())}"
    if spec.kind is OutputKind.MULTI_LABEL:
        shares = np.moveaxis(row > 0.5, spec.axis_index, 0).reshape(row.shape[spec.axis_index], -1).mean(axis=1)
        labels = np.arange(len(shares))
    else:
        mask = row if spec.labels else row > 0.5 if spec.has_sigmoid else row.argmax(axis=spec.axis_index)
        labels, counts = np.unique(mask, return_counts=True)
        shares = counts / mask.size
    has_names = spec.kind is not OutputKind.LABEL or not all(name.lstrip("-").isdecimal() for name in classes)
    known = classes if (has_names and not spec.has_sigmoid) or spec.kind is OutputKind.MULTI_LABEL else ()
    largest = (-shares).argsort(kind="stable")[:_MAX_VALUES]
    return f"{size}: " + ", ".join(
        f"{labels[i] if spec.text else get_class_name(int(labels[i]), known)} {shares[i]:.1%}" for i in largest
    )


def _format_values(row: NDArray[Any]) -> str:
    values = [_format_value(value) for value in row.reshape(-1)[:_MAX_VALUES].tolist()]
    return " ".join(values) + (" ..." if row.size > _MAX_VALUES else "")


def _format_value(value: float | str) -> str:
    if not isinstance(value, str):
        return format_number(float(value))
    return value if len(value) <= _MAX_CHARACTERS else f"{value[: _MAX_CHARACTERS - 3]}..."
