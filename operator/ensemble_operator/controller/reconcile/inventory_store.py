"""The ConfigMaps with the static inventory and with the node shapes of its pools."""

from __future__ import annotations

import logging
from collections.abc import Mapping

from ensemble_operator.controller.decision import ObjectKey
from ensemble_operator.controller.kube.client import KubeError
from ensemble_operator.controller.kube.records import ChildRecord
from ensemble_operator.controller.kube.resources import CONFIG_MAPS
from ensemble_operator.controller.reconcile.context import Context
from ensemble_operator.inventory.static import NODES_KEY

logger = logging.getLogger(__name__)
_SHAPES_KEY = "learnt.json"


class InventoryStore:
    """Reads the static inventory, and persists the node shapes, since a pool scaled to zero has no node to inspect."""

    def __init__(self, context: Context) -> None:
        settings = context.settings
        self._context = context
        self._namespace = settings.static_namespace or settings.namespace
        self._shapes_name = f"{settings.static_inventory}-learnt"
        self._tried_shapes = ""

    def read_static_inventory(self) -> dict[ObjectKey, Mapping[str, str]]:
        """Return the value of `ClusterState.static_inventory`."""
        settings = self._context.settings
        if not settings.static_inventory:
            return {}
        data = self._read_config_map(settings.static_inventory)
        if settings.namespace:  # such an operator cannot read nodes, so it would never see a pool's scale-up finish
            data = {NODES_KEY: data.get(NODES_KEY, "")}
        return {(self._namespace, settings.static_inventory): data}

    def read_pool_shapes(self) -> str:
        """Return the value of `ClusterState.pool_shapes`."""
        return self._read_config_map(self._shapes_name).get(_SHAPES_KEY, "")

    async def store_pool_shapes(self, shapes: str) -> None:
        """Store the node shapes of the pools if they changed. A failed write is not retried until they change again."""
        if not shapes or not self._namespace or shapes in (self.read_pool_shapes(), self._tried_shapes):
            return
        self._tried_shapes = shapes
        part_of = {"app.kubernetes.io/part-of": "ensembles"}
        metadata = {"name": self._shapes_name, "namespace": self._namespace, "labels": part_of}
        try:
            await self._context.writer.apply(CONFIG_MAPS.build_object(metadata, data={_SHAPES_KEY: shapes}))
        except KubeError as error:
            logger.warning("cannot store the node shapes of the pools: %s", error)

    def _read_config_map(self, name: str) -> Mapping[str, str]:
        cached = self._context.cache.get(CONFIG_MAPS, self._namespace, name)
        return cached.record.data if cached is not None and isinstance(cached.record, ChildRecord) else {}
