"""The requests of a simulated fleet. Each pod counts its part."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import asdict, dataclass
from typing import Any
from urllib.parse import urlsplit

from support.fleet.hardware import BATCH_SIZE
from support.fleet.nodes import Container
from support.sample_objects import Body

_FULL_QUEUE_SECONDS = 1.0


@dataclass
class Counters:
    """The response of a pod's load endpoint. A request has one row."""

    requests: float = 0.0
    rows: float = 0.0
    seconds: float = 0.0
    dropped: float = 0.0
    pending: float = 0.0


def compute_capacity(container: Container, members: int) -> float:
    """Return the rows per second that a pod really serves."""
    machine = container.machine
    if machine.gpu is None or not container.gpus:
        return machine.core_rate / members
    return sum(machine.gpu.rate / machine.slowdowns.get(gpu, 1.0) for gpu in container.gpus) / members


class Traffic:
    """The counters of all pods."""

    def __init__(self) -> None:
        self._counters: dict[str, Counters] = defaultdict(Counters)

    def serve(self, pod: Body, rate: float, capacity: float, seconds: float) -> float:
        """Send a pod `rate` rows per second for a while, and return the rows per second that it drops."""
        served = min(rate, capacity)
        latency = min(_FULL_QUEUE_SECONDS, BATCH_SIZE / capacity * (1 + served / max(capacity - served, 1e-9) / 4))
        counters = self._counters[pod["status"]["podIP"]]
        counters.requests += served * seconds
        counters.rows += served * seconds
        counters.seconds += served * seconds * latency
        counters.dropped += (rate - served) * seconds
        counters.pending = served * latency
        return rate - served

    async def fetch_pod_json(self, session: object, url: str, max_bytes: int = 0) -> Any:
        """Respond to one of the operator's polls."""
        counters = self._counters[urlsplit(url).hostname or ""]
        if url.endswith("/load"):
            return asdict(counters)
        if url.endswith("/devices"):
            return []
        durations = {"compute_infer": {"count": int(counters.requests), "ns": int(counters.seconds * 1e9)}}
        return {"model_stats": [{"inference_count": int(counters.rows), "inference_stats": durations}]}
