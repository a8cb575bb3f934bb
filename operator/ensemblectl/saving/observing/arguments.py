"""Reads the functions, the members and the data of a `save` into the form that all later steps see.

`data` may be a Polars DataFrame, a list of strings, a list of lists or an array. The later steps know only records with
keys, so each function gets an adapter that hands it the user's own form again.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
import pandas

from ensemble_runtime.config.transforms.functions import LIST_KEY
from ensemble_runtime.programs.functions.layout import PredictLayout, Record
from ensemble_runtime.programs.functions.pickled.adapters import (
    TEXT_KEY,
    TextFunction,
    call_with_lists,
    call_without_gradients,
    list_texts,
)
from ensemble_runtime.programs.functions.pickled.signatures import follow_annotations
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.observing.module_observer import ModuleObserver
from ensemblectl.saving.observing.predict.recording import Recording
from ensemblectl.saving.observing.predict.reference import ReferenceResults
from ensemblectl.saving.reading.definition import Definition, Kind, read_definition, read_models
from ensemblectl.saving.reading.polars_data import adapt_polars, has_function
from ensemblectl.saving.reading.sample import Sample, read_sample, split_array
from ensemblectl.saving.running.ledger import RunLedger
from ensemblectl.saving.tensors.rules import Weighting

_MAX_RECORDS = 1024


@dataclass(frozen=True)
class Arguments:
    """The ensemble and its records."""

    definition: Definition
    data: Any
    sample: Sample
    record: Record
    has_list_records: bool = False
    """Whether each record of `data` was a bare list."""
    weighting: Weighting | None = None
    """Set if a rule combines the members."""
    ledger: RunLedger = field(default_factory=RunLedger)
    reference: ReferenceResults | None = None
    """The results of a live `predict` with side effects, if it has already run."""
    recording: Recording | None = None
    """The calls of a project with side effects."""
    included: Sequence[str] = ()
    """See `Captures.included`."""
    observer: ModuleObserver = field(default_factory=ModuleObserver)
    """That of a project may have seen calls already."""


def read_arguments(members: Any, last_function: Any, data: Any, *, predict: Any, batched: bool) -> Arguments:
    """Return the arguments of an ensemble with `predict`, or else with `last_function` or a rule.

    Raises:
        SaveError: An argument has the wrong type.
    """
    function = last_function if predict is None else predict
    entries = members if predict is None else {}  # the models of `predict` never get a record from the server
    entries = _follow_member_annotations(entries)
    function = follow_annotations(function, position=1 if predict is None else 0)
    entries, function, data = adapt_polars(entries, function, data, is_batched=batched)
    entries, function, data = _adapt_texts(entries, function, data)
    has_list_records = callable(predict) and _is_list_data(data)
    if has_list_records:
        function, data = _adapt_lists(function, data)
    have_functions = list(map(has_function, entries.values())) if isinstance(entries, Mapping) else []
    if predict is None and not any(have_functions):
        data = split_array(data)
    sample, record = read_sample(data, _MAX_RECORDS, needs_tensors=not all(have_functions))
    if predict is None:
        definition = read_definition(entries, function, record, is_batched=batched)
    else:
        definition = _read_predict(members, function, record, is_batched=batched, is_frame=hasattr(data, "dtypes"))
    return Arguments(definition, data, sample, record, has_list_records)


def _follow_member_annotations(members: Any) -> Any:
    if not isinstance(members, Mapping):
        return members
    adapted = dict(members)
    for name, entry in members.items():
        if has_function(entry):
            adapted[name] = (entry[0], follow_annotations(entry[1]))
    return adapted


def _read_predict(members: Any, predict: Any, record: Record, *, is_batched: bool, is_frame: bool) -> Definition:
    """Return the definition with the user's models, before any of their calls is planned.

    Raises:
        SaveError: An argument has the wrong type.
    """
    if not callable(predict):
        raise SaveError(f"predict: got a {type(predict).__name__}, expected a function")
    if not isinstance(members, Mapping):
        raise SaveError('members: expected a mapping of the models that `predict` calls, such as {"a": model}')
    owners = {}
    for name, model in members.items():
        if isinstance(model, tuple | list):
            raise SaveError(f"members['{name}']: with `predict`, expected one model; name each fold as a member")
        owner = model.__self__ if inspect.ismethod(model) else model
        is_preprocessing = hasattr(owner, "transform") and not callable(owner) and not hasattr(owner, "predict")
        if not is_preprocessing:  # a fitted scaler runs within the function, as all its other objects do
            owners[name] = owner

    torch = sys.modules.get("torch")
    if torch is not None and not torch.is_grad_enabled():
        predict = partial(call_without_gradients, predict)
    models = read_models(owners) if owners else ()
    return Definition(
        models=models,
        modules=[model for model in models if model.kind is Kind.TORCH],
        functions=(),
        combine=predict,
        is_batched=False,
        takes_single_rows=is_batched and is_frame,
        keeps_types=True,
        omitted_keys=record.omitted,
        predict=PredictLayout(calls=(), is_batched=is_batched),
    )


def _is_text_data(data: Any) -> bool:
    """Return whether `data` is a list, an array or a Series of strings."""
    is_sequence = isinstance(data, list | tuple | pandas.Series) or (isinstance(data, np.ndarray) and data.ndim == 1)
    return is_sequence and len(data) > 0 and all(isinstance(text, str) for text in data)


def _adapt_texts(members: Any, last_function: Any, data: Any) -> tuple[Any, Any, Any]:
    """Return `members`, the last function and `data`. The functions still get the strings themselves."""
    if not _is_text_data(data) or not isinstance(members, Mapping):
        return members, last_function, data
    adapted = dict(members)
    for name, entry in members.items():
        if has_function(entry):
            adapted[name] = (entry[0], TextFunction(entry[1]))
        elif not isinstance(entry, tuple | list):
            adapted[name] = (entry, TextFunction(list_texts))
    if callable(last_function):
        last_function = TextFunction(last_function)
    return adapted, last_function, [{TEXT_KEY: str(text)} for text in data]


def _is_list_data(data: Any) -> bool:
    """Return whether `data` is a list of lists."""
    return isinstance(data, list | tuple) and len(data) > 0 and all(isinstance(record, list) for record in data)


def _adapt_lists(predict: Any, data: Any) -> tuple[Any, Any]:
    """Return `predict` and `data`. The function still gets the lists themselves."""
    return partial(call_with_lists, predict), [{LIST_KEY: record} for record in data]
