"""The transforms as a stage in front of the members: their cost, and the cores and workers that a plan gives them.

The matrix is solved in rows. With it, the members sustain R items per second on n CPU cores, and on any GPUs. The
transforms need t CPU seconds for an item. Their workers are not pinned, so they use f further cores and whatever time
the members leave on theirs. The ensemble then sustains the largest r <= R with r * (n / R + t) <= n + f.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

from ensemble_runtime.config.serving import MAX_TRANSFORM_WORKERS

_MIN_CORES = 0.5
"""A pod without any core of its own still has the CPU request of its GPUs."""
_TAIL = 0.01
_BISECTIONS = 30


@dataclass(frozen=True, slots=True)
class TransformStage:
    """The cost of an ensemble's transforms, and the cores that they may use."""

    name: str
    """Their types, in order."""
    seconds: float | None
    """CPU seconds per item under load, or None if they could not be profiled."""
    rows: float | None
    """Rows per item, or None if that is unknown. Rates then count rows."""
    cores: int
    """The cores for the transforms, besides those of the plan's CPU devices."""
    is_local: bool = False
    """Whether `cores` are those of the whole machine instead, from which the plan's devices take theirs."""
    request_items: int = 1
    request_seconds: float = 0.0
    """The time that they add to a request which does not wait."""
    latency_budget: float | None = None
    """Their part of the objective's p99, in seconds. The problem's objective has the rest."""
    workers: int = 1
    """The least number of workers."""
    has_fixed_workers: bool = False
    worker_bytes: int = 0
    item: str = ""
    """The item that was profiled, or the reason why none was."""
    item_bytes: int = 0
    files: tuple[tuple[str, str], ...] = ()
    """The key and the digest of each file that the manifest does not pin."""
    budget_bytes: int = 0
    """The memory that the items in all workers share, if they are admitted by their memory."""
    idle_worker_bytes: int = 0
    """The part of `worker_bytes` that a worker needs with its smallest batch."""
    shared_bytes: int = 0
    """The memory of the program from which the workers are forked."""
    holds_worker: bool = False
    """Whether an item keeps its worker until it ends, as a record of saved functions does."""
    max_waiting_workers: int = 0
    """The most workers that a plan adds, also to fixed ones, so that the batches of its GPUs fill."""
    allows_in_place: bool = False
    """Whether the workers may compute the members themselves, if the plan has only CPUs."""
    shares_calls: bool = True
    """Whether several items then share a call of a member."""
    workers_per_gpu: int = 0
    """If the workers run on the GPUs themselves: their number on each. The cells then stand for them."""
    modules: frozenset[str] = frozenset()
    """The members that a GPU runs as modules of the program. The workers call those directly, within their pod."""

    def compute_memory(self, workers: int) -> int:
        """Return the bytes that so many workers need, with their items."""
        return workers * self.worker_bytes + self.budget_bytes + self.shared_bytes

    def count_workers(self, busy_cores: float, waiting: float = 0.0) -> int:
        """Return the number of workers that can keep so many cores busy, while others wait for a batch."""
        needed = (self.workers if self.has_fixed_workers else busy_cores) + waiting
        return min(max(self.workers, math.ceil(needed - 1e-6)), MAX_TRANSFORM_WORKERS)


@dataclass(frozen=True, slots=True)
class TransformPlan:
    """The resources of the transforms in a plan, and the resulting rates, in items per second."""

    stage: TransformStage
    cores: int
    """The cores that they get besides those of the plan's CPU devices."""
    shared_cores: int
    """The cores of the plan's CPU devices, which they share with members."""
    workers: int
    member_rate: float
    """The rate that the members alone would sustain."""
    capacity: float
    """The rate that the CPU time allows; infinite if the transforms were not profiled."""
    is_bottleneck: bool

    @property
    def rate(self) -> float:
        """The rate of the whole ensemble."""
        return min(self.member_rate, self.capacity)

    def predict_p99(self, rate: float) -> float:
        """Return the seconds that the transforms add to the p99 latency at an arrival rate."""
        if self.stage.seconds is None:
            return 0.0
        servers = max(1, min(self.workers, round(self.capacity * self.stage.seconds)))
        requests = self.stage.request_items
        return self.stage.request_seconds + _predict_wait(rate / requests, self.capacity / requests, servers)

    def find_max_rate(self) -> float:
        """Return the highest arrival rate that the transforms serve, within their latency budget if they have one."""
        budget = self.stage.latency_budget
        if budget is None or self.stage.seconds is None:
            return self.capacity
        low = 0.0
        high = self.capacity
        for _ in range(_BISECTIONS):
            middle = (low + high) / 2
            if self.predict_p99(middle) <= budget:
                low = middle
            else:
                high = middle
        return low

    def document(self) -> dict[str, Any]:
        """Return the figures as plain data, without those that are unknown."""
        figures = {
            "name": self.stage.name,
            "item": self.stage.item,
            "cpuSecondsPerItem": self.stage.seconds,
            "rowsPerItem": self.stage.rows,
            "cores": self.cores,
            "sharedCores": self.shared_cores,
            "workers": self.workers,
            "memoryBytes": self.stage.compute_memory(self.workers),
            "memberRate": self.member_rate,
        }
        return {name: value for name, value in figures.items() if value is not None}


def plan_transforms(
    stage: TransformStage, row_rate: float, member_cores: int, host_cores: float, batch_rows: int = 0, gpus: int = 0
) -> TransformPlan:
    """Give the transforms their cores and workers.

    Args:
        row_rate: The rows per second that the members sustain.
        member_cores: The cores of the plan's CPU devices.
        host_cores: The cores that feed the plan's GPUs.
        batch_rows: The rows that one batch on each of a member's GPUs has in all, for the member with the most.
        gpus: The number of the plan's GPUs.
    """
    member_rate = row_rate / (stage.rows or 1)
    spare: float = stage.cores
    if stage.is_local:
        spare = max(0.0, stage.cores - member_cores - host_cores)
    if stage.seconds is None:
        cores = 0 if stage.is_local else stage.cores
        workers = stage.count_workers(member_cores) if stage.holds_worker else stage.workers
        return TransformPlan(stage, cores, member_cores, workers, member_rate, math.inf, is_bottleneck=False)

    member_seconds = member_cores / member_rate
    cpu_capacity = max(member_cores + spare, _MIN_CORES) / (member_seconds + stage.seconds)
    worker_capacity = (stage.workers if stage.has_fixed_workers else MAX_TRANSFORM_WORKERS) / stage.seconds
    capacity = min(cpu_capacity, worker_capacity)
    busy_cores = min(member_rate, capacity) * stage.seconds
    busy_workers = busy_cores
    waiting = 0.0
    if stage.holds_worker:
        # While one batch computes, the records of the next must already wait.
        waiting = min(2 * batch_rows / (stage.rows or 1), stage.max_waiting_workers)
        busy_workers += min(member_rate, capacity) * member_seconds
    gpu_workers = 0 if stage.has_fixed_workers else stage.workers_per_gpu * gpus
    # On shared cores, whichever takes more of the time is the bottleneck.
    takes_most_time = stage.seconds > member_seconds or worker_capacity < cpu_capacity
    return TransformPlan(
        stage=stage,
        cores=math.ceil(min(spare, busy_cores) - 1e-6) if stage.is_local else stage.cores,
        shared_cores=member_cores,
        workers=gpu_workers or stage.count_workers(busy_workers, waiting),
        member_rate=member_rate,
        capacity=capacity,
        is_bottleneck=capacity < member_rate and takes_most_time,
    )


def _predict_wait(arrivals: float, capacity: float, servers: int) -> float:
    """Return the p99 of the wait in an M/D/c queue, as half of that in M/M/c. Rates are per second."""
    if arrivals >= capacity:
        return math.inf
    utilization = arrivals / capacity
    load = utilization * servers
    blocking = 1.0  # Erlang B, by its recurrence
    for count in range(1, servers + 1):
        blocking = load * blocking / (count + load * blocking)
    waiting = blocking / (1 - utilization * (1 - blocking))  # Erlang C
    if waiting <= _TAIL:
        return 0.0
    return math.log(waiting / _TAIL) / (capacity - arrivals) / 2
