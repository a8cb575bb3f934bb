"""Completes the layout of a record with what `data` does not show, by probing the user's code.

Clients send what the sample lacks: a null, a further key, or a new category.

- A record function gets None for a null, as `json.loads` returns it. If it fails on that, so does the request. Only a
  DataFrame's column of objects, which may hold None or NaN, gets the one that the code accepts.
- A function may read a key that no record of `data` has. Only a JSON request can have that.
- A categorical column keeps a new value, unless the code relies on the categories of its dtype.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from ensemble_runtime.config.transforms.base import MAX_JSON_ONLY_KEYS
from ensemble_runtime.data.tables.frame_columns import Column
from ensemble_runtime.data.tables.frames import list_categories
from ensemble_runtime.data.tables.value_types import Null, resolve_null
from ensemble_runtime.programs.functions.layout import Record
from ensemble_runtime.programs.functions.structures import to_array
from ensemblectl.saving.reading.sample import Sample
from ensemblectl.saving.reading.value_types import identify_null
from ensemblectl.saving.running.equality import is_same_run
from ensemblectl.saving.running.plain import EnsembleRun, PlainEnsemble, is_table
from ensemblectl.saving.tensors.probes import MAX_PROBED_COLUMNS
from ensemblectl.util.messages import format_names

_PROBED_RUNS = 4


def complete_layout(
    plain: PlainEnsemble, sample: Sample, runs: Sequence[EnsembleRun], layout: Record, warnings: list[str]
) -> Record:
    """Return the layout of `data` with the nulls, the keys and the categories that the code accepts."""
    layout = _choose_nulls(plain, sample, layout, warnings)
    layout = _describe_keys(plain, sample, runs, layout, warnings)
    return _extend_categories(plain, runs[0], layout) if plain.definition.takes_frames else layout


def _choose_nulls(plain: PlainEnsemble, sample: Sample, layout: Record, warnings: list[str]) -> Record:
    """Return the layout with the null that the code accepts, and warn if it treats None and NaN differently."""
    columns = {column.name: column for column in layout.columns}
    probed = []
    for column in _list_undecided(plain, sample, layout.columns):
        if _is_in_record(plain, column):
            columns[column.name] = column.model_copy(update={"null": "None"})
        else:
            probed.append(column)

    guessed: dict[str, list[str]] = {}
    for column in probed[:MAX_PROBED_COLUMNS]:
        takes_none, is_guess = _probe_column(plain, sample, column)
        null: Null = "None" if takes_none else _get_marker(column)
        columns[column.name] = column.model_copy(update={"null": null})
        if is_guess:
            guessed.setdefault(null, []).append(str(column.name))
    for guess, names in guessed.items():
        warnings.append(
            f"{format_names(names)}: None and NaN give different results, and a missing value is taken for {guess}; "
            "to choose, add a record with a missing value to `data`"
        )
    return layout.model_copy(update={"columns": tuple(columns.values()), "has_sample_nulls": True})


def _probe_column(plain: PlainEnsemble, sample: Sample, column: Column) -> tuple[bool, bool]:
    """Return whether a column gets None, and whether that is a guess which changes the result."""
    prefers_none = column.null == "None"
    with_none = plain.try_change(sample, {column.name: None})
    with_nan = plain.try_change(sample, {column.name: resolve_null(_get_marker(column))})
    if with_none is None:
        return with_nan is None and prefers_none, False
    if with_nan is None:
        return True, False
    if not is_same_run(with_none, with_nan):
        return prefers_none, True
    return prefers_none and not _passes_none(with_none), False


def _get_marker(column: Column) -> Null:
    return "NaT" if column.null == "NaT" else "NaN"


def _passes_none(run: EnsembleRun) -> bool:
    """Return whether a member gets an array with None, which it reads as NaN, but which no tensor holds."""
    for flat in run.arguments:
        for leaf in flat.leaves:
            if not is_table(leaf) and _holds_none(leaf):
                return True
    return False


def _holds_none(leaf: object) -> bool:
    values = to_array(leaf)
    return values.dtype.hasobject and any(value is None for value in values.flat)


def _is_in_record(plain: PlainEnsemble, column: Column) -> bool:
    """Return whether only record functions get a column. A member without a function gets a DataFrame."""
    is_selected = any(column.name in (function.selection or ()) for function in plain.definition.functions)
    return not plain.definition.takes_frames and not (is_selected and column.dtype == "object")


def _list_undecided(plain: PlainEnsemble, sample: Sample, columns: Sequence[Column]) -> list[Column]:
    undecided = []
    for column in columns:
        # A DataFrame's other dtypes have only one null, whereas a record may hold either.
        can_hold_both = column.dtype == "object" or not plain.definition.takes_frames
        has_null = any(identify_null(record[column.name]) for record in sample.records)
        if can_hold_both and column.value_type is None and not has_null:
            undecided.append(column)
    return undecided


def _describe_keys(
    plain: PlainEnsemble, sample: Sample, runs: Sequence[EnsembleRun], layout: Record, warnings: list[str]
) -> Record:
    """Return the layout with all that a server needs to pass a record as it was sent."""
    if plain.definition.takes_frames:
        return layout.model_copy(update={"omitted": ()})
    other_keys = sorted(_find_missed_keys(plain, runs[:_PROBED_RUNS]).difference(layout.names))[:MAX_JSON_ONLY_KEYS]
    untyped = []
    for column in layout.columns:
        if all(identify_null(record[column.name]) for record in sample.records):
            untyped.append(column.name)

    if other_keys:
        warnings.append(
            f"{format_names(other_keys)}: your code reads this key, but `data` lacks it, so only JSON records can "
            "have it; for tables and tensors, add it to `data`"
        )
    changes = {
        "omitted": plain.definition.omitted_keys,
        "untyped": tuple(untyped),
        "other_keys": tuple(other_keys),
    }
    return layout.model_copy(update=changes)


def _find_missed_keys(plain: PlainEnsemble, runs: Sequence[EnsembleRun]) -> set[str]:
    """Return the keys that any function has looked up in vain."""
    missed: set[str] = set()
    plain.record_class = _make_spy_class(missed)
    for run in runs:
        plain.prober.attempt(plain.run, run.sample)
    plain.record_class = dict
    return missed


def _make_spy_class(missed: set[str]) -> type[dict[Any, Any]]:
    def watch(method: Callable[..., Any]) -> Callable[..., Any]:
        def look_up(record: dict[Any, Any], key: Any, *default: Any) -> Any:
            if isinstance(key, str) and not dict.__contains__(record, key):
                missed.add(key)
            return method(record, key, *default)

        return look_up

    names = ("__contains__", "__getitem__", "get", "pop", "setdefault")
    return type("dict", (dict,), {name: watch(getattr(dict, name)) for name in names})


def _extend_categories(plain: PlainEnsemble, run: EnsembleRun, layout: Record) -> Record:
    """Let each categorical column keep values that the sample's dtype lacks, unless the code relies on that dtype."""
    columns = []
    for column in layout.columns:
        can_extend = False
        if column.categories is not None and not column.is_ordered:
            can_extend = _can_extend(plain, run, column)
        columns.append(column.model_copy(update={"extends_categories": can_extend}))
    return layout.model_copy(update={"columns": tuple(columns)})


def _can_extend(plain: PlainEnsemble, run: EnsembleRun, column: Column) -> bool:
    categories = list(list_categories(column))
    other = "another category" if column.type.needs_text else -987654321
    is_same = plain.prober.attempt(_is_same_with_categories, plain, run, column, [other, *categories])
    is_rejected = is_same is None
    if is_rejected:
        # XGBoost rejects a dtype with an unknown category. Such a value must reach it, and not become a missing one.
        is_same = plain.prober.attempt(_is_same_with_categories, plain, run, column, categories[::-1])
    return bool(is_same)


def _is_same_with_categories(plain: PlainEnsemble, run: EnsembleRun, column: Column, categories: list[Any]) -> bool:
    frame = run.sample.frame.copy()
    frame[column.name] = frame[column.name].cat.set_categories(categories)
    return is_same_run(run, plain.run(Sample(frame, run.sample.records)))
