"""Finds the GPU types of a cluster as the operator does, including those whose GPUs are all in use."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from ensemble_operator.api.placement import Placement
from ensemble_operator.controller.settings import Settings
from ensemble_operator.inventory.builder import build_inventory
from ensemble_operator.inventory.constraints import NodeConstraints, explain_unschedulable
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.gpu_labels import GPU, list_gpu_resources
from ensemble_operator.inventory.node import Node, NodeRecord, parse_node
from ensemble_operator.inventory.pools import add_pool_gpu_labels, add_pool_prices, list_planned_nodes
from ensemble_operator.inventory.slices import DRIVERS, parse_slice
from ensemble_operator.inventory.static import StaticInventory
from ensemble_operator.profiles.table import MIB
from ensemble_runtime.config.capacity.gpu_support import Finding, GpuPlatform
from ensemblectl.clients.cluster import Cluster

PLACEMENT_REMEDY = "change the Helm value tests.gpu.placement, which can also exclude nodes"
_EXCLUDED_BY_USER = ("NotSelected", "Spot")


@dataclass(frozen=True)
class GpuGroup:
    """GPUs of one type and driver version that pods request in the same way, so that any of them stands for all."""

    platform: GpuPlatform
    gpus: Sequence[Device]

    @property
    def title(self) -> str:
        """The type, and what distinguishes the group from others of that type."""
        gpu = self.gpus[0]
        traits = {
            f"driver {self.platform.driver}": self.platform.driver,
            "DRA": gpu.driver,
            "shared": gpu.slots,
            "new node": gpu.awaits,
        }
        return ", ".join([gpu.type, *(trait for trait, applies in traits.items() if applies)])


def find_gpu_groups(
    cluster: Cluster, settings: Settings, static: StaticInventory | None, placement: Placement
) -> Iterator[GpuGroup | Finding]:
    """Yield the groups that a pod with this placement can reach, and an error for the GPUs that it cannot.

    Raises:
        EnsembleError: The nodes cannot be listed.
    """
    constraints = NodeConstraints(
        tolerations=placement.tolerations,
        node_selector=placement.node_selector,
        spot=placement.spot,
        required=placement.required_terms,
    )
    records, nodes = _list_nodes(cluster, settings, static)
    groups: dict[tuple[GpuPlatform, object], list[Device]] = defaultdict(list)
    obstacles: dict[str, str] = {}
    reached: set[str] = set()
    for node in nodes:
        obstacle = explain_unschedulable(node, constraints)
        if _is_excluded(node, constraints):
            continue
        if not node.devices and not obstacle and _has_gpu_hardware(records.get(node.name)):
            cause = "; ".join(node.notes) or "it offers no GPU; check its driver, and its device plugin or DRA driver"
            yield Finding(f"node {node.name}", "error", cause, f"repair the node, or {PLACEMENT_REMEDY}")
        for gpu in node.devices:
            if obstacle:
                obstacles[gpu.type] = f"node {node.name} accepts no pod: {obstacle}"
            elif node.pool is None or gpu.type not in reached:  # a pool grows only for a type that has no node
                groups[node.gpu_platforms[gpu.type], (gpu.type, gpu.driver, gpu.slots)].append(gpu)
                reached.add(gpu.type)
    for gpu_type in sorted(obstacles.keys() - reached):
        yield Finding(gpu_type, "error", obstacles[gpu_type], PLACEMENT_REMEDY)
    for (platform, _), gpus in groups.items():
        yield GpuGroup(platform, gpus)


def _list_nodes(
    cluster: Cluster, settings: Settings, static: StaticInventory | None
) -> tuple[dict[str, NodeRecord], list[Node]]:
    """Return the Node objects by name, and the inventory of an idle cluster, with the nodes that pools can add last."""
    can_list_nodes = not settings.namespace
    pools, reserve = static.pools if static else (), settings.gpu_reserve_mib * MIB
    records = add_pool_gpu_labels([parse_node(node) for node in cluster.nodes()] if can_list_nodes else [], pools)
    inventory = build_inventory(
        records,
        slices=map(parse_slice, cluster.slices()) if can_list_nodes else (),
        static=static,
        reserve_bytes=reserve,
        drivers={**DRIVERS, **settings.dra_drivers},
        platforms=settings.platforms,
    )
    nodes = [*add_pool_prices(inventory.nodes, pools), *list_planned_nodes(pools, records, (), reserve)]
    return {record.name: record for record in records}, nodes


def _is_excluded(node: Node, constraints: NodeConstraints) -> bool:
    """Return whether the placement rules a node out, whatever its state."""
    reason = explain_unschedulable(replace(node, excluded=None), constraints)
    return reason is not None and reason.startswith(_EXCLUDED_BY_USER)


def _has_gpu_hardware(record: NodeRecord | None) -> bool:
    """Without a working driver a node offers no GPU, but it keeps the labels of its cloud or of the GPU Operator."""
    if record is None:
        return False
    return bool(record.type_labels or list_gpu_resources(record)) or record.labels.get(f"{GPU}.present") == "true"
