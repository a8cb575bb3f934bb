"""Reads the unknown categories that responses report, and describes them for the user."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Mapping

from ensemble_runtime.data.tables.unknown_categories import RESPONSE_PARAMETER

UnknownCategories = Counter[tuple[str, str]]
"""The number of rows with an unknown category, by member and column."""

_MAX_LISTED = 8


def read_unknown_categories(parameters: Mapping[str, object]) -> UnknownCategories:
    """Return the counts in the parameters of a response."""
    return flatten_counts(json.loads(str(parameters.get(RESPONSE_PARAMETER, "{}"))))


def flatten_counts(by_member: Mapping[str, Mapping[str, int]]) -> UnknownCategories:
    """Convert the counts from their JSON form, `{MEMBER: {COLUMN: ROWS}}`."""
    counts = UnknownCategories()
    for member, columns in by_member.items():
        for column, rows in columns.items():
            counts[member, column] = int(rows)
    return counts


def describe_unknown_categories(counts: UnknownCategories) -> str | None:
    """Return a warning of one line, with the most affected columns first, or None if there is nothing to report."""
    by_column: dict[str, dict[str, int]] = {}
    for (member, column), rows in counts.most_common():
        by_column.setdefault(column, {})[member] = rows
    if not by_column:
        return None
    entries = [_describe_column(column, members) for column, members in by_column.items()]
    listed = ", ".join(entries[:_MAX_LISTED])
    if len(entries) > _MAX_LISTED:
        listed += f" and {len(entries) - _MAX_LISTED} more columns"
    return f"unknown categories in {listed}; the members were not trained on these values, so check their spelling"


def _describe_column(column: str, rows_by_member: Mapping[str, int]) -> str:
    rows = max(rows_by_member.values())
    bound = "up to " if min(rows_by_member.values()) < rows else ""
    members = sorted(rows_by_member)
    names = ", ".join(members) if len(members) <= _MAX_LISTED else f"{len(members)} members"
    return f"column '{column}' ({bound}{rows:,} {'row' if rows == 1 else 'rows'} for {names})"
