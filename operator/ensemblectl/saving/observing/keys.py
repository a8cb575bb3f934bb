"""Finds out how record functions treat the keys that `data` lacks, which a JSON request may have."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from ensemble_runtime.config.transforms.base import MAX_JSON_ONLY_KEYS
from ensemble_runtime.functions.layout import Record
from ensemblectl.messages import format_names
from ensemblectl.saving.reading.records.value_types import identify_null
from ensemblectl.saving.reading.sample import Sample
from ensemblectl.saving.running.equality import are_same_results, is_same_output, is_same_value
from ensemblectl.saving.running.plain import PlainEnsemble, Run

_PROBED_RUNS = 4

_Step = Callable[[Run, Sample], bool]
"""Repeats a function of a run on another record, and returns whether its result is the same."""


def _list_steps(plain: PlainEnsemble) -> dict[str, _Step]:
    """Return the functions that get the record, by name."""
    definition = plain.definition
    steps: dict[str, _Step] = {}
    for index, function in enumerate(definition.functions):
        if function.function is not None:
            steps[function.name] = partial(_has_same_arguments, plain, index)
    if definition.combine is not None:
        steps[definition.last_function] = partial(_has_same_results, plain)
    return steps


def describe_keys(
    plain: PlainEnsemble, sample: Sample, runs: Sequence[Run], layout: Record, warnings: list[str]
) -> Record:
    """Return the layout with all that a server needs to pass a record as it was sent."""
    if plain.definition.takes_frames:
        return layout.model_copy(update={"omitted": ()})
    exact_functions, missed = _probe_further_keys(plain, runs[:_PROBED_RUNS])
    other_keys = sorted(missed.difference(layout.names))[:MAX_JSON_ONLY_KEYS]
    # Code that has run on several sets of keys is written for any, and `predict` gets each record as it was sent.
    if plain.definition.omitted_keys or plain.definition.predict is not None:
        exact_functions = []
    untyped = []
    for column in layout.columns:
        if all(identify_null(record[column.name]) for record in sample.records):
            untyped.append(column.name)

    if exact_functions:
        warnings.append(
            f"{format_names(exact_functions)}: the result depends on the set of keys, so the function gets exactly "
            "those of `data`"
        )
    if other_keys:
        warnings.append(
            f"{format_names(other_keys)}: your code reads this key, but `data` lacks it, so only JSON records can "
            "have it; for tables and tensors, add it to `data`"
        )
    changes = {
        "omitted": plain.definition.omitted_keys,
        "untyped": tuple(untyped),
        "other_keys": tuple(other_keys),
        "exact_functions": tuple(exact_functions),
    }
    return layout.model_copy(update=changes)


def _probe_further_keys(plain: PlainEnsemble, runs: Sequence[Run]) -> tuple[list[str], set[str]]:
    """Return the functions that further keys change, and the keys that any function has looked up in vain."""
    missed: set[str] = set()
    exact_functions = []
    for name, step in _list_steps(plain).items():
        if not all(plain.prober.attempt(step, run, _add_keys(run.sample)) for run in runs):
            exact_functions.append(name)
        plain.record_class = _make_spy_class(missed)
        for run in runs:
            plain.prober.attempt(step, run, run.sample)
        plain.record_class = dict
    return exact_functions, missed


def _add_keys(sample: Sample) -> Sample:
    """A key at the front also exposes code that reads values by position, which an absent key would shift."""
    return replace(sample, records=[{"a further key": 1.5, **sample.records[0], "yet another key": "text"}])


def _make_spy_class(missed: set[str]) -> type[dict[Any, Any]]:
    def watch(method: Callable[..., Any]) -> Callable[..., Any]:
        def look_up(record: dict[Any, Any], key: Any, *default: Any) -> Any:
            if isinstance(key, str) and not dict.__contains__(record, key):
                missed.add(key)
            return method(record, key, *default)

        return look_up

    names = ("__contains__", "__getitem__", "get", "pop", "setdefault")
    return type("dict", (dict,), {name: watch(getattr(dict, name)) for name in names})


def _has_same_arguments(plain: PlainEnsemble, index: int, run: Run, sample: Sample) -> bool:
    arguments = plain.call_function(plain.definition.functions[index], sample)
    model = plain.definition.list_models(index)[0]
    if model.preprocess is None:
        return is_same_value(run.arguments[index], arguments)
    return is_same_output(run.outputs[model.name], plain.predict(model, arguments))  # the function runs there


def _has_same_results(plain: PlainEnsemble, run: Run, sample: Sample) -> bool:
    return are_same_results(run.results, plain.combine(sample, run.outputs))
