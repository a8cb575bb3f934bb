"""Nodes and GPUs that a person states in a ConfigMap: for installs that may not read nodes, or nodes without labels."""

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

# GPUs in a static inventory.


class StaticGpus(Schema):
    """Equal GPUs of a node: those of a device plugin cannot be chosen."""

    type: DeviceType = Field(description="What profiles are keyed by, e.g. NVIDIA-A100-SXM4-40GB.")
    count: int = Field(ge=1, le=64, description="How many there are for ensembles and others.")
    memory_mib: int = Field(ge=1, le=2**24, description="Memory of each.")


# Node pools in a static inventory: the nodes that an autoscaler can add, and how pods select them.


_SPOT = frozenset(
    {
        ("karpenter.sh/capacity-type", "spot"),
        ("eks.amazonaws.com/capacityType", "SPOT"),
        ("cloud.google.com/gke-spot", "true"),
        ("cloud.google.com/gke-preemptible", "true"),
        ("kubernetes.azure.com/scalesetpriority", "spot"),
    }
)


def is_spot(labels: Mapping[str, str]) -> bool:
    """Whether a node's labels say that it may be taken away at short notice."""
    return not _SPOT.isdisjoint(labels.items())


class PoolTaint(Schema):
    """A taint that the pool's nodes come with."""

    key: LabelKey = Field(description="Its key.")
    value: LabelValue = Field("", description="Its value.")
    effect: TaintEffect = Field(description="What it does to pods that do not tolerate it.")


class StaticPool(Schema):
    """Nodes that are not there yet, all alike."""

    name: Name = Field(description="What the pool is called in statuses.")
    labels: Annotated[dict[LabelKey, LabelValue], Field(min_length=1, max_length=32)] = Field(
        description="Labels that the pool's nodes have and no others: pods that ask for them are given a node of it."
    )
    taints: tuple[PoolTaint, ...] = Field((), max_length=32, description="Taints that its nodes come with.")
    gpus: StaticGpus | None = Field(None, description="GPUs of each node; default: as nodes of it had that were there.")
    cores: int | None = Field(None, ge=1, le=4096, description="Cores of each that pods can have; the same.")
    memory_mib: int | None = Field(None, ge=1, le=2**30, description="Memory of each that pods can have; the same.")
    price: float | None = Field(None, ge=0, le=1e6, description="What a node costs an hour, in any currency.")
    spot: bool = Field(False, description="Whether its nodes may be taken away at short notice.")
    max_nodes: int = Field(ge=1, le=5000, description="Most nodes that the autoscaler gives the pool.")

    def owns(self, labels: Mapping[str, str]) -> bool:
        """Whether a node with these labels is of the pool."""
        return self.labels.items() <= labels.items()


NODES_KEY = "nodes.yaml"
"""Key of the ConfigMap's data."""
POOLS_KEY = "pools.yaml"
"""The same of the pools whose nodes are to come."""
_MIB = 2**20


class StaticNode(Schema):
    """A node as stated."""

    name: ObjectName = Field(description="The node's name: pods are pinned to it.")
    gpus: StaticGpus | None = Field(None, description="Its GPUs.")
    cores: int = Field(0, ge=0, le=4096, description="Cores for ensembles, where the node itself cannot be read.")
    memory_mib: int = Field(0, ge=0, le=2**30, description="Memory that goes with them.")


class _Nodes(Schema):
    nodes: Annotated[tuple[StaticNode, ...], distinct("name")] = Field(max_length=5000)


class _Pools(Schema):
    pools: Annotated[tuple[StaticPool, ...], distinct("name")] = Field(max_length=200)


@dataclass(frozen=True, slots=True)
class StaticInventory:
    """All nodes as stated, by name, and the pools that more can come from."""

    nodes: Mapping[str, StaticNode]
    pools: tuple[StaticPool, ...] = ()


def parse_static_inventory(data: Mapping[str, str], source: str = "static inventory") -> StaticInventory:
    """Read the ConfigMap's data: under `nodes.yaml` a YAML list of nodes, under `pools.yaml` one of pools; or both.

    Raises:
        ManifestError: One line a fault, each with the path and what was expected.
    """
    if not data.keys() & {NODES_KEY, POOLS_KEY}:
        raise ManifestError(
            f"{source}: no key '{NODES_KEY}' and no key '{POOLS_KEY}'; expected one to hold a YAML list of nodes, or of pools"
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
    """The GPUs of a node as stated, less those that pods that are not ours request; arguments as in `labelled`."""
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
    """What is taken for granted of a node that cannot be read: it is ready, and nothing keeps pods off it."""
    allocatable = {"cpu": node.cores * 1000, "memory": node.memory_mib * _MIB}
    return NodeRecord(node.name, ready=True, cordoned=False, taints=(), labels={}, allocatable=allocatable)


def _format_faults(source: str, document: Document, what: str, faults: Collection[Fault]) -> Iterator[str]:
    for fault in faults:
        below = fault.path[1:] if fault.path[:1] == (what,) else fault.path
        line = fault.line or document.line(below)
        yield f"{source}:{line}: {fault}" if line else f"{source}: {fault}"
