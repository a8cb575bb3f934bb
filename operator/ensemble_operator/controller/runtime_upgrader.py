"""Restarts the ensembles that run an older runtime, a few at a time, if the administrator has asked for that.

It acts as `ensemblectl upgrade` does: it reads statuses and sets `spec.restartedAt`, and an ordinary rollout follows.
Each ensemble gets one attempt for each set of default images, even if a GitOps tool reverts the field.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Container, Mapping
from datetime import datetime

from ensemble_operator.api.runtime_upgrades import ATTEMPT_ANNOTATION, UpgradeProgress, select_upgrades
from ensemble_operator.api.status import RuntimeState
from ensemble_operator.controller.backoff import Backoff
from ensemble_operator.controller.decision import ObjectKey
from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.client import KubeClient, KubeError
from ensemble_operator.controller.kube.records import EnsembleRecord
from ensemble_operator.controller.kube.resources import ENSEMBLES
from ensemble_operator.controller.status.events import Event, StatusReporter
from ensemble_operator.manifests.objects import hash_json

logger = logging.getLogger(__name__)


class RuntimeUpgrader:
    """Starts upgrades. Its progress is stored in the ensembles, so it survives a restart of the operator."""

    def __init__(
        self, kube: KubeClient, cache: ObjectCache, reporter: StatusReporter, images: Mapping[str, str], limit: int
    ) -> None:
        """Move at most `limit` ensembles at a time to the default `images`."""
        self._kube = kube
        self._cache = cache
        self._reporter = reporter
        self._attempt = hash_json(dict(images), 10)
        self._limit = limit
        self._parsed: dict[tuple[str, int], UpgradeProgress] = {}
        """By status and generation."""
        self.backoff = Backoff[str]()

    async def start_upgrades(self, managed: Container[ObjectKey], now: datetime) -> bool:
        """Restart the next of the managed ensembles, and return whether there were any."""
        cached = self._cache.all(ENSEMBLES)
        records = {key: cached[key] for key in sorted(cached) if key in managed and not cached[key].deleting}
        progress = self._read_progress(records)
        excluded = {key for key, record in records.items() if not self._may_restart(record, progress[key])}
        selected = select_upgrades(progress, excluded, self._limit)
        for key in selected:
            await self._restart(records[key], now)
        return bool(selected)

    def _read_progress(self, records: Mapping[ObjectKey, EnsembleRecord]) -> dict[ObjectKey, UpgradeProgress]:
        """Parse only the statuses that have changed since the last cycle."""
        before = self._parsed
        self._parsed = {}
        progress = {}
        for key, record in records.items():
            source = record.status, record.generation
            progress[key] = before.get(source) or UpgradeProgress.parse(json.loads(record.status), record.generation)
            self._parsed[source] = progress[key]
        return progress

    def _may_restart(self, record: EnsembleRecord, progress: UpgradeProgress) -> bool:
        if progress.state != RuntimeState.OUTDATED or record.upgrade_attempt == self._attempt:
            return False
        has_own_status = record.uid in self._reporter.states  # the previous operator had other default images
        return has_own_status and not self.backoff.is_waiting(record.uid, time.monotonic())

    async def _restart(self, record: EnsembleRecord, now: datetime) -> None:
        patch = {
            "metadata": {"annotations": {ATTEMPT_ANNOTATION: self._attempt}},
            "spec": {"restartedAt": now.isoformat()},
        }
        try:
            body = await self._kube.patch(ENSEMBLES, record.namespace, record.name, record.uid, patch)
        except KubeError as error:
            logger.warning(
                "cannot upgrade the runtime: %s", error, extra={"ensemble": f"{record.namespace}/{record.name}"}
            )
            self.backoff.record_failure(record.uid, str(error), time.monotonic())
            await self._reporter.emit(record, Event("Warning", "ApiError", f"cannot upgrade the runtime: {error}"))
            return
        if body is not None:
            self._cache.observe(ENSEMBLES, body)
            event = Event("Normal", "UpgradingRuntime", "restarting with the default runtime images")
            await self._reporter.emit(record, event)
