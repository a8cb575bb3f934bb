"""An analytical queueing model of request latency with dynamic batching, fast enough for use in the search.

Requests arrive as a Poisson process and go to every member, so the cells of a device are busy at the same time and
alternate. A device is modeled as one server that works in rounds, in which each of its cells runs one batch. The queue
length at the end of a round is a Markov chain. Its stationary distribution and the arrival time within a round give the
time until a request's own round completes. Cells of one member are interchangeable: a request waits only while all are
busy, and then for the first to become idle. A response needs every device involved, so its latency is their maximum,
assuming independence. In a cascade, the latencies of the stages that a request reaches add up.

The model is validated against `simulation`, which is exact but slow. It can underestimate the p99 by half if cells of
very different speed serve one member, so a plan reports only simulated figures.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from ensemble_operator.planner.latency.pipeline import Cell, Pipeline
from ensemble_operator.planner.model.instance import Floats, Ints

_MAX_STATES = 128
_MAX_UTILIZATION = 0.999
_GRID_POINTS = 400
_ARRIVAL_PHASES = (np.arange(8) + 0.5) / 8
"""The points of a round at which a request may arrive, as fractions of its duration."""
_NORMAL_POINTS = np.array([-1.645, -0.842, -0.385, 0.0, 0.385, 0.842, 1.645])
_NORMAL_WEIGHTS = np.array([0.1, 0.2, 0.133, 0.134, 0.133, 0.2, 0.1])
"""Quadrature points and weights of the normal distribution that approximates the number of arrivals."""
_MIN_SHARE = 1e-9
_MIN_RELATIVE_SHARE = 0.2
"""A cell with less than this fraction of the largest share on its device does not determine the waiting time."""


@dataclass(frozen=True, slots=True)
class _CellLoad:
    """The request load on a cell."""

    cell: Cell
    fraction: float
    """Fraction of all requests that reach the cell."""
    rows: float
    """Rows per request at the cell."""


@dataclass(frozen=True, slots=True)
class _DeviceQueue:
    """The stationary state of a device. Requests are counted at its busiest cell."""

    loads: list[_CellLoad]
    rate: float
    """Requests per second."""
    round_seconds: Floats
    """Duration of a round of k requests, for k from 0 to `max_requests`."""
    backlog: Ints
    """By state: requests left in the queue when the round starts."""
    state_seconds: Floats
    """By state: the duration of the round."""
    time_share: Floats
    """By state: its fraction of the busy time."""
    utilization: float

    @property
    def max_requests(self) -> int:
        """The maximum number of requests in a round."""
        return len(self.round_seconds) - 1

    @property
    def mean_round_seconds(self) -> float:
        """The mean duration of the round that an arriving request finds."""
        return float(self.time_share @ self.state_seconds)


@dataclass(frozen=True, slots=True)
class _Sojourn:
    """The distribution of the time that a request spends on one device in one stage."""

    visit_probability: float
    """Fraction of the stage's requests that use the device."""
    seconds: Floats
    probabilities: Floats


def estimate_latency_quantile(pipeline: Pipeline, *, rate: float, request_rows: int, quantile: float = 0.99) -> float:
    """Return a latency quantile in seconds, or infinity if the queues are unstable.

    Args:
        pipeline: Cells with their shares.
        rate: Arrival rate in rows per second.
        quantile: Between 0 and 1.
    """
    # 1. Solve the queue of each device.
    queues: dict[int, _DeviceQueue] = {}
    for device, loads in _distribute_load(pipeline, request_rows).items():
        queue = _solve_device_queue(loads, rate / request_rows)
        if queue is None:
            return math.inf
        queues[device] = queue

    # 2. Derive the time that a request spends on each device, stage by stage.
    stages = [_list_sojourns(pipeline, queues, members) for _, members in pipeline.stages]
    max_seconds = sum(max(float(sojourn.seconds.max()) for sojourn in stage) for stage in stages)
    grid = np.linspace(0.0, max_seconds, _GRID_POINTS)

    # 3. Add up the stages, and read the quantile off the distribution.
    reach_probabilities = [1 - (1 - load) ** request_rows for load, _ in pipeline.stages]
    cdf = _chain_stages([_compute_stage_cdf(stage, grid) for stage in stages], reach_probabilities)
    index = int(np.searchsorted(cdf, quantile))
    return float(grid[min(index, _GRID_POINTS - 1)])


def _distribute_load(pipeline: Pipeline, request_rows: int) -> dict[int, list[_CellLoad]]:
    """Return the loads on the cells of each device that has work, in order of the devices."""
    loads: dict[int, list[_CellLoad]] = {}
    for stage_load, members in pipeline.stages:
        # If less than a row per request reaches the stage, fewer requests arrive, with one row each.
        rows = max(1.0, request_rows * stage_load)
        request_fraction = request_rows * stage_load / rows
        for cell in pipeline.cells:
            if cell.member in members and cell.share > _MIN_SHARE:
                loads.setdefault(cell.device, []).append(_CellLoad(cell, cell.share * request_fraction, rows))
    return dict(sorted(loads.items()))


def _solve_device_queue(loads: list[_CellLoad], request_rate: float) -> _DeviceQueue | None:
    """Return the stationary state of a device, or None if it is overloaded."""
    busiest = max(load.fraction for load in loads)
    requests_per_batch = [max(1, load.cell.limit // load.rows) * busiest / load.fraction for load in loads]
    max_requests = max(1, min(_MAX_STATES // 2, int(max(requests_per_batch))))
    requests = np.arange(max_requests + 1, dtype=np.float64)
    cell_seconds = [_compute_service_seconds(load, requests * (load.fraction / busiest)) for load in loads]
    round_seconds: Floats = np.sum(cell_seconds, axis=0)
    rate = request_rate * busiest
    full_batch_utilization = rate * round_seconds[max_requests] / max_requests
    if full_batch_utilization >= _MAX_UTILIZATION:
        return None

    # A state is the queue length at the end of a round. Queues get longer towards saturation, and need more states.
    states = min(_MAX_STATES, 2 * max_requests + int(6 / (1 - full_batch_utilization)) + 6)
    queued = np.arange(states)
    served = np.minimum(np.maximum(queued, 1), max_requests)
    backlog = np.maximum(queued - served, 0)
    state_seconds = round_seconds[served]
    probabilities = _solve_stationary_distribution(backlog, rate * state_seconds)

    # Weight each state by its duration. State 0 also includes the idle time before its round.
    busy_seconds = probabilities * state_seconds
    idle_seconds = float(probabilities[0]) / rate
    return _DeviceQueue(
        loads=loads,
        rate=rate,
        round_seconds=round_seconds,
        backlog=backlog,
        state_seconds=state_seconds,
        time_share=busy_seconds / busy_seconds.sum(),
        utilization=1 - idle_seconds / (float(busy_seconds.sum()) + idle_seconds),
    )


def _compute_service_seconds(load: _CellLoad, requests: Floats) -> Floats:
    """Return a cell's seconds for a number of requests. A number below 1 is the fraction of rounds with a request."""
    cell = load.cell
    rows = requests * load.rows
    full_batches = np.floor(rows / cell.limit)
    remainder = rows - full_batches * cell.limit
    min_rows = min(load.rows, cell.limit)
    last_batch_seconds = np.interp(np.maximum(remainder, min_rows), np.arange(cell.limit + 1), cell.seconds)
    last_batch_probability = np.minimum(remainder / min_rows, 1.0)
    seconds: Floats = full_batches * cell.seconds[cell.limit] + last_batch_probability * last_batch_seconds
    return seconds


def _solve_stationary_distribution(backlog: Ints, mean_arrivals: Floats) -> Floats:
    """Return the stationary distribution of the queue length after a round: backlog plus Poisson arrivals."""
    states = len(backlog)
    counts = np.arange(states)
    log_factorial = np.concatenate([[0.0], np.cumsum(np.log(np.arange(1, states)))])
    log_mean = np.log(np.maximum(mean_arrivals, 1e-300))
    poisson = np.exp(counts * log_mean[:, None] - mean_arrivals[:, None] - log_factorial)

    arrivals = counts[None, :] - backlog[:, None]
    transitions = np.where(arrivals >= 0, np.take_along_axis(poisson, np.maximum(arrivals, 0), axis=1), 0.0)
    # The last state stands for all longer queues.
    transitions[:, -1] += np.maximum(1 - transitions.sum(axis=1), 0.0)

    # One balance equation is redundant, and is replaced: the probabilities sum to 1.
    equations = transitions.T - np.eye(states)
    equations[-1] = 1.0
    probabilities: Floats = np.maximum(np.linalg.solve(equations, np.eye(states)[-1]), 0.0)
    total: float = probabilities.sum()
    return probabilities / total


def _list_sojourns(pipeline: Pipeline, queues: dict[int, _DeviceQueue], members: frozenset[int]) -> list[_Sojourn]:
    """Return the sojourn on each device that serves the stage with these members."""
    sojourns = []
    for queue in queues.values():
        loads = [load for load in queue.loads if load.cell.member in members]
        if loads:
            cells = [load.cell for load in loads]
            servers = _find_interchangeable_queues(pipeline, queues, cells)
            sojourns.append(_compute_sojourn(queue, loads, servers))
    return sojourns


def _find_interchangeable_queues(
    pipeline: Pipeline, queues: dict[int, _DeviceQueue], cells: list[Cell]
) -> list[_DeviceQueue]:
    """Return the queues of the member that determines the waiting time at these cells: the one with the fewest."""
    min_share = _MIN_RELATIVE_SHARE * max(cell.share for cell in cells)
    members = [cell.member for cell in cells if cell.share >= min_share]
    queued_cells = [cell for cell in pipeline.cells if cell.device in queues]
    queues_by_member = []
    for member in members:
        queues_by_member.append([queues[cell.device] for cell in queued_cells if cell.member == member])
    return min(queues_by_member, key=len)


def _compute_sojourn(queue: _DeviceQueue, loads: list[_CellLoad], servers: list[_DeviceQueue]) -> _Sojourn:
    """Return the distribution of a request's time on one device.

    Args:
        queue: The device.
        loads: The load on its cells that the request uses in one stage.
        servers: The devices among which the request takes the first to become idle.
    """
    cells = [load.cell for load in loads]
    # Sakasegawa's approximation of the chance that all of several servers are busy.
    utilization = sum(server.utilization for server in servers) / len(servers)
    wait_probability = utilization ** (math.sqrt(2 * (len(servers) + 1)) - 1)
    shortest_round = min(server.mean_round_seconds for server in servers)
    wait_scale = min(1.0, shortest_round / queue.mean_round_seconds)
    has_all_rows = min(cell.share for cell in cells) > 1 - _MIN_SHARE

    seconds = [_compute_unqueued_seconds(queue, loads)]
    probabilities = [np.array([1 - wait_probability])]
    phase_probabilities = wait_probability / len(_ARRIVAL_PHASES) * queue.time_share[:, None] * _NORMAL_WEIGHTS
    for phase in _ARRIVAL_PHASES:
        residual_seconds = (1 - phase ** (1 / len(servers))) * queue.state_seconds * wait_scale
        rounds_ahead, own_round_requests = _locate_in_queue(queue, phase)
        # The request joins batches that have not started in this round, and waits for the next round only at members
        # that have started.
        started = (math.floor(phase * len(cells)) + 1) / len(cells) if has_all_rows else 1.0
        waiting_seconds = residual_seconds[:, None] + rounds_ahead * queue.round_seconds[queue.max_requests]
        seconds.append((waiting_seconds + started * queue.round_seconds[own_round_requests]).ravel())
        probabilities.append(phase_probabilities.ravel())
    return _Sojourn(
        visit_probability=1 - math.prod(1 - min(cell.share, 1.0) for cell in cells),
        seconds=np.concatenate(seconds) + max(cell.copying for cell in cells),
        probabilities=np.concatenate(probabilities),
    )


def _compute_unqueued_seconds(queue: _DeviceQueue, loads: list[_CellLoad]) -> Floats:
    """Return the time of a request that finds the device idle, shape (1,). Cells of other stages add nothing."""
    if len(loads) == len(queue.loads):
        return queue.round_seconds[1:2]
    max_share = max(load.cell.share for load in loads)
    cell_seconds = [_compute_service_seconds(load, np.array([load.cell.share / max_share])) for load in loads]
    seconds: Floats = np.sum(cell_seconds, axis=0)
    return seconds


def _locate_in_queue(queue: _DeviceQueue, phase: float) -> tuple[Floats, Ints]:
    """Return the full rounds ahead of a request and the size of its own round, by state and quadrature point."""
    # However soon a cell becomes idle, its batch holds the arrivals of a full round.
    mean_arrivals = (queue.rate * queue.state_seconds)[:, None]
    mean_earlier = mean_arrivals * phase
    mean_later = mean_arrivals * (1 - phase)
    earlier = np.maximum(0, np.round(mean_earlier + np.sqrt(mean_earlier) * _NORMAL_POINTS))
    ahead = queue.backlog[:, None] + earlier
    rounds_ahead = np.floor(ahead / queue.max_requests)
    own_round = np.round(ahead - rounds_ahead * queue.max_requests + 1 + mean_later)
    return rounds_ahead, np.clip(own_round, 1, queue.max_requests).astype(np.int64)


def _compute_stage_cdf(sojourns: list[_Sojourn], grid: Floats) -> Floats:
    """Return the CDF, on `grid`, of the time until all devices of a stage have finished."""
    cdf = np.ones(len(grid))
    for sojourn in sojourns:
        order = np.argsort(sojourn.seconds)
        cumulative = np.concatenate([[0.0], np.cumsum(sojourn.probabilities[order])])
        device_cdf = np.minimum(cumulative[np.searchsorted(sojourn.seconds[order], grid, side="right")], 1.0)
        cdf *= 1 - sojourn.visit_probability * (1 - device_cdf)
    return cdf


def _chain_stages(stage_cdfs: list[Floats], reach_probabilities: list[float]) -> Floats:
    """Return the CDF of the total time, given the CDF of each stage and the probability that a request reaches it."""
    cdf = stage_cdfs[-1]
    for stage in reversed(range(len(stage_cdfs) - 1)):
        continue_probability = reach_probabilities[stage + 1] / reach_probabilities[stage]
        density: Floats = np.diff(stage_cdfs[stage], prepend=0.0)
        cdf = np.convolve(density, 1 - continue_probability * (1 - cdf))[:_GRID_POINTS]
    if reach_probabilities[0] < 1:
        return 1 - reach_probabilities[0] * (1 - cdf)
    return cdf
