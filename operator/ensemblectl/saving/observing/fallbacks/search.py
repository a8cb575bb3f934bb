"""Finds a variant of the definition with which the sample runs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from ensemble_runtime.programs.functions.layout import Record
from ensemble_runtime.programs.functions.pickled.adapters import forward_record, preprocess_forwarded, zip_columns
from ensemblectl.saving.errors import (
    DependenceError,
    LastFunctionError,
    MemberEffectError,
    SaveError,
    TupleResultError,
    UnsendableError,
)
from ensemblectl.saving.reading.definition import Definition
from ensemblectl.saving.running.plain import PlainEnsemble, Run

RunSample = Callable[[PlainEnsemble], list[Run]]


class _Fallback(NamedTuple):
    definition: Definition
    note: str
    condition: str | None = None
    """Introduces its own error after the first. None if that error would not help the user."""


def run_with_fallbacks(
    definition: Definition, record: Record, run_sample: RunSample
) -> tuple[PlainEnsemble, list[Run]]:
    """Return the first variant that runs, whose `notes` name its fallbacks, and its runs.

    Raises:
        SaveError: None does. The error is that of the documented convention.
    """
    plain = PlainEnsemble(definition)
    try:
        return plain, run_sample(plain)
    except (DependenceError, MemberEffectError):
        raise
    except SaveError as error:
        failure = error

    fallback = next(_list_fallbacks(definition, record, failure), None)
    if fallback is None:
        raise failure
    try:
        plain, runs = run_with_fallbacks(fallback.definition, record, run_sample)
    except (DependenceError, MemberEffectError):
        raise
    except SaveError as error:
        if fallback.condition is not None and str(error) != str(failure):
            failure.args = (f"{failure}; {fallback.condition}, {error}",)
        raise failure from failure.__cause__
    plain.notes.insert(0, fallback.note)
    return plain, runs


def _list_fallbacks(definition: Definition, record: Record, error: SaveError) -> Iterator[_Fallback]:
    """Yield those that may remedy an error, the most specific first. None applies twice, so the search ends."""
    if isinstance(error, UnsendableError) and not record.path_keys:  # a member may run in another pod than the file
        yield from _move_into_members(definition, error.function)
    if isinstance(error, TupleResultError) and definition.combine is not None:
        note = f"function '{definition.last_function}' returns a tuple of columns, so each record gets a list"
        yield _Fallback(replace(definition, combine=partial(zip_columns, definition.combine)), note)
    if isinstance(error, LastFunctionError) and not (definition.has_rule or definition.keeps_types):
        note = "function 'combine' fails on NumPy arrays, so it gets the types that the models return"
        yield _Fallback(replace(definition, keeps_types=True), note, "with the models' own types")
    if definition.omitted_keys and not definition.takes_frames:
        note = "the code fails on records of `data` that lack a key, so those get None, and clients must send null"
        yield _Fallback(replace(definition, omitted_keys=()), note)
    if definition.is_batched and definition.has_user_code:
        cause = str(error).partition(";")[0]
        note = f"the functions get DataFrames of one row, which is slower than batches; the cause: {cause}"
        yield _Fallback(replace(definition, is_batched=False, takes_single_rows=True), note)


def _move_into_members(definition: Definition, name: str) -> Iterator[_Fallback]:
    """Let each member of a function run it, and send them the record instead."""
    functions = list(definition.functions)
    index = [function.name for function in functions].index(name)
    function = functions[index].function
    if function is None or function is forward_record:
        return
    functions[index] = replace(functions[index], function=forward_record)
    preprocess = partial(preprocess_forwarded, function)
    models = []
    for model in definition.models:
        models.append(replace(model, preprocess=preprocess) if model.function == index else model)
    note = f"function '{name}' runs in each of its members, because its result cannot be sent to another process"
    yield _Fallback(replace(definition, functions=functions, models=models), note, "with the function in the member")
