"""A discrete-event simulation of the pipeline, against which the latency model is validated."""

from __future__ import annotations

import heapq
from collections import deque
from dataclasses import dataclass

import numpy as np

from ensemble_operator.planner.instance import Floats
from ensemble_operator.planner.pipeline import Pipeline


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


class _Simulation:
    """The state of one simulation. A device runs one batch at a time, for the member with the longest queue.

    In a cascade, the number of a request's rows that reach the next stage is drawn at random.
    """

    def __init__(self, pipeline: Pipeline, request_rows: int, random: np.random.Generator) -> None:
        self.cells, self.rows, self.stages, self.random = pipeline.cells, request_rows, pipeline.stages, random
        self.of_device: list[list[int]] = [[] for _ in range(pipeline.devices)]
        self.segment = segment = [request_rows] * pipeline.members
        """Maximum rows per entry in each member's queue."""
        for i, cell in enumerate(self.cells):
            self.of_device[cell.device].append(i)
            segment[cell.member] = min(segment[cell.member], cell.limit)
        self.queue: list[deque[tuple[int, int]]] = [deque() for _ in segment]
        self.waiting = [0] * pipeline.members
        self.idle = dict.fromkeys(device for device, cells in enumerate(self.of_device) if cells)
        """Idle devices, longest idle first."""
        self.held: list[list[tuple[int, int]]] = [[] for _ in self.cells]
        self.left: list[int] = []
        """By request: rows still pending in its current stage, summed over members."""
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
            if (
                next_arrival == len(arrived) or arrived[next_arrival] > now
            ):  # requests that arrive at the same moment are queued first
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
        load, members = self.stages[stage]
        before = self.stages[stage - 1][0] if stage else 1.0
        left = rows if load == before else int(self.random.binomial(rows, load / before))
        if not left:
            return False
        self.at[request] = stage + 1, left
        self.left[request] = left * len(members)
        for member in members:
            size = self.segment[member]
            entries = [size] * (left // size) + [left % size] * (left % size > 0)
            self.queue[member].extend((request, rows) for rows in entries)
            self.waiting[member] += left
        return True

    def _start_batch(self, now: float, device: int) -> None:
        """Start a batch on an idle device, for the member with the most queued rows, if any."""
        able = [c for c in self.of_device[device] if self.waiting[self.cells[c].member]]
        if able:
            cell = max(able, key=lambda c: self.waiting[self.cells[c].member])
            self._fill_batch(cell)
            del self.idle[device]
            rows = sum(taken for _, taken in self.held[cell])
            heapq.heappush(self.ends, (now + float(self.cells[cell].seconds[rows]), cell))

    def _fill_batch(self, cell: int) -> None:
        """Fill the cell's batch up to its limit, leaving a fair share for the member's other idle cells."""
        worker = self.cells[cell]
        queue, held, space = self.queue[worker.member], self.held[cell], worker.limit
        idle_cells = sum(any(self.cells[c].member == worker.member for c in self.of_device[d]) for d in self.idle)
        for _ in range(-(-len(queue) // idle_cells)):
            if queue[0][1] > space:
                return
            request, rows = queue.popleft()
            held.append((request, rows))
            space -= rows
            self.waiting[worker.member] -= rows

    def _complete_batch(self, cell: int) -> list[int]:
        """Complete a batch and return the requests that have finished their stage."""
        complete = []
        for request, rows in self.held[cell]:
            self.left[request] -= rows
            if not self.left[request]:
                complete.append(request)
        self.held[cell].clear()
        self.idle[self.cells[cell].device] = None
        return complete
