"""Rejects random members, and code that depends on the other rows. A server forms other batches than the sample."""

from __future__ import annotations

from itertools import islice
from typing import Any

from ensemble_runtime.data.tables.frame_columns import Column
from ensemble_runtime.data.tables.frames import get_null, list_categories
from ensemble_runtime.programs.functions.layout import Record
from ensemblectl.saving.errors import DependenceError, SaveError
from ensemblectl.saving.reading.sample import Sample, can_hold_null
from ensemblectl.saving.running.equality import are_same_results, is_padded, is_same_output, is_same_run, is_same_value
from ensemblectl.saving.running.plain import PlainEnsemble, Run
from ensemblectl.saving.tensors.probes import MAX_PROBED_COLUMNS
from ensemblectl.saving.tensors.widening.variations import resize_lists

_MEMBER_ROWS = 4
_CONSTANTS_REMEDY = (
    "compute statistics and categories once from the training data, as in `fillna(train_means)`, a fitted encoder, or "
    "`get_dummies(df).reindex(columns=train_columns, fill_value=0)`"
)


def check_members_repeatable(plain: PlainEnsemble, run: Run) -> None:
    """Raise `SaveError` if a member returns another output for the same arguments."""
    for model in plain.definition.models:
        if not is_same_output(run.outputs[model.name], plain.predict(model, run.arguments[model.function])):
            raise SaveError(
                f"member '{model.name}' is random: it returns other values each time; turn its dropout off, or save "
                "the whole ensemble as `predict`"
            )


def check_rows_independent(plain: PlainEnsemble, sample: Sample, layout: Record) -> None:
    """Raise `SaveError` if a batched function returns something else for a record alone than among others."""
    # The repeated record exposes counts of values.
    together = plain.run(sample.append(sample.take([0])))
    for row in range(len(sample.records)):
        subjects = _list_dependent_steps(plain, together, row, runs_members=row < _MEMBER_ROWS)
        if subjects:
            raise describe_dependence(subjects[0])

    # If all lists of the sample have one length, it hides a function that pads them to the longest.
    for changes in resize_lists(layout, sample.records[0]):
        _try_changed_record(plain, sample, changes, row=0)

    nulls = {column.name: get_null(column) for column in layout.columns}
    nulls = {name: null for name, null in nulls.items() if can_hold_null(sample.frame[name].dtype)}
    if nulls and not _try_changed_record(plain, sample, nulls, row=len(sample.records)):
        for name in islice(nulls, MAX_PROBED_COLUMNS):
            _try_changed_record(plain, sample, {name: nulls[name]}, row=len(sample.records))


def _try_changed_record(plain: PlainEnsemble, sample: Sample, changes: dict[Any, Any], row: int) -> bool:
    """Append a synthetic record, and check one row. Return False if the ensemble does not accept that record."""

    def list_steps() -> list[str]:
        together = plain.run(sample.append(sample.change_first(changes)))
        return _list_dependent_steps(plain, together, row, runs_members=False)

    subjects = plain.prober.attempt(list_steps)
    if subjects:  # the code has accepted the record, and a client's result would vary with the other requests
        raise describe_dependence(subjects[0])
    return subjects is not None


def _list_dependent_steps(plain: PlainEnsemble, together: Run, row: int, *, runs_members: bool) -> list[str]:
    """Return the first step that gives a record another result when it is alone, or none."""
    definition = plain.definition
    record = together.sample.take([row])
    try:
        alone = plain.preprocess(record)
    except SaveError as error:
        raise SaveError(f"{error}. It works among other records, so it depends on them; {_CONSTANTS_REMEDY}") from error
    padded = set()
    for index, function in enumerate(definition.functions):
        among_others = together.arguments[index].take_rows([row])
        if is_padded(among_others, alone[index]):
            padded.add(index)
        elif not is_same_value(among_others, alone[index]):
            return [f"function '{function.name}'"]

    outputs = {name: flat.take_rows([row]) for name, flat in together.outputs.items()}
    for model in definition.models:
        if runs_members or model.preprocess is not None or model.function in padded:
            own = plain.predict(model, alone[model.function])
            if not is_padded(outputs[model.name], own) and not is_same_output(outputs[model.name], own):
                return [f"member '{model.name}' on its preprocessed rows"]
            outputs[model.name] = own if is_padded(outputs[model.name], own) else outputs[model.name]
    if not are_same_results(together.results[row : row + 1], plain.combine(record, outputs)):
        return [f"function '{plain.definition.last_function}'"]
    return []


def describe_dependence(subject: str) -> SaveError:
    """Return the error for a step whose result for one record depends on other records."""
    return DependenceError(
        f"the result of {subject} depends on the other rows, and a server batches the records of several requests; "
        f"{_CONSTANTS_REMEDY}"
    )


def extend_categories(plain: PlainEnsemble, run: Run, layout: Record) -> Record:
    """Let each categorical column keep values that the sample's dtype lacks, unless the code relies on that dtype."""
    columns = []
    for column in layout.columns:
        can_extend = False
        if column.categories is not None and not column.is_ordered:
            can_extend = bool(plain.prober.attempt(_is_same_with_another_category, plain, run, column))
        columns.append(column.model_copy(update={"extends_categories": can_extend}))
    return layout.model_copy(update={"columns": tuple(columns)})


def _is_same_with_another_category(plain: PlainEnsemble, run: Run, column: Column) -> bool:
    frame = run.sample.frame.copy()
    other = "another category" if column.type.needs_text else -987654321
    frame[column.name] = frame[column.name].cat.set_categories([other, *list_categories(column)])
    return is_same_run(run, plain.run(Sample(frame, run.sample.records)))
