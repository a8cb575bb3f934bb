"""Reads the functions, the members and the data of a `save` into the form that all later steps see."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from ensemble_runtime.programs.functions.layout import Record
from ensemble_runtime.programs.functions.pickled.signatures import follow_annotations
from ensemblectl.saving.observing.predict.arguments import read_predict
from ensemblectl.saving.observing.predict.recording import Recording
from ensemblectl.saving.observing.predict.reference import Reference
from ensemblectl.saving.reading.definition import Definition, read_definition
from ensemblectl.saving.reading.records.list_data import adapt_lists, is_list_data
from ensemblectl.saving.reading.records.polars_data import adapt_polars, has_function
from ensemblectl.saving.reading.records.text_data import adapt_texts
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
    reference: Reference | None = None
    """The results of a live `predict` with side effects, if it has already run."""
    recording: Recording | None = None
    """The calls of a project with side effects."""
    included: Sequence[str] = ()
    """See `Captures.included`."""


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
    entries, function, data = adapt_texts(entries, function, data)
    has_list_records = callable(predict) and is_list_data(data)
    if has_list_records:
        function, data = adapt_lists(function, data)
    have_functions = list(map(has_function, entries.values())) if isinstance(entries, Mapping) else []
    if predict is None and not any(have_functions):
        data = split_array(data)
    sample, record = read_sample(data, _MAX_RECORDS, needs_tensors=not all(have_functions))
    if predict is None:
        definition = read_definition(entries, function, record, is_batched=batched)
    else:
        definition = read_predict(members, function, record, is_batched=batched, is_frame=hasattr(data, "dtypes"))
    return Arguments(definition, data, sample, record, has_list_records)


def _follow_member_annotations(members: Any) -> Any:
    if not isinstance(members, Mapping):
        return members
    adapted = dict(members)
    for name, entry in members.items():
        if has_function(entry):
            adapted[name] = (entry[0], follow_annotations(entry[1]))
    return adapted
