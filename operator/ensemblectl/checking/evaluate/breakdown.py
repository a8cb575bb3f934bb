"""Converts the breakdown of a score into the entries of a report. A class without a name is named by its index."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from ensemble_runtime.models.evaluation.breakdown import Breakdown
from ensemblectl.checking.evaluate.report import ClassReport, WorstRowEntry


def describe_classes(breakdown: Breakdown, names: Sequence[str]) -> list[ClassReport]:
    """Return the scores of each class."""
    classes = []
    for result in breakdown.classes:
        name = _name_class(result.index, names)
        entry = ClassReport(index=result.index, name=name, support=result.support, metrics=_keep_defined(result.scores))
        if result.mistaken_for is not None:
            other, count = result.mistaken_for
            entry["mistakenFor"] = {"name": _name_class(other, names), "count": count}
        classes.append(entry)
    return classes


def describe_worst_rows(breakdown: Breakdown, names: Sequence[str]) -> list[WorstRowEntry]:
    """Return the rows with the worst predictions."""

    def name_all(values: Sequence[float]) -> list[str] | list[float]:
        is_regression = not breakdown.classes
        return list(values) if is_regression else [_name_class(value, names) for value in values]

    return [
        WorstRowEntry(
            row=worst.row,
            label=name_all(worst.label),
            prediction=name_all(worst.prediction),
            metrics=_keep_defined(worst.scores),
        )
        for worst in breakdown.worst_rows
    ]


def _name_class(index: float, names: Sequence[str]) -> str:
    return names[int(index)] if 0 <= index < len(names) else str(int(index))


def _keep_defined(scores: Mapping[str, float]) -> dict[str, float]:
    return {name: float(score) for name, score in scores.items() if math.isfinite(score)}
