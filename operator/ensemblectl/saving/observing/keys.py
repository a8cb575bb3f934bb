"""Finds the keys that record functions read although `data` lacks them. Only a JSON request can have those."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from ensemble_runtime.config.transforms.base import MAX_JSON_ONLY_KEYS
from ensemble_runtime.programs.functions.layout import Record
from ensemblectl.saving.reading.records.value_types import identify_null
from ensemblectl.saving.reading.sample import Sample
from ensemblectl.saving.running.plain import PlainEnsemble, Run
from ensemblectl.util.messages import format_names

_PROBED_RUNS = 4


def describe_keys(
    plain: PlainEnsemble, sample: Sample, runs: Sequence[Run], layout: Record, warnings: list[str]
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


def _find_missed_keys(plain: PlainEnsemble, runs: Sequence[Run]) -> set[str]:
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
