"""A discrete-event simulation of the pipeline, which gives the latencies that a plan reports."""

from __future__ import annotations

import heapq
from bisect import bisect_right
from dataclasses import dataclass, field

import numpy as np

from ensemble_operator.planner.latency.pipeline import Pipeline
from ensemble_operator.planner.model.instance import Floats


@dataclass(frozen=True)
class SimulationResult:
    """The result of a simulation, excluding the first tenth of the requests as warm-up."""

    latencies: Floats
    """Latency of each request in seconds, from arrival until its last member finishes."""
    rate: float
    """Throughput in rows per second."""

    def quantile(self, part: float) -> float:
        """Return a latency quantile in seconds."""
        return float(np.quantile(self.latencies, part))


def simulate_open_loop(
    pipeline: Pipeline, *, rate: float, request_rows: int, requests: int, seed: int = 0
) -> SimulationResult:
    """Simulate Poisson arrivals.

    Args:
        pipeline: Cells and devices.
        rate: Arrival rate in rows per second.
        request_rows: Rows per request.
        requests: Number of requests to simulate.
        seed: Random seed.
    """
    random = np.random.default_rng(seed)
    arrivals = np.cumsum(random.exponential(request_rows / rate, requests))
    return _Simulation(pipeline, request_rows, random).run(arrivals.tolist(), requests)


def simulate_closed_loop(
    pipeline: Pipeline, *, clients: int, request_rows: int, requests: int, seed: int = 0
) -> SimulationResult:
    """Simulate clients that each send their next request when they receive a response."""
    random = np.random.default_rng(seed)
    arrivals = [0.0] * min(clients, requests)
    return _Simulation(pipeline, request_rows, random).run(arrivals, requests)


@dataclass(slots=True)
class _Queue:
    """All entries so far for the members of a stage that split requests alike. Each member has its own position."""

    max_entry_rows: int
    members: int
    requests: list[int] = field(default_factory=list)
    """By entry: its request."""
    offsets: list[int] = field(default_factory=lambda: [0])
    """The total rows before each entry, and after the last."""


class _Simulation:
    """The state of one simulation. A device runs one batch at a time, for the member with the longest queue.

    In a cascade, the number of a request's rows that reach the next stage is drawn at random.
    """

    def __init__(self, pipeline: Pipeline, request_rows: int, random: np.random.Generator) -> None:
        self.cells = pipeline.cells
        self.stages = pipeline.stages
        self.request_rows = request_rows
        self.random = random
        self.batch_seconds = [cell.seconds.tolist() for cell in self.cells]

        self.member_queue: dict[int, _Queue] = {}
        self.stage_queues = [self._create_queues(members) for _, members in self.stages]
        self.position = [0] * pipeline.members
        """By member: its first waiting entry."""

        self.member_devices: list[set[int]] = [set() for _ in range(pipeline.members)]
        self.device_cells: dict[int, list[tuple[int, int, list[int]]]] = {}
        """By device: the index, member and queue offsets of each cell."""
        for index, cell in enumerate(self.cells):
            self.member_devices[cell.member].add(cell.device)
            offsets = self.member_queue[cell.member].offsets
            self.device_cells.setdefault(cell.device, []).append((index, cell.member, offsets))

        self.idle_devices = dict.fromkeys(sorted(self.device_cells))
        """Longest idle first."""
        self.batch_requests: list[list[int]] = [[] for _ in self.cells]
        """By cell: the request of each entry in its running batch."""
        self.batch_ends: list[tuple[float, int]] = []
        """Heap of (completion time, cell) for the running batches."""
        self.pending_entries: list[int] = []
        """By request: entries still pending in its current stage, summed over members."""
        self.progress: list[tuple[int, int]] = []
        """By request: its next stage, and the row count of the previous stage."""

    def run(self, first_arrivals: list[float], requests: int) -> SimulationResult:
        """Run until all requests complete. Each completion issues a new request until there are `requests` in total."""
        arrivals = list(first_arrivals)
        completions = [0.0] * requests
        batch_ends = self.batch_ends
        arrived = 0
        while arrived < len(arrivals) or batch_ends:
            # 1. Take the next event: an arrival, or the end of a batch.
            is_arrival = arrived < len(arrivals) and (not batch_ends or arrivals[arrived] <= batch_ends[0][0])
            if is_arrival:
                now = arrivals[arrived]
                copy_seconds = 0.0
                ready = [arrived]
                self.pending_entries.append(0)
                self.progress.append((0, self.request_rows))
                arrived += 1
            else:
                now, cell = heapq.heappop(batch_ends)
                copy_seconds = self.cells[cell].copying
                ready = self._complete_batch(cell)

            # 2. Move requests to their next stage, or complete them. Transfers delay the response but not the device.
            for request in ready:
                completions[request] += copy_seconds
                if not self._enqueue(request):
                    completions[request] += now
                    if len(arrivals) < requests:
                        arrivals.append(now)

            # 3. Start batches, once all requests that arrive at this moment are queued.
            if self.idle_devices and (arrived == len(arrivals) or arrivals[arrived] > now):
                for device in list(self.idle_devices):
                    self._start_batch(now, device)
        return self._summarize(np.array(arrivals), np.array(completions))

    def _create_queues(self, members: frozenset[int]) -> list[_Queue]:
        """Create the queues of a stage. An entry must fit into a batch of every cell of its member."""
        queues: dict[int, _Queue] = {}
        for member in members:
            limits = [cell.limit for cell in self.cells if cell.member == member]
            entry_rows = min(self.request_rows, *limits)
            queue = queues.setdefault(entry_rows, _Queue(entry_rows, members=0))
            queue.members += 1
            self.member_queue[member] = queue
        return list(queues.values())

    def _enqueue(self, request: int) -> bool:
        """Queue a request for its next stage. Return False if none of its rows reaches another stage."""
        stage, rows = self.progress[request]
        if stage == len(self.stages):
            return False
        load = self.stages[stage][0]
        previous_load = self.stages[stage - 1][0] if stage else 1.0
        if load != previous_load:
            rows = int(self.random.binomial(rows, load / previous_load))
        if not rows:
            return False
        self.progress[request] = (stage + 1, rows)
        for queue in self.stage_queues[stage]:
            offset = queue.offsets[-1]
            end = offset + rows
            while offset < end:
                offset += queue.max_entry_rows
                queue.requests.append(request)
                queue.offsets.append(offset if offset < end else end)
                self.pending_entries[request] += queue.members
        return True

    def _start_batch(self, now: float, device: int) -> None:
        """Start a batch on an idle device, for the member with the most queued rows, if any.

        The batch is filled up to the cell's limit, leaving a fair share for the member's other idle cells.
        """
        most_rows = 0
        chosen = 0
        for index, member, offsets in self.device_cells[device]:
            waiting_rows = offsets[-1] - offsets[self.position[member]]
            if waiting_rows > most_rows:
                most_rows = waiting_rows
                chosen = index
        if not most_rows:
            return
        cell = self.cells[chosen]
        queue = self.member_queue[cell.member]
        first = self.position[cell.member]
        idle_cells = len(self.idle_devices.keys() & self.member_devices[cell.member])
        fair_entries = (len(queue.requests) - first + idle_cells - 1) // idle_cells
        end = bisect_right(queue.offsets, queue.offsets[first] + cell.limit, first, first + fair_entries + 1) - 1
        rows = queue.offsets[end] - queue.offsets[first]
        self.position[cell.member] = end
        self.batch_requests[chosen] = queue.requests[first:end]
        del self.idle_devices[device]
        heapq.heappush(self.batch_ends, (now + self.batch_seconds[chosen][rows], chosen))

    def _complete_batch(self, cell: int) -> list[int]:
        """Complete a batch and return the requests that have finished their stage."""
        pending_entries = self.pending_entries
        finished = []
        for request in self.batch_requests[cell]:
            pending_entries[request] -= 1
            if not pending_entries[request]:
                finished.append(request)
        self.idle_devices[self.cells[cell].device] = None
        return finished

    def _summarize(self, arrivals: Floats, completions: Floats) -> SimulationResult:
        warm_up = len(arrivals) // 10
        seconds = float(completions.max()) - float(np.sort(completions)[warm_up])
        rows = (len(arrivals) - warm_up) * self.request_rows
        rate = rows / seconds if seconds > 0 else float("inf")
        return SimulationResult(completions[warm_up:] - arrivals[warm_up:], rate)
