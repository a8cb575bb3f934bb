"""Lets a model report the rows in which a column has a category that it was not trained on."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import numpy as np
from numpy.typing import NDArray

RESPONSE_PARAMETER = "unknown_categories"
"""The response parameter with a request's counts: a string of JSON, `{MEMBER: {COLUMN: ROWS}}`."""

Reports = dict[tuple[tuple[str, ...], tuple[str, ...]], list[NDArray[np.bool_]]]
"""The masks of shape (rows, columns) that were reported for some members and columns, in order."""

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
    report_unknown_columns((member,), (column,), np.reshape(is_unknown, (-1, 1)))


def report_unknown_columns(members: tuple[str, ...], columns: tuple[str, ...], is_unknown: NDArray[np.bool_]) -> None:
    """Report several columns at once, for members with the same categories. The mask has the shape (rows, columns)."""
    reports = _reports.get()
    if reports is not None:
        reports.setdefault((members, columns), []).append(is_unknown)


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
    positions = {}
    for (members, columns), masks in reports.items():
        if not any(map(np.count_nonzero, masks)):
            continue
        # A batch may run in pieces. Anything after its rows is padding, or a second run by the engine's guard.
        is_unknown = np.concatenate(masks)[:rows]
        for column in np.flatnonzero(is_unknown.any(axis=0)):
            unknown_rows = np.flatnonzero(is_unknown[:, column])
            for member in members:
                positions[member, columns[column]] = unknown_rows
    return positions
