"""Records the unknown categories that models report while they compute rows of the arena."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, fields

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.data.tables.unknown_categories import Reports, collect_unknown_categories, find_unknown_rows
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.engines.batch_adapter import BatchAdapter, Rows
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.unknown_categories import UnknownCategoryTable


def list_rows(rows: Rows) -> NDArray[np.intp]:
    """Return the index of each row of a batch in the arena."""
    return np.arange(rows.start, rows.stop) if isinstance(rows, slice) else np.asarray(rows, np.intp)


def record_unknown_categories(table: UnknownCategoryTable, rows: Rows, reports: Reports) -> None:
    """Record what the models reported while they computed a batch."""
    indices = list_rows(rows)
    for (member, column), positions in find_unknown_rows(reports, len(indices)).items():
        table.mark(member, column, indices[positions])


@dataclass(frozen=True, slots=True)
class RecordingAdapter(BatchAdapter):
    """The adapter of a model that has categories. Other models keep the plain one, and pay nothing."""

    table: UnknownCategoryTable = field(kw_only=True)
    arena_inputs: Sequence[Array] = field(kw_only=True)
    """A copy of the adapter with other `inputs` runs synthetic rows, which do not count."""

    @staticmethod
    def of(adapter: BatchAdapter, table: UnknownCategoryTable) -> RecordingAdapter:
        """Extend an adapter whose tables are the arena's."""
        table.is_used[0] = 1
        values = {each.name: getattr(adapter, each.name) for each in fields(adapter)}
        return RecordingAdapter(**values, table=table, arena_inputs=adapter.inputs)

    def compute(self, rows: Rows, *, individually: bool = True) -> NDArray[np.bool_] | None:
        """See `BatchAdapter.compute`."""
        with collect_unknown_categories() as reports:
            non_finite = BatchAdapter.compute(self, rows, individually=individually)
        if self.inputs is self.arena_inputs:
            record_unknown_categories(self.table, rows, reports)
        return non_finite


def add_recording(
    arena: Arena, adapters: Mapping[int, BatchAdapter], members: Collection[str]
) -> dict[int, BatchAdapter]:
    """Return the adapters by cell, with a `RecordingAdapter` for each cell that computes one of these members."""
    result = dict(adapters)
    for cell, adapter in adapters.items():
        if any(arena.config.cells[each].member in members for each in arena.geometry.computed[cell]):
            result[cell] = RecordingAdapter.of(adapter, arena.gateway_tables.unknown_categories)
    return result
