"""Makes synthetic values from those of the sample, which may have only integers, one length, or one branch.

A synthetic value only ever widens the signature: if the user's code fails on it, it is dropped.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any

import numpy as np

from ensemble_runtime.programs.functions.layout import Record
from ensemble_runtime.programs.transforms.base import Array
from ensemblectl.saving.reading.columns import LARGE_INTEGER
from ensemblectl.saving.reading.plain_results import Result
from ensemblectl.saving.running.plain import EnsembleRun, Flat, PlainEnsemble

Changes = dict[Any, Any]
"""Other values for some columns of a record."""
_Keys = tuple[Any, ...]

_MAX_PLACES = 32
_MAX_VARIED_OUTPUT = 1024
"""Larger outputs are masks or boxes, whose postprocessing may take long for synthetic values."""
_SCALE = 1001
"""It is odd, so that a half stays a fraction."""
_SMALL_SCALE = 3
_MAX_SCALED = 10**6
"""A number may be the size of an array."""


def _map_values(value: Any, change: Callable[[_Keys, Any], Any], keys: _Keys = ()) -> Any:
    """Apply a function to each scalar, with the keys of the mappings that lead to it."""
    if isinstance(value, Mapping):
        return {key: _map_values(item, change, (*keys, key)) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_map_values(item, change, keys) for item in value)
    return change(keys, value)


def _vary(values: Changes, is_wanted: Callable[[Any], bool], change: Callable[[Any], Any]) -> Iterator[Changes]:
    """Yield the columns with all wanted values changed, and then with only those at each place."""
    places: dict[_Keys, None] = {}

    def note_place(keys: _Keys, value: Any) -> None:
        if is_wanted(value):
            places[keys] = None

    def apply(chosen: Sequence[_Keys]) -> Changes:
        columns = {keys[0]: values[keys[0]] for keys in chosen}
        wanted = set(chosen)
        return dict(
            _map_values(columns, lambda keys, value: change(value) if keys in wanted and is_wanted(value) else value)
        )

    _map_values(values, note_place)
    if places:
        yield apply(list(places))
    if len(places) > 1:
        for keys in islice(places, _MAX_PLACES):
            yield apply([keys])


def _select_json_values(layout: Record, record: Mapping[Any, Any]) -> Changes:
    return {column.name: record[column.name] for column in layout.columns if column.value_type is not None}


def resize_lists(layout: Record, record: Mapping[Any, Any]) -> list[Changes]:
    """Return the nested columns of a record with longer and with shorter lists."""
    values = _select_json_values(layout, record)
    changes = []
    for resize in (_lengthen, _shorten):
        for depth in (0, 1):
            changed = _resize_lists(values, resize, depth)
            if repr(changed) != repr(values):
                changes.append(changed)
                # Parallel lists must change together, whereas a pair of coordinates must not change at all.
                changes += [{name: value} for name, value in changed.items()] if len(changed) > 1 else []
    return changes[:_MAX_PLACES]


def _resize_lists(value: Any, resize: Callable[[Any], Any], depth: int) -> Any:
    """Resize the lists that are within `depth` others."""
    if isinstance(value, Mapping):
        return {key: _resize_lists(item, resize, depth) for key, item in value.items()}
    if isinstance(value, list) and depth:
        return [_resize_lists(item, resize, depth - 1) for item in value]
    is_sequence = isinstance(value, list | tuple) or np.ndim(value) > 0
    return resize(value) if is_sequence and not depth else value


def _lengthen(sequence: Any) -> Any:
    return np.concatenate([sequence, sequence]) if isinstance(sequence, np.ndarray) else 2 * sequence


def _shorten(sequence: Any) -> Any:
    return sequence[:1]


def add_fractions(layout: Record, record: Mapping[Any, Any]) -> list[Changes]:
    """Return the nested columns of a record with fractions for all integers, and then for those under each key."""
    values = _select_json_values(layout, record)
    return list(_vary(values, lambda value: type(value) is int and _is_amount(value), lambda number: number + 0.5))


def _is_amount(value: Any) -> bool:
    return type(value) in (int, float) and abs(value) < LARGE_INTEGER


def _enlarge(number: float) -> float:
    return (abs(number) or type(number)(1)) * (_SCALE if abs(number) * _SCALE < _MAX_SCALED else _SMALL_SCALE)


def vary_results(plain: PlainEnsemble, layout: Record, run: EnsembleRun) -> list[Result]:
    """Return the results for a run of one record if its numbers, or the members' outputs, are far larger or smaller.

    That reaches branches such as `None if score < 0.01` or `max(0, amount - 100)`. No member runs.
    """
    if plain.definition.combine is None or plain.definition.predict is not None:
        return []

    def combine(changes: Changes, outputs: Mapping[str, Flat]) -> list[Result]:
        return plain.prober.attempt(lambda: plain.combine(run.sample.change_first(changes), outputs)) or []

    # Beside a photo or a scan, a number may be a width, and a thousand times that would exhaust the memory.
    record = run.sample.records[0]
    has_images = any(np.ndim(record[leaf.tensor]) != 1 for leaf in layout.leaves)
    scale = _SMALL_SCALE if has_images else _SCALE

    results = []
    for is_high in (False, True):
        outputs = {}
        for name, flat in run.outputs.items():
            outputs[name] = replace(flat, leaves=[_push_output(leaf, scale, is_high) for leaf in flat.leaves])
        results += combine({}, outputs)
    if has_images:
        return results
    values = {column.name: record[column.name] for column in layout.columns if column.categories is None}
    for change in (_enlarge, lambda number: number * 0, lambda number: -number):
        for changes in _vary(values, _is_amount, change):
            results += combine(changes, run.outputs)
    return results


def _push_output(values: Array, scale: int, is_high: bool) -> Array:
    """Return a member's output near one end of its range."""
    if values.dtype.kind != "f" or values.size > _MAX_VARIED_OUTPUT:
        return values
    if ((values >= 0) & (values <= 1)).all():
        return np.asarray(1 - values / _SCALE if is_high else values / _SCALE, values.dtype)
    with np.errstate(over="ignore"):
        return np.asarray(np.abs(values) * (scale if is_high else -scale), values.dtype)
