"""The machines and the models of a simulated fleet."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field
from enum import Enum, auto

from support.sample_objects import Body

GPU = "nvidia.com/gpu"
ZONE = "topology.kubernetes.io/zone"
BATCH_SIZE = 8


@dataclass(frozen=True)
class GpuType:
    name: str
    memory_mib: int
    rate: float
    """Rows per second of one model."""


A100 = GpuType("NVIDIA-A100-SXM4-40GB", 40960, 800)
L4 = GpuType("NVIDIA-L4", 23034, 400)
T4 = GpuType("Tesla-T4", 15360, 200)
GPU_TYPES = {gpu.name: gpu for gpu in (A100, L4, T4)}


@dataclass(frozen=True)
class Model:
    name: str
    memory_mib: int = 1024

    @property
    def digest(self) -> str:
        return hashlib.sha256(self.name.encode()).hexdigest()

    def measure(self, rate: float) -> Body:
        """Return its point of a ModelProfile on a device of this speed."""
        return {"batchSize": BATCH_SIZE, "seconds": BATCH_SIZE / rate, "memoryMib": self.memory_mib}


SMALL = Model("small")
LARGE = Model("large", 30_000)
"""It fits only an A100."""


class Failure(Enum):
    """How the pods of a broken machine fail."""

    CUDA = auto()
    """The runtime exits with 69, if it has a GPU."""
    HOOK = auto()
    """The container runtime cannot start the container, and reports exit code 128."""
    CREATE = auto()
    """The pod stays in CreateContainerError."""
    CRASH = auto()
    """The process dies of a signal."""
    HANG = auto()
    """A serving pod runs, but never becomes ready. A profiling pod crashes."""


@dataclass
class Machine:
    """A node, with the facts that its Node object does not show."""

    name: str
    gpu: GpuType | None = None
    count: int = 1
    cores: int = 16
    labels: dict[str, str] = field(default_factory=dict)
    core_rate: float = 50.0
    """Rows per second of one model on one core."""
    is_broken: bool = False
    """Whether pods fail, although the node offers its devices."""
    failure: Failure = Failure.CUDA
    slowdowns: dict[int, float] = field(default_factory=dict)
    """By GPU index, the factor by which it is slower than its type."""
    is_cordoned: bool = False
    memory_mib: int = 256 * 1024
    is_plugin_down: bool = False
    """Whether the kubelet offers no GPUs. Running pods keep theirs."""

    @property
    def gpus(self) -> int:
        return self.count if self.gpu else 0

    def is_broken_for(self, *, uses_gpu: bool) -> bool:
        return self.is_broken and (uses_gpu or self.failure is not Failure.CUDA)

    def build_node(self) -> Body:
        labels = dict(self.labels)
        allocatable = {"cpu": str(self.cores), "memory": f"{self.memory_mib}Mi"}
        if self.gpu is not None:
            labels |= {f"{GPU}.product": self.gpu.name, f"{GPU}.memory": str(self.gpu.memory_mib)}
            allocatable[GPU] = str(0 if self.is_plugin_down else self.count)
        return {
            "kind": "Node",
            "metadata": {"name": self.name, "labels": labels},
            "spec": {"unschedulable": self.is_cordoned},
            "status": {"allocatable": allocatable, "conditions": [{"type": "Ready", "status": "True"}]},
        }
