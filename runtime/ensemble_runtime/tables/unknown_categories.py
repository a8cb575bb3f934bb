"""Lets a model report the rows in which a column has a category that it was not trained on."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import numpy as np
from numpy.typing import NDArray

RESPONSE_PARAMETER = "unknown_categories"
"""The response parameter with a request's counts: a string of JSON, `{MEMBER: {COLUMN: ROWS}}`."""

Reports = dict[tuple[str, str], list[NDArray[np.bool_]]]
"""The masks that were reported for each member and column, in order."""

_reports: ContextVar[Reports | None] = ContextVar("unknown_categories", default=None)


def report_unknown_categories(member: str, column: str, is_unknown: NDArray[np.bool_]) -> None:
    """Report the unknown categories of a batch. Call this from `predict`, in the thread that called it.

    Only rows of requests are counted, and each only once, so a model need not know why it runs.

    Args:
        member: The member's name.
        column: The column's name in the manifest's inputs.
        is_unknown: Shape (rows,). A null is not unknown. Report a categorical column even if no row is unknown: the
            server learns during the warm-up which models have categories, and spends nothing on the others.
    """
    reports = _reports.get()
    if reports is not None:
        reports.setdefault((member, column), []).append(is_unknown)


@contextmanager
def collect_unknown_categories() -> Iterator[Reports]:
    """Collect what the models report in this thread."""
    reports: Reports = {}
    token = _reports.set(reports)
    try:
        yield reports
    finally:
        _reports.reset(token)


def find_unknown_rows(reports: Reports, rows: int) -> dict[tuple[str, str], NDArray[np.intp]]:
    """Return the positions with an unknown category in a batch of `rows` rows, for the columns that have any."""
    # A batch may run in pieces. Anything after its rows is padding, or a second run by the engine's guard.
    return {
        key: np.flatnonzero(np.concatenate(masks)[:rows])
        for key, masks in reports.items()
        if any(map(np.count_nonzero, masks))
    }
