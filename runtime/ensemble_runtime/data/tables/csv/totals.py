"""Recognizes the row of totals below a table from a spreadsheet, which is no record."""

from __future__ import annotations

import math
import re
from collections import defaultdict
from dataclasses import replace
from itertools import islice

import numpy as np

from ensemble_runtime.data.tables.batches import Batch
from ensemble_runtime.data.tables.csv.rows import Rows

_LABEL = re.compile(r"(grand )?totals?:?|sum:?", re.IGNORECASE)
_MAX_COLUMNS = 16
_TOLERANCE = 1e-3
"""The relative difference that the rounding of displayed numbers can cause in a sum."""


class TotalsDetector:
    """Sums up the first columns of one file. The label alone may also be a category."""

    def __init__(self) -> None:
        self._sums = defaultdict[str, float](float)

    def reject_totals(self, batch: Batch, rows: Rows) -> Batch:
        """Return the next batch of the file, with an error in place of its last row if that holds the totals."""
        if not len(batch.rows):
            return batch
        are_sums = []
        numeric = (name for name, values in batch.columns.items() if values.dtype.kind in "fiu")
        for name in islice(numeric, _MAX_COLUMNS):
            values = np.ma.filled(batch.columns[name].astype(np.float64), np.nan)
            values = np.where(np.isfinite(values), values, 0)
            with np.errstate(over="ignore", invalid="ignore"):
                earlier = self._sums[name] + float(values[:-1].sum())
            last = float(values[-1])
            if last:
                are_sums.append(math.isclose(last, earlier, rel_tol=_TOLERANCE))
            self._sums[name] = earlier + last

        # A row of totals may have means in some columns.
        has_sums = bool(are_sums) and 2 * sum(are_sums) >= len(are_sums)
        if not has_sums or not _has_label(rows):
            return batch
        return replace(
            batch,
            rows=batch.rows[:-1],
            columns={name: values[:-1] for name, values in batch.columns.items()},
            ids=[ids[:-1] for ids in batch.ids],
            errors={**batch.errors, int(batch.rows[-1]): f"line {rows.lines[-1]} holds totals; remove it"},
        )


def _has_label(rows: Rows) -> bool:
    cells = (column[-1].as_py() for column in rows.cells.columns)
    return any(_LABEL.fullmatch(cell.strip()) for cell in cells)
