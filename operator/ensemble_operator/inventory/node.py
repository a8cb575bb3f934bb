"""A node as planning sees it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from ensemble_operator.inventory.device import Device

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
