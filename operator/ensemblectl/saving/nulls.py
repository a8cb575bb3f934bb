"""Chooses between None and NaN for a missing value, in the columns for which the sample does not show which."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import islice

from ensemble_runtime.functions.layout import Record
from ensemble_runtime.tables.frame_columns import Column
from ensemblectl.messages import format_names
from ensemblectl.saving.equality import is_same_run
from ensemblectl.saving.plain import PlainEnsemble
from ensemblectl.saving.probes import MAX_PROBED_COLUMNS
from ensemblectl.saving.records.value_types import identify_null
from ensemblectl.saving.sample import Sample

_NULLS = {"None": None, "NaN": math.nan}


def choose_nulls(plain: PlainEnsemble, sample: Sample, layout: Record, warnings: list[str]) -> Record:
    """Return the layout with the null that the code accepts, and warn if it treats the two differently."""
    columns = {column.name: column for column in layout.columns}
    guessed: dict[str, list[str]] = {}
    for column in islice(_list_undecided(plain, sample, layout.columns), MAX_PROBED_COLUMNS):
        runs = {null: plain.try_change(sample, {column.name: value}) for null, value in _NULLS.items()}
        accepted = {null: run for null, run in runs.items() if run is not None}
        if len(accepted) == 1:
            columns[column.name] = column.model_copy(update={"null": next(iter(accepted))})
        elif accepted and not is_same_run(*accepted.values()):
            guessed.setdefault(column.null, []).append(str(column.name))
    for null, names in guessed.items():
        warnings.append(
            f"{format_names(names)}: None and NaN give different results, and a missing value is taken for {null}; to "
            "choose, add a record with a missing value to `data`"
        )
    return layout.model_copy(update={"columns": tuple(columns.values())})


def _list_undecided(plain: PlainEnsemble, sample: Sample, columns: Sequence[Column]) -> list[Column]:
    undecided = []
    for column in columns:
        # A DataFrame's other dtypes have only one null, whereas a list of records may hold either.
        can_hold_both = column.dtype == "object" or (column.null == "None" and not plain.definition.takes_frames)
        if (
            can_hold_both
            and column.value_type is None
            and not any(identify_null(record[column.name]) for record in sample.records)
        ):
            undecided.append(column)
    return undecided
