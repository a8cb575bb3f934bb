"""A node as planning sees it."""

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

# Kubernetes' quantities, such as 250m, 1.5, 16Gi or 1e3, as whole numbers.


_QUANTITY = re.compile(r"([+-]?[0-9.]+)(?:([eE][+-]?[0-9]+)|(n|u|m|k|Ki|Mi|Gi|Ti|Pi|Ei|M|G|T|P|E))?")
_QUANTITY_SCALES = {
    **{suffix: Decimal(10) ** (3 * power) for power, suffix in zip(range(-3, 0), "num", strict=True)},
    **{suffix: Decimal(10) ** (3 * power) for power, suffix in enumerate("kMGTPE", 1)},
    **{suffix + "i": Decimal(1024) ** power for power, suffix in enumerate("KMGTPE", 1)},
}


@lru_cache(maxsize=4096)
def parse_quantity(text: str | int, *, per: int = 1) -> int:
    """A quantity as a whole number, rounded up as Kubernetes does.

    Args:
        text: The quantity; some serialisers write plain numbers as such.
        per: Parts of one: 1000 gives the thousandths that CPUs are counted in.

    Raises:
        ValueError: It is no quantity.
    """
    match = _QUANTITY.fullmatch(str(text))
    if match is None:
        raise ValueError(f"got '{text}', expected a quantity such as 250m, 2 or 16Gi")
    digits, exponent, suffix = match.groups()
    return math.ceil(Decimal(digits + (exponent or "")) * (_QUANTITY_SCALES[suffix] if suffix else 1) * per)


# Normalises what sources say of a GPU: the name of its model, and the memory that members may use.


_DRIVER_MEMORY_DIVISOR = 100
"""The driver keeps up to a hundredth: 762 of the 81,920 MiB of an A100, 699 of the 143,771 of an H200."""


def compute_usable_bytes(total: int, reserve: int) -> int:
    """What members may use of a GPU with so much memory: all but the reserve, or the driver's share if that is more."""
    return total - max(reserve, total // _DRIVER_MEMORY_DIVISOR)


UNLIMITED_PODS = 2**30
"""Pods of a node whose limit is unknown."""


class InventorySource(StrEnum):
    """Where the knowledge of a node's GPUs comes from."""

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
        """As kubectl writes it: ``key=value:Effect``."""
        return f"{self.key}={self.value}:{self.effect}" if self.value else f"{self.key}:{self.effect}"


@dataclass(frozen=True, slots=True)
class Node:
    """A node: what our ensembles may use of it between them."""

    name: str
    ready: bool
    excluded: str | None = None
    """Why nothing new may start here: NotReady, Cordoned, or OtherPlatform and what is behind it. Taints
    are for each ensemble to tolerate: see `terms.refusal`."""
    devices: tuple[Device, ...] = ()
    """GPUs, those that our pods hold included."""
    cpu_millis: int = 0
    """Allocatable, in thousandths of a core."""
    memory_bytes: int = 0
    """Allocatable."""
    cpu_free_millis: int = 0
    """What is left of it after the requests of pods that are not ours."""
    memory_free_bytes: int = 0
    taints: tuple[Taint, ...] = ()
    labels: Mapping[str, str] = field(default_factory=dict)
    source: InventorySource = InventorySource.NONE
    pods_free: int = UNLIMITED_PODS
    """How many more pods its kubelet takes."""
    notes: tuple[str, ...] = ()
    """Messages about devices that are not offered."""
    price: float | None = None
    """What it costs an hour, where that is stated."""
    spot: bool = False
    """Whether it is a spot node."""
    pool: str | None = None
    """The pool that it is to come from; None: it is there."""
    awaits: tuple[tuple[str, str], ...] = ()
    """Of a node to come, the labels by which pods ask for it."""
    first_slot: int = 0
    """The lowest number of its CPU devices (see `slots`)."""


@dataclass(frozen=True, slots=True)
class Inventory:
    """What the cluster has."""

    nodes: tuple[Node, ...]
    """Sorted by name; after those that are there those that are to come."""


# The record of a Kubernetes Node: equal as long as nothing relevant changes, whatever its heartbeats.


@dataclass(frozen=True, slots=True)
class NodeRecord:
    """A Node, slim."""

    name: str
    ready: bool
    cordoned: bool
    taints: tuple[Taint, ...]
    labels: Mapping[str, str]
    allocatable: Mapping[str, int]
    """CPU in thousandths of a core, all else whole: bytes, devices."""


def parse_node(node: Mapping[str, Any]) -> NodeRecord:
    """Read a Node as the API server gives it."""
    metadata, spec, status = node["metadata"], node.get("spec") or {}, node.get("status") or {}
    conditions = {c["type"]: c["status"] for c in status.get("conditions") or ()}
    return NodeRecord(
        name=metadata["name"],
        ready=conditions.get("Ready") == "True",
        cordoned=bool(spec.get("unschedulable")),
        taints=tuple(Taint(t["key"], t.get("value") or "", t["effect"]) for t in spec.get("taints") or ()),
        labels=dict(metadata.get("labels") or {}),
        allocatable=parse_resource_list(status.get("allocatable") or {}),
    )


def parse_resource_list(resources: Mapping[str, str]) -> dict[str, int]:
    """A resource list as numbers: CPU in thousandths of a core, all else whole."""
    return {name: parse_quantity(value, per=1000 if name == "cpu" else 1) for name, value in resources.items()}


# What one source offers of one node's GPUs.


@dataclass(frozen=True, slots=True)
class GpuOffer:
    """GPUs of a node, and why others that are there are not among them."""

    devices: tuple[Device, ...] = ()
    notes: tuple[str, ...] = ()
    barred: frozenset[str] = frozenset()
    """Names of GPUs that their present holders lose as well: others use them, or their taints evict."""
