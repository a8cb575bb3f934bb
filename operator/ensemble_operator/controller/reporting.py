"""Reports to users: writes changed statuses, and an Event for each condition that changed."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Any

from ensemble_operator.api.remedies import advised
from ensemble_operator.controller.cache import ObjectCache
from ensemble_operator.controller.events import Event, EventDeduplicator
from ensemble_operator.controller.kube import KubeClient, KubeError
from ensemble_operator.controller.notices import events_for_transitions
from ensemble_operator.controller.records import EnsembleRecord, to_canonical_json
from ensemble_operator.controller.resource_kinds import ENSEMBLES
from ensemble_operator.controller.status_report import StatusInput, compute_status, condition_statuses


class StatusReporter:
    """Writes statuses and Events, and keeps the conditions of every ensemble."""

    def __init__(self, kube: KubeClient, cache: ObjectCache) -> None:
        """`cache` knows the statuses as they are, and is told of those that are written."""
        self._kube, self._cache = kube, cache
        self._journal = EventDeduplicator()
        self._conditions: dict[str, dict[str, str]] = {}

    def conditions(self) -> Iterable[Mapping[str, str]]:
        """Of each ensemble, condition type -> status."""
        return self._conditions.values()

    def forget_all_but(self, uids: set[str]) -> None:
        """Forget ensembles that are gone."""
        for uid in self._conditions.keys() - uids:
            del self._conditions[uid]

    async def report(self, view: StatusInput) -> None:
        """Write an ensemble's status and Events if they have changed.

        Raises:
            KubeError: The status cannot be written.
        """
        record = view.record
        seen = self._cache.get(ENSEMBLES, record.namespace, record.name)
        written = seen.record.status if seen is not None and isinstance(seen.record, EnsembleRecord) else record.status
        before: dict[str, Any] = json.loads(written)
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        after = compute_status(view, before, now)
        said = after["conditions"]
        after["conditions"] = [c | {"message": advised(c["reason"], c["message"])} for c in said]
        self._conditions[record.uid] = condition_statuses(after)
        if to_canonical_json(after) == written:
            return
        body = {
            "apiVersion": ENSEMBLES.api_version,
            "kind": ENSEMBLES.kind,
            "metadata": {"name": record.name, "namespace": record.namespace, "uid": record.uid},
            "status": after,
        }
        try:
            result = await self._kube.apply_status(body)
        except KubeError as error:
            if not error.passing:  # it would go unnoticed otherwise
                await self._tell(record, Event("Warning", "StatusRefused", str(error)), now)
            raise
        if result is None:
            return
        self._cache.observe(ENSEMBLES, result)
        for notice in events_for_transitions(before, after):
            await self._tell(record, notice, now)

    async def _tell(self, record: EnsembleRecord, notice: Event, now: str) -> None:
        event = self._journal.admit(record, notice, time.monotonic(), now)
        if event is not None:
            with contextlib.suppress(KubeError):  # an Event is a courtesy
                await self._kube.apply(event)
