"""A discrete-event simulation of the pipeline, against which the latency model is validated."""

from __future__ import annotations

import heapq
from bisect import bisect_right
from collections import Counter
from dataclasses import dataclass, field

import numpy as np

from ensemble_operator.planner.latency.pipeline import Pipeline
from ensemble_operator.planner.model.instance import Floats


@dataclass(frozen=True)
class Played:
    """The result of a simulation, excluding the first tenth of the requests as warm-up."""

    latencies: Floats
    """Latency of each request in seconds, from arrival until its last member finishes."""
    rate: float
    """Throughput in rows per second."""

    def quantile(self, part: float) -> float:
        """Return a latency quantile in seconds."""
        return float(np.quantile(self.latencies, part))


def poisson(pipeline: Pipeline, *, rate: float, request_rows: int, requests: int, seed: int = 0) -> Played:
    """Simulate an open loop with Poisson arrivals.

    Args:
        pipeline: Cells and devices.
        rate: Arrival rate in rows per second.
        request_rows: Rows per request.
        requests: Number of requests to simulate.
        seed: Random seed.
    """
    random = np.random.default_rng(seed)
    arrivals = np.cumsum(random.exponential(request_rows / rate, requests))
    return _Simulation(pipeline, request_rows, random).run(arrivals.tolist(), clients=0)


def saturated(pipeline: Pipeline, *, clients: int, request_rows: int, requests: int, seed: int = 0) -> Played:
    """Simulate a closed loop, in which each client sends its next request when it receives a response."""
    random = np.random.default_rng(seed)
    return _Simulation(pipeline, request_rows, random).run([0.0] * min(clients, requests), clients=requests)


@dataclass(slots=True)
class _Queue:
    """All entries so far for the members of a stage that split requests alike. Each member has its own position."""

    segment: int
    """Maximum rows per entry."""
    members: int
    requests: list[int] = field(default_factory=list)
    rows: list[int] = field(default_factory=lambda: [0])
    """The total rows before each entry, and after the last."""


class _Simulation:
    """The state of one simulation. A device runs one batch at a time, for the member with the longest queue.

    In a cascade, the number of a request's rows that reach the next stage is drawn at random.
    """

    def __init__(self, pipeline: Pipeline, request_rows: int, random: np.random.Generator) -> None:
        self.cells, self.rows, self.stages, self.random = pipeline.cells, request_rows, pipeline.stages, random
        self.seconds = [cell.seconds.tolist() for cell in self.cells]
        self.queue: dict[int, _Queue] = {}
        self.of_stage: list[list[_Queue]] = []
        for _, members in self.stages:
            segments = {m: min(request_rows, *(c.limit for c in self.cells if c.member == m)) for m in members}
            queues = {segment: _Queue(segment, count) for segment, count in Counter(segments.values()).items()}
            self.queue |= {member: queues[segment] for member, segment in segments.items()}
            self.of_stage.append(list(queues.values()))
        self.head = [0] * pipeline.members
        """By member: its first waiting entry."""
        self.hosts = [{c.device for c in self.cells if c.member == member} for member in range(pipeline.members)]
        self.of_device = [
            [(i, c.member, self.queue[c.member].rows) for i, c in enumerate(self.cells) if c.device == device]
            for device in range(pipeline.devices)
        ]
        self.idle = dict.fromkeys(device for device, cells in enumerate(self.of_device) if cells)
        """Idle devices, longest idle first."""
        self.held: list[list[int]] = [[] for _ in self.cells]
        self.left: list[int] = []
        """By request: entries still pending in its current stage, summed over members."""
        self.at: list[tuple[int, int]] = []
        """By request: its next stage, and the row count of the previous stage."""
        self.ends: list[tuple[float, int]] = []
        """Heap of (completion time, cell) for the running batches."""

    def run(self, arrivals: list[float], *, clients: int) -> Played:
        """Run until all requests complete. Each completion issues a new request until there are `clients` in total."""
        arrived, completed = list(arrivals), [0.0] * len(arrivals)
        next_arrival = 0
        while next_arrival < len(arrived) or self.ends:
            if next_arrival < len(arrived) and (not self.ends or arrived[next_arrival] <= self.ends[0][0]):
                now, copying, done = arrived[next_arrival], 0.0, [next_arrival]
                self.left.append(0)
                self.at.append((0, self.rows))
                next_arrival += 1
            else:
                now, cell = heapq.heappop(self.ends)
                copying, done = self.cells[cell].copying, self._complete_batch(cell)
            for request in done:
                completed[request] += copying
                if not self._enqueue(request):
                    completed[request] += now
                    if len(arrived) < clients:
                        arrived.append(now)
                        completed.append(0.0)
            # Requests that arrive at the same moment are queued first.
            if self.idle and (next_arrival == len(arrived) or arrived[next_arrival] > now):
                for device in list(self.idle):
                    self._start_batch(now, device)
        first = len(arrived) // 10
        ends = np.array(completed)
        spent = float(ends.max()) - float(np.sort(ends)[first])
        rate = (len(arrived) - first) * self.rows / spent if spent > 0 else float("inf")
        return Played(ends[first:] - np.array(arrived)[first:], rate)

    def _enqueue(self, request: int) -> bool:
        """Queue a request for its next stage. Return False if none of its rows reaches another stage."""
        stage, rows = self.at[request]
        if stage == len(self.stages):
            return False
        load = self.stages[stage][0]
        before = self.stages[stage - 1][0] if stage else 1.0
        left = rows if load == before else int(self.random.binomial(rows, load / before))
        if not left:
            return False
        self.at[request] = stage + 1, left
        for queue in self.of_stage[stage]:
            end = queue.rows[-1] + left
            while (start := queue.rows[-1]) < end:
                queue.requests.append(request)
                queue.rows.append(end if end - start <= queue.segment else start + queue.segment)
                self.left[request] += queue.members
        return True

    def _start_batch(self, now: float, device: int) -> None:
        """Start a batch on an idle device, for the member with the most queued rows, if any.

        The batch is filled up to the cell's limit, leaving a fair share for the member's other idle cells.
        """
        most, chosen = 0, 0
        for cell, member, rows in self.of_device[device]:
            if (waiting := rows[-1] - rows[self.head[member]]) > most:
                most, chosen = waiting, cell
        if most:
            worker = self.cells[chosen]
            queue, first = self.queue[worker.member], self.head[worker.member]
            idle_cells = len(self.idle.keys() & self.hosts[worker.member])
            fair = first - (first - len(queue.requests)) // idle_cells
            end = bisect_right(queue.rows, queue.rows[first] + worker.limit, first, fair + 1) - 1
            self.head[worker.member], self.held[chosen] = end, queue.requests[first:end]
            del self.idle[device]
            heapq.heappush(self.ends, (now + self.seconds[chosen][queue.rows[end] - queue.rows[first]], chosen))

    def _complete_batch(self, cell: int) -> list[int]:
        """Complete a batch and return the requests that have finished their stage."""
        complete, left = [], self.left
        for request in self.held[cell]:
            left[request] -= 1
            if not left[request]:
                complete.append(request)
        self.idle[self.cells[cell].device] = None
        return complete
