"""Holds the records of a batch, which have arrived as JSON or as tensors, for vectorized functions."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from itertools import chain
from typing import Any, cast

import numpy as np

from ensemble_runtime.programs.functions.inputs.record_arguments import Items, RecordArguments, join_tensors
from ensemble_runtime.programs.functions.inputs.sent_frames import build_frame, encode_records, group_records
from ensemble_runtime.programs.functions.inputs.sent_records import SentRecord
from ensemble_runtime.programs.functions.layout import Record
from ensemble_runtime.programs.transforms.base import Array


class SentTable(RecordArguments):
    """Some JSON records with the same `params`."""

    def __init__(self, records: Sequence[SentRecord]) -> None:
        self.records = records
        self.count = len(records)
        self.params = records[0].params
        self._frame: Any = None

    def make_record(self, *, is_last: bool = False) -> dict[Any, Any]:
        """Return the first record."""
        return self.records[0].make_record(is_last=is_last)

    def make_frame(self) -> Any:
        """Return a new DataFrame. The records must be one of the groups of `group_by_dtypes`."""
        if self._frame is None:
            frame = build_frame(self.records)
            types = set(map(type, chain.from_iterable(record.values.values() for record in self.records)))
            if list in types or dict in types:  # copies would share the objects in their cells
                return frame
            self._frame = frame
        return self._frame.copy()

    def view_columns(self, names: Sequence[str | int]) -> Items:
        """See `RecordArguments.view_columns`."""
        tensors = encode_records(self.records)
        if tensors is not None:
            return Items(self.records[0].reader.layout, tensors)
        views = [record.view_columns(names) for record in self.records]
        return Items(views[0].layout, join_tensors(views))

    def close(self) -> None:
        """See `RecordArguments.close`."""
        for record in self.records:
            record.close()

    def select(self, rows: Array) -> SentTable:
        """Return the records at some positions."""
        return SentTable([self.records[row] for row in rows])

    def group_by_dtypes(self) -> list[Array] | None:
        """Return the positions of the records that get the same columns and dtypes, or None if all do."""
        groups = group_records(self.records)
        return None if len(groups) == 1 else list(map(np.array, groups))


Table = SentTable | Items


def join_records(layout: Record, records: Sequence[RecordArguments]) -> Table:
    """Return one table of some records or tables with the same `get_table_key`."""
    first = records[0]
    if isinstance(first, Items):
        return first if len(records) == 1 else Items(layout, join_tensors(cast(Sequence[Items], records)))
    if isinstance(first, SentTable):
        return SentTable([record for table in cast(Sequence[SentTable], records) for record in table.records])
    return SentTable(cast(Sequence[SentRecord], records))


def get_table_key(record: RecordArguments) -> Hashable:
    """Return what the records of a table have in common: their format, their `params` and the shapes of arrays."""
    if isinstance(record, Items):
        return Items, tuple(values.shape[1:] for values in record.tensors.values())
    assert isinstance(record, SentRecord)
    shapes = tuple(_measure_list(record.values.get(leaf.tensor)) for leaf in record.reader.layout.leaves)
    return repr(record.params), shapes


def _measure_list(value: Any) -> tuple[int, ...]:
    shape = []
    while isinstance(value, list):
        shape.append(len(value))
        value = next(iter(value), None)
    return tuple(shape)
