"""Rejects code whose result is random or depends on the other rows. A server forms other batches than the sample."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import cycle, islice
from typing import Any

import numpy as np

from ensemble_runtime.compare import tolerances
from ensemble_runtime.compare.outputs import relative_difference
from ensemble_runtime.functions.columns import get_null
from ensemble_runtime.functions.layout import Form, Record
from ensemble_runtime.functions.structures import find_form, to_array
from ensemble_runtime.transforms.base import Array
from ensemblectl.saving.columns import identify_null
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.plain import Flat, PlainEnsemble, Result, Run
from ensemblectl.saving.probes import MAX_PROBED_COLUMNS
from ensemblectl.saving.sample import Sample, can_hold_null

_REPETITIONS = 16
"""A flip with a probability of one half goes unnoticed once in 65,000 saves."""
_MEMBER_ROWS = 4
_ROUNDING = 1e-5
"""A matrix product may round one row differently in another batch."""
_CONSTANTS_REMEDY = (
    "compute statistics and categories once from the training data, as in `fillna(train_means)`, a fitted encoder, or "
    "`get_dummies(df).reindex(columns=train_columns, fill_value=0)`"
)


def check_repeatable(plain: PlainEnsemble, runs: Sequence[Run]) -> None:
    """Raise `SaveError` if a function or a member returns another result for the same arguments."""
    definition = plain.definition
    remedy = "remove random augmentation and dropout, or derive the seed from the record"
    for run in islice(cycle(runs), _REPETITIONS):
        for function, before, again in zip(
            definition.functions, run.arguments, plain.preprocess(run.sample), strict=True
        ):
            if not _is_same_value(before, again):
                raise SaveError(f"function '{function.name}' is random: it returns other values each time; {remedy}")
        if not _are_same_results(run.results, plain.combine(run.sample, run.outputs)):
            raise SaveError(f"function 'combine' is random: it returns other values each time; {remedy}")
    for model in definition.models:
        if not is_same_output(runs[0].outputs[model.name], plain.predict(model, runs[0].arguments[model.function])):
            raise SaveError(f"member '{model.name}' is random: it returns other values each time; {remedy}")


def check_rows_independent(plain: PlainEnsemble, sample: Sample, layout: Record) -> None:
    """Raise `SaveError` if a batched function returns something else for a record alone than among others."""
    # The repeated record exposes counts of values.
    together = plain.run(sample.append(sample.take([0])))
    for row in range(len(sample.records)):
        _check_row(plain, together, row, runs_members=row < _MEMBER_ROWS)

    nulls = {column.name: get_null(column) for column in layout.columns}
    nulls = {name: null for name, null in nulls.items() if can_hold_null(sample.frame[name].dtype)}
    if nulls and not _try_missing_values(plain, sample, nulls):
        for name in islice(nulls, MAX_PROBED_COLUMNS):
            _try_missing_values(plain, sample, {name: nulls[name]})


def _try_missing_values(plain: PlainEnsemble, sample: Sample, nulls: dict[Any, Any]) -> bool:
    """Check a record with missing values, and return False if the ensemble does not accept them."""
    probe = sample.change_first(nulls)
    try:
        together = plain.run(sample.append(probe))
        plain.preprocess(probe)
    except SaveError:
        return False
    _check_row(plain, together, len(sample.records), runs_members=False)
    return True


def _check_row(plain: PlainEnsemble, together: Run, row: int, *, runs_members: bool) -> None:
    definition = plain.definition
    record = together.sample.take([row])
    try:
        alone = plain.preprocess(record)
    except SaveError as error:
        raise SaveError(f"{error}. It works among other records, so it depends on them; {_CONSTANTS_REMEDY}") from error
    padded = set()
    for index, function in enumerate(definition.functions):
        among_others = together.arguments[index].take_row(row)
        if _is_padded(among_others, alone[index]):
            padded.add(index)
        elif not _is_same_value(among_others, alone[index]):
            raise _describe_dependence(f"function '{function.name}'")

    outputs = {name: flat.take_row(row) for name, flat in together.outputs.items()}
    for model in definition.models:
        if runs_members or model.function in padded:
            own = plain.predict(model, alone[model.function])
            if not _is_padded(outputs[model.name], own) and not is_same_output(outputs[model.name], own):
                raise _describe_dependence(f"member '{model.name}' on its preprocessed rows")
            outputs[model.name] = own if _is_padded(outputs[model.name], own) else outputs[model.name]
    if not _are_same_results(together.results[row : row + 1], plain.combine(record, outputs)):
        raise _describe_dependence("function 'combine'")


def _describe_dependence(subject: str) -> SaveError:
    return SaveError(
        f"the result of {subject} depends on the other rows, and a server batches the records of several requests; "
        f"{_CONSTANTS_REMEDY}"
    )


def _is_padded(among_others: Flat, alone: Flat) -> bool:
    """Return whether arrays differ in length, as tokens do. Only the member can show whether that matters."""
    if among_others.structure != alone.structure or any(find_form(leaf) is Form.FRAME for leaf in alone.leaves):
        return False
    return any(np.shape(one) != np.shape(other) for one, other in zip(among_others.leaves, alone.leaves, strict=True))


def extend_categories(plain: PlainEnsemble, run: Run, layout: Record) -> Record:
    """Let each categorical column keep values that the sample's dtype lacks, unless the code relies on that dtype."""
    columns = []
    for column in layout.columns:
        can_extend = False
        if column.categories is not None and not column.is_ordered:
            frame = run.sample.frame.copy()
            other = "another category" if column.type.needs_text else -987654321
            frame[column.name] = frame[column.name].cat.set_categories([other, *column.categories])
            with suppress(SaveError):
                can_extend = is_same_run(run, plain.run(Sample(frame, run.sample.records)))
        columns.append(column.model_copy(update={"extends_categories": can_extend}))
    return layout.model_copy(update={"columns": tuple(columns)})


def is_same_run(run: Run, other: Run) -> bool:
    """Return whether the functions and the members have returned the same in two runs."""
    return (
        all(map(_is_same_value, run.arguments, other.arguments))
        and all(is_same_output(flat, other.outputs[name]) for name, flat in run.outputs.items())
        and _are_same_results(run.results, other.results)
    )


def is_same_output(expected: Flat, actual: Flat, tolerance: float = tolerances.FP32.relative) -> bool:
    """Return whether two outputs of a model differ only by rounding."""
    if expected.structure != actual.structure:
        return False
    pairs = zip(map(np.atleast_1d, expected.leaves), map(np.atleast_1d, actual.leaves), strict=True)
    return all(relative_difference([one], [other], tolerance) <= tolerance for one, other in pairs)


def _are_same_results(expected: Sequence[Result], actual: Sequence[Result]) -> bool:
    for one, other in zip(expected, actual, strict=True):
        if one.keys() != other.keys() or not all(_is_same_array(one[name], other[name]) for name in one):
            return False
    return True


def _is_same_value(one: Flat, other: Flat) -> bool:
    return one.structure == other.structure and all(map(_is_same_leaf, one.leaves, other.leaves))


def _is_same_leaf(one: Any, other: Any) -> bool:
    if find_form(one) is not Form.FRAME or find_form(other) is not Form.FRAME:
        return _is_same_array(to_array(one), to_array(other))
    if list(one.columns) != list(other.columns):
        return False
    return _is_same_array(one.to_numpy(object), other.to_numpy(object))


def _is_same_array(one: Array, other: Array) -> bool:
    if one.shape != other.shape:
        return False
    if one.dtype.kind in "biuf" and other.dtype.kind in "biuf":
        return bool(np.allclose(one, other, rtol=_ROUNDING, atol=_ROUNDING / 10, equal_nan=True))
    return all(map(_is_same_scalar, one.flat, other.flat))


def _is_same_scalar(one: Any, other: Any) -> bool:
    if identify_null(one) or identify_null(other):
        return bool(identify_null(one) and identify_null(other))
    if one == other:
        return True
    are_floats = isinstance(one, float | np.floating) and isinstance(other, float | np.floating)
    return are_floats and _is_same_array(np.array(one), np.array(other))
