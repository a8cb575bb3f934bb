"""The static inventory: nodes and node pools that an administrator lists in a ConfigMap.

It serves installations that may not read nodes, nodes without GPU labels, and pools that an autoscaler can grow.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Annotated, TypeVar

import yaml
from pydantic import Field, ValidationError

from ensemble_operator.api.contradiction import distinct
from ensemble_operator.api.document import Document, Fault, documents
from ensemble_operator.api.ensemble import DeviceType
from ensemble_operator.api.faults import explain
from ensemble_operator.api.placement import LabelKey, LabelValue, TaintEffect
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.gpu_labels import GPU, assign_slot_names
from ensemble_operator.inventory.node import GpuOffer, InventorySource, NodeRecord, compute_usable_bytes
from ensemble_runtime.config import DeviceKind, Name, ObjectName, Schema
from ensemble_runtime.config.base import device_type
from ensemble_runtime.errors import ManifestError


class StaticGpus(Schema):
    """The GPUs of a node. They must be identical, because a device plugin does not let pods choose."""

    type: DeviceType = Field(description="Device type, as in ModelProfiles, e.g. NVIDIA-A100-SXM4-40GB.")
    count: int = Field(ge=1, le=64, description="Number of GPUs, including those that other workloads use.")
    memory_mib: int = Field(ge=1, le=2**24, description="Memory of each GPU.")


SPOT_LABELS = frozenset(
    {
        ("karpenter.sh/capacity-type", "spot"),
        ("eks.amazonaws.com/capacityType", "SPOT"),
        ("cloud.google.com/gke-spot", "true"),
        ("cloud.google.com/gke-preemptible", "true"),
        ("kubernetes.azure.com/scalesetpriority", "spot"),
    }
)


def is_spot(labels: Mapping[str, str]) -> bool:
    """Return whether a node's labels mark it as a spot instance."""
    return not SPOT_LABELS.isdisjoint(labels.items())


class PoolTaint(Schema):
    """A taint of the pool's nodes."""

    key: LabelKey = Field(description="Taint key.")
    value: LabelValue = Field("", description="Taint value.")
    effect: TaintEffect = Field(description="Taint effect.")


class StaticPool(Schema):
    """A pool of identical nodes that an autoscaler can add."""

    name: Name = Field(description="Name of the pool in status messages.")
    labels: Annotated[dict[LabelKey, LabelValue], Field(min_length=1, max_length=32)] = Field(
        description="Labels that only this pool's nodes have. Pods select the pool by them."
    )
    taints: tuple[PoolTaint, ...] = Field((), max_length=32, description="Taints of new nodes.")
    gpus: StaticGpus | None = Field(None, description="GPUs per node. Default: as observed.")
    cores: int | None = Field(None, ge=1, le=4096, description="Allocatable cores. Default: as observed.")
    memory_mib: int | None = Field(None, ge=1, le=2**30, description="Allocatable memory. Default: as observed.")
    price: float | None = Field(None, ge=0, le=1e6, description="Hourly price of a node, in any currency.")
    spot: bool = Field(False, description="Whether the nodes are spot instances.")
    max_nodes: int = Field(ge=1, le=5000, description="Maximum size of the pool.")

    def owns(self, labels: Mapping[str, str]) -> bool:
        """Return whether a node with these labels belongs to the pool."""
        return self.labels.items() <= labels.items()


NODES_KEY = "nodes.yaml"
"""The ConfigMap key of the nodes."""
POOLS_KEY = "pools.yaml"
"""The ConfigMap key of the pools."""
_MIB = 2**20


class StaticNode(Schema):
    """A node in the static inventory."""

    name: ObjectName = Field(description="Name of the node.")
    gpus: StaticGpus | None = Field(None, description="GPUs of the node.")
    cores: int = Field(0, ge=0, le=4096, description="Cores for ensembles, if the Node cannot be read.")
    memory_mib: int = Field(0, ge=0, le=2**30, description="Memory for ensembles, if the Node cannot be read.")


class _Nodes(Schema):
    nodes: Annotated[tuple[StaticNode, ...], distinct("name")] = Field(max_length=5000)


class _Pools(Schema):
    pools: Annotated[tuple[StaticPool, ...], distinct("name")] = Field(max_length=200)


@dataclass(frozen=True, slots=True)
class StaticInventory:
    """The configured nodes, by name, and the configured pools."""

    nodes: Mapping[str, StaticNode]
    pools: tuple[StaticPool, ...] = ()


def parse_static_inventory(data: Mapping[str, str], source: str = "static inventory") -> StaticInventory:
    """Parse the YAML lists of nodes and pools in the ConfigMap.

    Raises:
        ManifestError: The data is invalid. Each line of the message has a path and the expected value.
    """
    if not data.keys() & {NODES_KEY, POOLS_KEY}:
        raise ManifestError(
            f"{source}: no key '{NODES_KEY}' and no key '{POOLS_KEY}'; "
            "expected one to hold a YAML list of nodes, or of pools"
        )
    nodes = _parse_list(data[NODES_KEY], _Nodes, "nodes", source).nodes if NODES_KEY in data else ()
    pools = _parse_list(data[POOLS_KEY], _Pools, "pools", source).pools if POOLS_KEY in data else ()
    return StaticInventory({node.name: node for node in nodes}, pools)


_ListModel = TypeVar("_ListModel", bound=Schema)


def _parse_list(text: str, model: type[_ListModel], what: str, source: str) -> _ListModel:
    try:
        found = list(documents(text))
    except (yaml.YAMLError, ValueError) as error:
        raise ManifestError(f"{source}: {str(error).replace(chr(10), ' ')}") from error
    if len(found) != 1 or not isinstance(found[0].value, list):
        raise ManifestError(f"{source}: expected one YAML list of {what}")
    try:
        parsed = model.model_validate_json(json.dumps({what: found[0].value}), by_alias=True, by_name=False)
    except ValidationError as error:
        faults = [*found[0].faults, *explain(error, model)]
        raise ManifestError("\n".join(_format_faults(source, found[0], what, faults))) from error
    if found[0].faults:
        raise ManifestError("\n".join(_format_faults(source, found[0], what, found[0].faults)))
    return parsed


def offer_static_gpus(
    node: StaticNode, taken: Mapping[str, int], held: Collection[str], reserve_bytes: int
) -> GpuOffer:
    """Return a static node's GPUs that other pods do not request. See `offer_labelled_gpus` for the arguments."""
    if node.gpus is None:
        return GpuOffer()
    memory = node.gpus.memory_mib * _MIB
    if (usable := compute_usable_bytes(memory, reserve_bytes)) <= 0:
        return GpuOffer(
            notes=(f"the reserve of {reserve_bytes // _MIB} MiB leaves nothing of {node.gpus.memory_mib} MiB",)
        )
    count = max(0, node.gpus.count - taken.get(GPU, 0))
    kind, type_ = DeviceKind.GPU, device_type(node.gpus.type)
    devices = (
        Device(name, node.name, kind, type_, usable, source=InventorySource.STATIC)
        for name in assign_slot_names("gpu", count, held)
    )
    return GpuOffer(tuple(devices))


def assume_node_record(node: StaticNode) -> NodeRecord:
    """Return the record that is assumed for a node that cannot be read: ready and without taints."""
    allocatable = {"cpu": node.cores * 1000, "memory": node.memory_mib * _MIB}
    return NodeRecord(node.name, ready=True, cordoned=False, taints=(), labels={}, allocatable=allocatable)


def _format_faults(source: str, document: Document, what: str, faults: Collection[Fault]) -> Iterator[str]:
    for fault in faults:
        below = fault.path[1:] if fault.path[:1] == (what,) else fault.path
        line = fault.line or document.line(below)
        yield f"{source}:{line}: {fault}" if line else f"{source}: {fault}"
