"""The planner's view of a device, independent of its source."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from ensemble_runtime.config import DeviceKind

MPS_INFIX = "-MPS-"
"""Precedes the number of parts in the type of a GPU that MPS partitions. A part is slower than the whole GPU."""


@dataclass(frozen=True, slots=True)
class GpuShare:
    """The part of a GPU that one replica uses beside other ensembles of its namespace."""

    gpu: str
    """The name of the GPU on its node."""
    gpu_bytes: int
    """The `memory_bytes` of the GPU."""
    ensemble: str
    """namespace/name"""
    seconds: float
    """The GPU time of one request."""
    rate: float
    """The current requests per second."""
    planned_rate: float
    """The requests per second for which the replica was placed."""
    p99_seconds: float | None = None


@dataclass(frozen=True, slots=True)
class Device:
    """A GPU or MIG instance, a share of one, a set of CPU cores, or a simulated device.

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
    slots: int = 0
    """The number of pods among which its driver divides it, by time-slicing or MPS. It is 0 for an exclusive device."""
    share: GpuShare | None = None

    @property
    def gpu_slot(self) -> tuple[str, str]:
        """The node and the name of the device or, for a share, of its GPU."""
        return self.node, self.name if self.share is None else self.share.gpu

    @property
    def whole(self) -> Device:
        """The device or, for a share, its GPU."""
        share = self.share
        return self if share is None else replace(self, name=share.gpu, memory_bytes=share.gpu_bytes, share=None)

    @property
    def fraction(self) -> float:
        """The part of a whole device that it is. A share counts by its memory."""
        if self.is_partitioned:
            return 1 / self.slots
        return self.memory_bytes / self.whole.memory_bytes if self.share else 1.0

    @property
    def tenant(self) -> str | None:
        """The namespace that shares the GPU, or None if this is not a share."""
        return None if self.share is None else self.share.ensemble.partition("/")[0]

    @property
    def identity(self) -> str:
        """A key that changes if the device is replaced, or if its pod needs another memory limit."""
        own = self.uuid or self.name
        return own if self.share is None else f"{own}/{self.name}/{self.memory_bytes}"

    @property
    def is_partitioned(self) -> bool:
        """Whether MPS limits each pod to a fixed part of the GPU, whose memory `memory_bytes` then is."""
        return bool(self.slots) and MPS_INFIX in self.type
