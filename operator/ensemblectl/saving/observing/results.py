"""Calls `predict` on records of the sample, and compares its results."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

from ensemble_runtime.checks.results import PairedValues
from ensemble_runtime.checks.tolerances import FP32, Tolerance
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.programs.functions.project.entry import find_project_app
from ensemble_runtime.programs.functions.results.conversion import split_result
from ensemble_runtime.programs.functions.tensors.values import has_names
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.reading.plain_results import Result, find_family
from ensemblectl.saving.reading.sample import Sample
from ensemblectl.saving.running.plain import PlainEnsemble


def name_program() -> str:
    """Return the subject of a message about the user's code in this process."""
    return "function 'predict'" if find_project_app() is None else "the app"


def compute_results(
    plain: PlainEnsemble, function: Callable[[Any], Any], sample: Sample, rows: Sequence[int] | None = None
) -> list[Result]:
    """Return the result of each record, or only of these rows. Unless `predict` is batched, the sample has one.

    Raises:
        SaveError: The function fails.
    """
    layout = plain.definition.predict
    assert layout is not None
    plain.check_unsealed()
    takes_lists = layout.is_batched and not plain.definition.takes_frames
    argument = list(map(plain.make_record, sample.records)) if takes_lists else plain.make_argument(sample)
    try:
        with plain.watch_function(name_program()):
            result = function(argument)
        by_record = split_result(result, len(sample.records)) if layout.is_batched else [result]
        wanted = by_record if rows is None else [by_record[row] for row in rows]
        return [Result(value, is_named=has_names(value)).mask(plain.definition.varying) for value in wanted]
    except Exception as error:  # the user's code may raise anything
        raise SaveError(f"{name_program()} fails on `data`: {summarize_error(error)}") from error


def have_same_results(expected: Sequence[Result], actual: Sequence[Result]) -> bool:
    """Return whether two runs of a whole program agree. Its models round, so they get the tolerance of a member."""
    differing, _ = compare_results(expected, actual, FP32)
    return not differing


def compare_results(expected: Sequence[Result], actual: Sequence[Result], tolerance: Tolerance) -> tuple[int, float]:
    """Return the number of records that differ by more than rounding, and the largest difference in any float."""
    pairs: dict[tuple[str, str], PairedValues] = {}
    differing = set()
    for row, (result, other) in enumerate(zip(expected, actual, strict=True)):
        families = {name: find_family(values) for name, values in result.items()}
        if families != {name: find_family(values) for name, values in other.items()}:
            differing.add(row)
            continue
        for name, family in families.items():
            paired = pairs.setdefault((name, family), PairedValues(name, is_json=family == "json"))
            paired.add(row, result[name], other[name])
    largest = 0.0
    for paired in pairs.values():
        comparison = paired.compare(tolerance)
        differing.update(comparison.mismatched_rows)
        if math.isfinite(comparison.largest_difference):
            largest = max(largest, comparison.largest_difference)
    return len(differing), largest
