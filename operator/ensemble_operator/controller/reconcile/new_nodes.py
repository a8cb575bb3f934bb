"""Reads the node of a newly bound pod, if the cache has no ready node of that name.

Pods and nodes have separate watches. After a scale-up, the binding of a pod may therefore arrive before the readiness
of its node, and the pod would be deleted as if it had lost that node.
"""

from __future__ import annotations

import logging

from ensemble_operator.controller.kube.client import KubeError
from ensemble_operator.controller.kube.resources import NODES
from ensemble_operator.controller.reconcile.context import Context, run_bounded

logger = logging.getLogger(__name__)


class NewNodeReader:
    """Keeps the cached nodes at least as recent as the bindings of the operator's pods."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._bound_pods: set[str] = set()
        """The UIDs of the pods that were bound at the last call. If their nodes fail, the watch reports it."""

    async def refresh_nodes(self) -> None:
        """Update the cache. The caller must read it before its next `await`, during which more pods may be bound."""
        while names := self._take_doubtful_nodes():
            await run_bounded(self._read_node(name) for name in sorted(names))

    def _take_doubtful_nodes(self) -> set[str]:
        """Return the nodes that seem unavailable although a pod has been bound to them since the last call."""
        cache = self._context.cache
        nodes = cache.all(NODES)
        if not nodes:
            return set()  # an operator with the scope Namespace cannot read nodes
        bound_pods = [pod for pod in cache.list_managed_pods().values() if pod.node]
        used_nodes = {pod.node for pod in bound_pods if pod.uid not in self._bound_pods}
        self._bound_pods = {pod.uid for pod in bound_pods}
        ready_nodes = {node.name for node in nodes.values() if node.ready}
        return used_nodes - ready_nodes

    async def _read_node(self, name: str) -> None:
        try:
            body = await self._context.kube.find_by_name(NODES, "", name)
        except KubeError as error:  # the repair of other pods must not wait for this
            logger.warning("cannot read node %s: %s", name, error)
            return
        if body is not None and self._context.cache.observe(NODES, body):
            self._context.trigger()  # the watch event will change nothing, and so start no cycle
