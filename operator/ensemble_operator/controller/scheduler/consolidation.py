"""Finds replicas to move off half-empty nodes, so that an autoscaler can remove those nodes.

Pods are pinned to their nodes, so no autoscaler can move them itself. A replica moves only to a fuller node, which
guarantees that consolidation ends.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

from ensemble_operator.controller.scheduler.ledger import DeviceRequest, Ledger, Replica, ReplicaPlacement, device_class
from ensemble_operator.controller.scheduler.placement import ZONE, Solve, find_memory_shortfall, plan_on_devices
from ensemble_runtime.errors import EnsembleError

MAX_UTILIZATION = 0.5
"""Nodes above this utilization are not emptied. Cluster Autoscaler's default threshold is the same."""
MAX_SOURCES = 32
"""The number of nodes that one cycle tries to empty, which keeps its cost linear in the number of nodes."""


def find_fuller_node(
    request: DeviceRequest,
    ledger: Ledger,
    placed: ReplicaPlacement,
    targets: Iterable[str],
    siblings: Mapping[str, int],
    solve: Solve,
) -> ReplicaPlacement | None:
    """Return the replica's plan on equal devices of the first target that has them, or None.

    Args:
        request: The ensemble's request.
        ledger: The free resources.
        placed: The current placement, on one node.
        targets: Node names, in order of preference.
        siblings: The ensemble's replica count by node. A move never reduces their spread over nodes or zones.
        solve: The planner.
    """
    (source,) = placed.nodes
    millis, size = request.overhead
    offers = ledger.offers(
        request.constraints, request.pod_millis + millis, request.pod_bytes + size, request.gpu_millis, request.avoid
    )
    needed = Counter(map(device_class, placed.devices))
    other_zones = {ledger.nodes[node].labels.get(ZONE) for node in siblings} - {ledger.nodes[source].labels.get(ZONE)}
    for target in targets:
        if target not in offers or target in siblings or ledger.nodes[target].labels.get(ZONE) in other_zones:
            continue
        if needed <= Counter(dict(offers[target])):
            devices = ledger.pick(target, needed, request.constraints)
            cells = Replica(placed.devices, placed.running).moved_to(devices)
            try:
                moved = plan_on_devices(request, devices, cells, solve, fixed=True)
            except EnsembleError:
                return None
            if find_memory_shortfall(request, ledger, moved) is None:
                return moved
    return None
