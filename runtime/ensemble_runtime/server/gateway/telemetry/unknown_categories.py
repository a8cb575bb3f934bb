"""Adds the unknown categories of a request to its outcome, and logs each column's first one."""

from __future__ import annotations

import logging
from dataclasses import replace

from ensemble_runtime.server.dispatch.port import Lease, Outcome

logger = logging.getLogger(__name__)


class UnknownCategoryReporter:
    """Reports the unknown categories of one gateway's requests. Values are the clients' data, and are not logged."""

    def __init__(self, *, is_shard: bool) -> None:
        """A shard only passes them on. Its head counts and logs them, and ignores those of its warm-up row."""
        self._is_shard = is_shard
        self._logged: set[tuple[str, str]] = set()

    def annotate(self, outcome: Outcome, lease: Lease) -> Outcome:
        """Return the outcome with the request's unknown categories, or the same object if there are none."""
        if not (outcome.answered or self._is_shard):
            return outcome
        unknown = lease.read_unknown_categories(is_counted=not self._is_shard)
        if not unknown:
            return outcome
        if not self._is_shard:
            self._log_first([(member, column) for member, columns in unknown.items() for column in columns])
        return replace(outcome, unknown_categories=unknown)

    def _log_first(self, pairs: list[tuple[str, str]]) -> None:
        members_by_column: dict[str, list[str]] = {}
        for member, column in pairs:
            if (member, column) not in self._logged:
                members_by_column.setdefault(column, []).append(member)
        self._logged.update(pairs)
        for column, members in members_by_column.items():
            logger.warning(
                "unknown categories in column '%s' for %s; the metric ensemble_unknown_categories_total counts them",
                column,
                ", ".join(members),
            )
