"""Nodes and their resources, as read from Kubernetes and as used for planning."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from decimal import Decimal
from enum import StrEnum
from functools import lru_cache
from typing import Any

from ensemble_operator.inventory.device import Device
from ensemble_runtime.config.capacity.gpu_support import GpuPlatform

_QUANTITY = re.compile(r"([+-]?[0-9.]+)(?:([eE][+-]?[0-9]+)|(n|u|m|k|Ki|Mi|Gi|Ti|Pi|Ei|M|G|T|P|E))?")
_QUANTITY_SCALES = {
    **{suffix: Decimal(10) ** (3 * power) for power, suffix in zip(range(-3, 0), "num", strict=True)},
    **{suffix: Decimal(10) ** (3 * power) for power, suffix in enumerate("kMGTPE", 1)},
    **{suffix + "i": Decimal(1024) ** power for power, suffix in enumerate("KMGTPE", 1)},
}


@lru_cache(maxsize=4096)
def parse_quantity(text: str | int, *, per: int = 1) -> int:
    """Parse a Kubernetes quantity such as 250m, 16Gi or 1e3 into an integer, rounding up as Kubernetes does.

    Args:
        text: The quantity. Some serializers write plain numbers without quotes.
        per: The scale of the result. 1000 gives millicores.

    Raises:
        ValueError: The text is not a quantity.
    """
    match = _QUANTITY.fullmatch(str(text))
    if match is None:
        raise ValueError(f"got '{text}', expected a quantity such as 250m, 2 or 16Gi")
    digits, exponent, suffix = match.groups()
    return math.ceil(Decimal(digits + (exponent or "")) * (_QUANTITY_SCALES[suffix] if suffix else 1) * per)


_DRIVER_MEMORY_DIVISOR = 100
"""The driver reserves up to 1%: 762 of 81,920 MiB on an A100, and 699 of 143,771 MiB on an H200."""


def compute_usable_bytes(total: int, reserve: int) -> int:
    """Return the GPU memory available to members, after the larger of the reserve and the driver's share."""
    return total - max(reserve, total // _DRIVER_MEMORY_DIVISOR)


UNLIMITED_PODS = 2**30
"""The pod capacity that is assumed if a node does not report one."""


class InventorySource(StrEnum):
    """The source of the information about a node's GPUs."""

    LABELS = "Labels"
    RESOURCE_SLICES = "ResourceSlices"
    STATIC = "Static"
    NONE = "None"


@dataclass(frozen=True, slots=True)
class Taint:
    """A taint of a node."""

    key: str
    value: str
    effect: str

    def __str__(self) -> str:
        """Format the taint as kubectl does: ``key=value:Effect``."""
        return f"{self.key}={self.value}:{self.effect}" if self.value else f"{self.key}:{self.effect}"


@dataclass(frozen=True, slots=True)
class Occupant:
    """Another workload's GPU pod, which kube-scheduler would preempt for a pod of higher priority."""

    priority: int
    devices: tuple[str, ...]
    """The names of the devices that stand for its GPUs."""
    millis: int
    memory_bytes: int


@dataclass(frozen=True, slots=True)
class Node:
    """A node, with the resources that are available to all ensembles together."""

    name: str
    ready: bool
    excluded: str | None = None
    """The reason why no pod may start here: NotReady, Cordoned or OtherPlatform. Taints are checked per ensemble."""
    devices: tuple[Device, ...] = ()
    """The GPUs, including those that our pods and the occupants hold."""
    cpu_millis: int = 0
    """Allocatable CPU in millicores."""
    memory_bytes: int = 0
    """Allocatable memory."""
    cpu_free_millis: int = 0
    """Allocatable CPU minus the requests of other pods."""
    memory_free_bytes: int = 0
    taints: tuple[Taint, ...] = ()
    labels: Mapping[str, str] = field(default_factory=dict)
    source: InventorySource = InventorySource.NONE
    pods_free: int = UNLIMITED_PODS
    """The number of additional pods that the kubelet accepts."""
    notes: tuple[str, ...] = ()
    """Messages about devices that are not offered."""
    price: float | None = None
    """The hourly price, if known."""
    spot: bool = False
    pool: str | None = None
    """The pool that will provide the node, or None if the node exists."""
    awaits: tuple[tuple[str, str], ...] = ()
    """The labels by which pods select a planned node."""
    first_slot: int = 0
    """The lowest number of its CPU devices (see `pools`)."""
    memory_deficit_bytes: int = 0
    """The amount by which requests exceed allocatable memory, which pending pods can cause."""
    occupants: tuple[Occupant, ...] = ()
    foreign_gpus: int = 0
    """The number of GPUs that other workloads use."""
    removable: bool = False
    """Whether an autoscaler is known to manage the node."""
    gpu_platforms: Mapping[str, GpuPlatform] = field(default_factory=dict)
    """The driver and the compute capability of its GPUs, by type."""
    closed_gpus: frozenset[str] = frozenset()
    """See `GpuOffer.closed`."""

    @property
    def total_gpus(self) -> int:
        """The number of the node's GPUs. Those of occupants are listed as devices and as foreign, but count once."""
        return len(self.devices) + self.foreign_gpus - sum(len(occupant.devices) for occupant in self.occupants)


@dataclass(frozen=True, slots=True)
class Inventory:
    """The nodes of a cluster."""

    nodes: tuple[Node, ...]
    """Existing nodes sorted by name, followed by planned nodes."""


@dataclass(frozen=True, slots=True)
class NodeRecord:
    """The relevant fields of a Kubernetes Node. Heartbeats do not change the record."""

    name: str
    ready: bool
    cordoned: bool
    taints: tuple[Taint, ...]
    labels: Mapping[str, str]
    allocatable: Mapping[str, int]
    """CPU is in millicores, and other resources are in bytes or devices."""
    type_labels: tuple[tuple[str, str], ...] = ()
    """The labels that identify its GPU type. Unlike `labels`, they never include assumed ones."""
    driver_version: str = ""
    """The GPU driver's major version, if GKE has annotated it."""


_KARPENTER_TYPE_LABELS = (
    "karpenter.k8s.aws/instance-gpu-name",
    "karpenter.azure.com/sku-gpu-name",
    "eks.amazonaws.com/instance-gpu-name",  # EKS Auto Mode
)
_TYPE_LABELS = ("cloud.google.com/gke-accelerator", "k8s.amazonaws.com/accelerator", "nvidia.com/gpu.product")
GPU_TYPE_LABELS = (*_TYPE_LABELS, *_KARPENTER_TYPE_LABELS)


def _find_type_labels(labels: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    """Return the labels that name the GPU type. Karpenter cannot provision for labels that it does not know."""
    own = tuple((key, labels[key]) for key in _KARPENTER_TYPE_LABELS if key in labels)
    return own or tuple((key, labels[key]) for key in _TYPE_LABELS if key in labels)


def parse_node(node: Mapping[str, Any]) -> NodeRecord:
    """Parse a Node object."""
    metadata, spec, status = node["metadata"], node.get("spec") or {}, node.get("status") or {}
    conditions = {c["type"]: c["status"] for c in status.get("conditions") or ()}
    return NodeRecord(
        name=metadata["name"],
        ready=conditions.get("Ready") == "True",
        cordoned=bool(spec.get("unschedulable")),
        taints=tuple(Taint(t["key"], t.get("value") or "", t["effect"]) for t in spec.get("taints") or ()),
        labels=dict(metadata.get("labels") or {}),
        allocatable=parse_resource_list(status.get("allocatable") or {}),
        type_labels=_find_type_labels(metadata.get("labels") or {}),
        driver_version=(metadata.get("annotations") or {}).get("cloud.google.com/cuda.driver-version.major", ""),
    )


def parse_resource_list(resources: Mapping[str, str]) -> dict[str, int]:
    """Parse a resource list into integers, with CPU in millicores."""
    return {name: parse_quantity(value, per=1000 if name == "cpu" else 1) for name, value in resources.items()}


@dataclass(frozen=True, slots=True)
class GpuOffer:
    """The GPUs that one source offers on a node, with notes on those that it omits."""

    devices: tuple[Device, ...] = ()
    notes: tuple[str, ...] = ()
    barred: frozenset[str] = frozenset()
    """The names of GPUs that their current holders lose, because others use them or a taint evicts."""
    closed: frozenset[str] = frozenset()
    """The names of GPUs that keep their current pods, but that no new pod could get, even after those have stopped."""
