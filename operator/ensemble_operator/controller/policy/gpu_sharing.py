"""Packs small replicas onto shared GPUs, by memory, GPU time and latency target.

A shared GPU is modeled as one server with Poisson arrivals (M/G/1). Batching and early exits of cascades are ignored:
both only shorten the queue. Kingman's bound gives the 99th percentile of the work that a request finds waiting. Because
the driver time-slices processes instead of serving requests in order, that work and the request's own are stretched by
the time that the other replicas take. The tests compare the model with simulations of both orders.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeVar

MAX_GPU_TIME = 0.9
"""The utilization above which a GPU counts as overloaded."""
GROWTH = 1.25
"""A replica is placed only where all rates could grow by this factor, so that small changes move nothing."""
MAX_SHARES = 32
"""The number of pods on one GPU. Every Kubernetes release with DRA lets this many pods use one claim."""
_LOG_TAIL = math.log(100)
_MAX_EXPONENT = 700.0

_K = TypeVar("_K", bound=Hashable)


@dataclass(frozen=True, slots=True)
class Load:
    """The needs of one replica on a GPU."""

    memory_bytes: int
    """The memory of its cells and CUDA contexts."""
    seconds: float
    """The GPU time of one request."""
    rate: float
    """Requests per second."""
    p99_seconds: float | None = None
    """The latency target."""


@dataclass(frozen=True, slots=True)
class SharedGpu:
    """A GPU and the replicas on it."""

    memory_bytes: int
    """The memory of the whole GPU or, if it is partitioned, of each part."""
    loads: tuple[Load, ...] = ()
    max_shares: int = MAX_SHARES
    partitioned: bool = False
    """Whether MPS gives each replica a fixed part of the memory and the cores, so that they do not compete."""

    def has_memory(self) -> bool:
        """Return whether the number of replicas and their memory fit."""
        sizes = [load.memory_bytes for load in self.loads]
        used = max(sizes, default=0) if self.partitioned else sum(sizes)
        return len(sizes) <= min(self.max_shares, MAX_SHARES) and used <= self.memory_bytes

    def has_time(self, growth: float = 1.0) -> bool:
        """Return whether every replica keeps its latency target if all rates are multiplied by `growth`."""
        groups = [(load,) for load in self.loads] if self.partitioned else [self.loads]
        return all(_meets_targets(loads, growth) for loads in groups)

    def with_load(self, load: Load) -> SharedGpu:
        """Return the GPU with one more replica."""
        return SharedGpu(self.memory_bytes, (*self.loads, load), self.max_shares, self.partitioned)

    @property
    def fullness(self) -> float:
        """The used fraction of its scarcest resource: pods, memory or time."""
        pods = len(self.loads) / min(self.max_shares, MAX_SHARES)
        if self.partitioned:
            return pods
        memory = sum(load.memory_bytes for load in self.loads) / self.memory_bytes
        return max(pods, memory, math.fsum(load.rate * load.seconds for load in self.loads) / MAX_GPU_TIME)


def rank_gpus(options: Mapping[_K, tuple[SharedGpu, Load]]) -> list[_K]:
    """Return the GPUs that can take one more replica, the fullest first (best fit). Ties keep the given order.

    Args:
        options: Each GPU, with the load that the replica would put on a GPU of that type.
    """
    joined = {key: gpu.with_load(load) for key, (gpu, load) in options.items()}
    feasible = [key for key, gpu in joined.items() if gpu.has_memory() and gpu.has_time(GROWTH)]
    return sorted(feasible, key=lambda key: (not options[key][0].loads, -joined[key].fullness))


def _meets_targets(loads: Sequence[Load], growth: float) -> bool:
    busy = growth * math.fsum(load.rate * load.seconds for load in loads)
    if busy > MAX_GPU_TIME:
        return False
    waits = (
        load.p99_seconds * (1 - busy + growth * load.rate * load.seconds) - load.seconds
        for load in loads
        if load.p99_seconds is not None
    )
    if (wait := min(waits, default=math.inf)) == math.inf:
        return True
    if wait <= 0:
        return False
    # P(waiting work > t) <= exp(-decay * t) holds if the effective bandwidths at that decay rate sum to at most 1.
    decay = _LOG_TAIL / wait
    bandwidths = (load.rate * math.expm1(min(decay * load.seconds, _MAX_EXPONENT)) / decay for load in loads)
    return growth * sum(bandwidths) <= 1
