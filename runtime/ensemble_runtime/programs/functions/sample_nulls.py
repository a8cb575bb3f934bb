"""Finds the keys under which the sample had NaN, for a layout that does not record them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ensemble_runtime.checks.samples import read_samples
from ensemble_runtime.data.tables.frame_columns import Column
from ensemble_runtime.data.tables.frames import decode_values
from ensemble_runtime.migrations.saved_folders import list_keys_with_nulls
from ensemble_runtime.programs.functions.layout import EnsembleLayout, Record
from ensemble_runtime.programs.functions.records import is_null
from ensemble_runtime.programs.transforms.base import TransformContext


def read_record_layout(layout: EnsembleLayout, context: TransformContext) -> Record:
    """Return the layout of a JSON record, whose null is None unless the sample had another one under its key."""
    record = layout.record
    scalars = [column for column in record.columns if column.value_type is None]
    doubtful = {column.name for column in scalars if column.null != "None"}
    for function in layout.functions:  # a member without a function gets a DataFrame
        doubtful.difference_update(function.selection or ())
    if record.has_sample_nulls or layout.takes_frames or not doubtful:
        return record

    doubtful -= list_keys_with_nulls(_read_stored_records(scalars, context))
    columns = []
    for column in record.columns:
        columns.append(column.model_copy(update={"null": "None"}) if column.name in doubtful else column)
    return record.model_copy(update={"columns": tuple(columns)})


def _read_stored_records(columns: Sequence[Column], context: TransformContext) -> list[dict[Any, Any]]:
    if context.find_samples is None:
        return []
    records = []
    for request in read_samples(context.find_samples()).requests:
        values = {column.name: decode_values(column, column.select(request.inputs))[0] for column in columns}
        records.append({name: None if is_null(value) else value for name, value in values.items()})
    return records
