"""The planner's view of a device, independent of its source."""

from __future__ import annotations

from dataclasses import dataclass, field

from ensemble_runtime.config import DeviceKind


@dataclass(frozen=True, slots=True)
class Device:
    """A GPU or MIG instance, a set of CPU cores, or a simulated device.

    `memory_bytes` is the memory available to members, after reserves. Profiles are keyed by `type`. Devices of one type
    on one node are interchangeable.
    """

    name: str
    node: str
    kind: DeviceKind
    type: str
    memory_bytes: int
    cores: tuple[int, ...] = ()
    uuid: str | None = None
    source: str = "local"
    driver: str | None = None
    """The DRA driver that publishes it, so that it can be claimed by its UUID."""
    device_class: str | None = field(default=None, compare=False)
    """The DeviceClass to claim it from, if that differs from the class of the driver's whole GPUs."""
    price: float = 0.0
    """Its share of the node's hourly price, if known."""
    awaits: tuple[tuple[str, str], ...] = ()
    """The labels of the pool that will provide its node. It is empty if the node exists."""
    type_labels: tuple[tuple[str, str], ...] = field(default=(), compare=False)
    """The labels of its node that identify the GPU type, for the pod's node affinity."""
