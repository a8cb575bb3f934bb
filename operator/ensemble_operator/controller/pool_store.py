"""Keeps what is known of node pools in a ConfigMap: an empty pool has no node to inspect."""

from __future__ import annotations

import logging

from ensemble_operator.controller.cache import ObjectCache
from ensemble_operator.controller.kube import KubeError
from ensemble_operator.controller.object_writer import ObjectWriter
from ensemble_operator.controller.operator_settings import Settings
from ensemble_operator.controller.records import ChildRecord
from ensemble_operator.controller.resource_kinds import CONFIG_MAPS

_POOL_STORE_KEY = "learnt.json"

logger = logging.getLogger(__name__)


class PoolStore:
    """Reads and writes it."""

    def __init__(self, settings: Settings, cache: ObjectCache, writer: ObjectWriter) -> None:
        """Nothing is written yet."""
        self._namespace = settings.static_namespace or settings.namespace
        self._name = f"{settings.static_inventory}-learnt"
        self._cache, self._writer = cache, writer
        self._tried = ""

    @property
    def kept(self) -> str:
        """What was kept last; empty where there is nothing."""
        seen = self._cache.get(CONFIG_MAPS, self._namespace, self._name)
        record = seen.record if seen is not None else None
        return record.data.get(_POOL_STORE_KEY, "") if isinstance(record, ChildRecord) else ""

    async def keep(self, learnt: str) -> None:
        """Write it down where it is news; what is refused is not tried again until there is other news."""
        if not learnt or not self._namespace or learnt in (self.kept, self._tried):
            return
        self._tried = learnt
        marks = {"app.kubernetes.io/part-of": "ensembles"}
        metadata = {"name": self._name, "namespace": self._namespace, "labels": marks}
        try:
            await self._writer.apply(
                {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {_POOL_STORE_KEY: learnt}}
            )
        except KubeError as error:
            logger.warning("cannot keep what was learnt of node pools: %s", error)
