"""An analytical queueing model of request latency with dynamic batching, fast enough for use in the search.

Requests arrive as a Poisson process and go to every member, so the cells of a device are busy at the same time and
alternate. A device is modeled as one server that works in rounds, in which each of its cells runs one batch. The queue
length at the end of a round is a Markov chain. Its stationary distribution and the arrival time within a round give the
time until a request's own round completes. Cells of one member are interchangeable: a request waits only while all are
busy, and then for the first to become idle. A response needs every device involved, so its latency is their maximum,
assuming independence. In a cascade, the latencies of the stages that a request reaches add up.

The model is validated against `simulate`, which is exact but slow.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from ensemble_operator.planner.latency.pipeline import Cell, Pipeline
from ensemble_operator.planner.model.instance import Floats, Ints

_MAX_STATES = 128
_GRID_POINTS = 400
_ARRIVAL_PHASES = (np.arange(8) + 0.5) / 8
_NORMAL_POINTS = np.array([-1.645, -0.842, -0.385, 0.0, 0.385, 0.842, 1.645])
_NORMAL_WEIGHTS = np.array([0.1, 0.2, 0.133, 0.134, 0.133, 0.2, 0.1])
"""Quadrature points and weights of the normal distribution that approximates the number of arrivals."""


@dataclass(frozen=True, slots=True)
class _CellLoad:
    """The request load on a cell."""

    cell: Cell
    part: float
    """Fraction of all requests that reach the cell."""
    rows: float
    """Rows per request at the cell."""


@dataclass(frozen=True, slots=True)
class _DeviceQueue:
    """The stationary state of a device. Requests are counted at its busiest cell."""

    rate: float
    """Requests per second."""
    round: Floats
    """Duration in seconds of a round of k requests, for k from 0 to `most`."""
    backlog: Ints
    """By state: requests left in the queue when the round starts."""
    taken: Ints
    """By state: requests served in the round."""
    time: Floats
    """By state: its fraction of the busy time."""
    active: float
    """Utilization of the device."""

    @property
    def most(self) -> int:
        """The maximum number of requests in a round."""
        return len(self.round) - 1


def quantile(pipeline: Pipeline, *, rate: float, request_rows: int, part: float = 0.99) -> float:
    """Return a latency quantile in seconds, or infinity if the queues are unstable.

    Args:
        pipeline: Cells with their shares.
        rate: Arrival rate in rows per second.
        part: The quantile, between 0 and 1.
    """
    on: list[list[_CellLoad]] = [[] for _ in range(pipeline.devices)]
    for load, members in pipeline.stages:
        rows = max(1.0, request_rows * load)
        for cell in pipeline.cells:
            if cell.member in members and cell.share > 1e-9:
                on[cell.device].append(_CellLoad(cell, cell.share * (request_rows * load / rows), rows))
    servers: dict[int, _DeviceQueue] = {}
    for device, visits in enumerate(on):
        if visits:
            server = _solve_device_queue(visits, rate / request_rows)
            if server is None:
                return math.inf
            servers[device] = server
    stages = [
        [
            (
                _visit_probability(own),
                *_sojourn_distribution(pipeline, servers, device, own, alone=len(own) < len(on[device])),
            )
            for device, own in here
        ]
        for _, members in pipeline.stages
        if (here := [(d, own) for d, all_ in enumerate(on) if (own := [v for v in all_ if v.cell.member in members])])
    ]
    grid = np.linspace(0.0, sum(max(float(seconds.max()) for _, seconds, _ in times) for times in stages), _GRID_POINTS)
    come = [1 - (1 - load) ** request_rows for load, _ in pipeline.stages]
    below = _stage_cdf(stages[-1], grid)
    for i in range(len(stages) - 2, -1, -1):
        further = come[i + 1] / come[i]
        ends: Floats = np.diff(_stage_cdf(stages[i], grid), prepend=0.0)
        below = np.convolve(ends, 1 - further * (1 - below))[:_GRID_POINTS]
    below = 1 - come[0] * (1 - below) if come[0] < 1 else below
    return float(grid[min(int(np.searchsorted(below, part)), _GRID_POINTS - 1)])


def _visit_probability(visits: list[_CellLoad]) -> float:
    """Return the fraction of a stage's requests that use any of these cells."""
    return 1 - math.prod(1 - min(v.cell.share, 1.0) for v in visits)


def _stage_cdf(times: list[tuple[float, Floats, Floats]], grid: Floats) -> Floats:
    """Return the CDF, on `grid`, of the time until all devices of a stage have finished."""
    below = np.ones(len(grid))
    for used, seconds, weight in times:
        order = np.argsort(seconds)
        up_to = np.searchsorted(seconds[order], grid, side="right")
        below *= 1 - used * (1 - np.minimum(np.concatenate([[0.0], np.cumsum(weight[order])])[up_to], 1.0))
    return below


def _solve_device_queue(visits: list[_CellLoad], requests: float) -> _DeviceQueue | None:
    """Return the stationary state of a device, or None if it is overloaded."""
    busiest = max(v.part for v in visits)
    batches = [max(1, v.cell.limit // v.rows) * busiest / v.part for v in visits]
    most = max(1, min(_MAX_STATES // 2, int(max(batches))))
    parts = np.arange(most + 1, dtype=np.float64)
    turn: Floats = np.sum([_service_seconds(v, parts * (v.part / busiest)) for v in visits], axis=0)
    rate = requests * busiest
    load = rate * turn[most] / most
    if load >= 0.999:
        return None
    states = min(_MAX_STATES, 2 * most + int(6 / (1 - load)) + 6)
    taken = np.minimum(np.maximum(np.arange(states), 1), most)
    backlog = np.maximum(np.arange(states) - taken, 0)
    ends = _stationary_distribution(backlog, rate * turn[taken])
    # Weight each state by its duration. State 0 also includes the idle time before its round.
    lasts, idle = ends * turn[taken], float(ends[0]) / rate
    return _DeviceQueue(rate, turn, backlog, taken, lasts / lasts.sum(), 1 - idle / (float(lasts.sum()) + idle))


def _service_seconds(visits: _CellLoad, count: Floats) -> Floats:
    """Return a cell's seconds for `count` requests. A count below 1 is the fraction of rounds with a request."""
    cell, rows = visits.cell, visits.rows
    whole = np.floor(count * rows / cell.limit)
    rest = count * rows - whole * cell.limit
    first = np.interp(np.maximum(rest, min(rows, cell.limit)), np.arange(cell.limit + 1), cell.seconds)
    part: Floats = whole * cell.seconds[cell.limit] + np.minimum(rest / min(rows, cell.limit), 1.0) * first
    return part


def _sojourn_distribution(
    pipeline: Pipeline, servers: dict[int, _DeviceQueue], device: int, visits: list[_CellLoad], *, alone: bool
) -> tuple[Floats, Floats]:
    """Return the distribution of a request's time on one device, as seconds and their probabilities.

    Args:
        pipeline: All cells, including interchangeable ones on other devices.
        servers: Stationary states by device.
        visits: The load on the cells that the request uses in one stage.
        alone: Whether the device has other cells, which add no time while it is otherwise idle.
    """
    server, cells = servers[device], [v.cell for v in visits]
    # The member with the fewest cells determines the waiting time.
    members = [c.member for c in cells if c.share >= 0.2 * max(c.share for c in cells)]
    member_devices = [[c.device for c in pipeline.cells if c.member == m and c.device in servers] for m in members]
    fewest = min(member_devices, key=len)
    # Sakasegawa's approximation of the chance that all of several servers are busy.
    active = sum(servers[d].active for d in fewest) / len(fewest)
    waits = active ** (math.sqrt(2 * (len(fewest) + 1)) - 1)
    mean = [float(servers[d].time @ servers[d].round[servers[d].taken]) for d in fewest]
    sooner = min(1.0, min(mean) / float(server.time @ server.round[server.taken]))
    idle = server.round[1:2]
    if alone:
        most = max(c.share for c in cells)
        idle = np.sum([_service_seconds(v, np.array([v.cell.share / most])) for v in visits], axis=0)
    seconds, weight = [idle], [np.array([1 - waits])]
    whole = min(c.share for c in cells) > 1 - 1e-9
    turn = server.round[server.taken]
    for point in _ARRIVAL_PHASES:
        left = (1 - point ** (1 / len(fewest))) * turn * sooner
        # However soon a cell becomes idle, its batch holds the arrivals of a full round.
        before, after = server.rate * turn * point, server.rate * turn * (1 - point)
        come = np.maximum(0, np.round(before[:, None] + np.sqrt(before)[:, None] * _NORMAL_POINTS))
        behind = server.backlog[:, None] + come
        full = np.floor(behind / server.most)
        mine = np.clip(np.round(behind - full * server.most + 1 + after[:, None]), 1, server.most).astype(np.int64)
        # The request joins batches that have not started in this round, and waits for the next round only at members
        # that have started.
        begun = (math.floor(point * len(cells)) + 1) / len(cells) if whole else 1.0
        seconds.append((left[:, None] + full * server.round[server.most] + begun * server.round[mine]).ravel())
        weight.append((waits / len(_ARRIVAL_PHASES) * server.time[:, None] * _NORMAL_WEIGHTS).ravel())
    return np.concatenate(seconds) + max(c.copying for c in cells), np.concatenate(weight)


def _stationary_distribution(backlog: Ints, mean: Floats) -> Floats:
    """Return the stationary distribution of the queue length after a round: backlog plus Poisson arrivals."""
    states = len(backlog)
    count = np.arange(states)
    log_factorial = np.concatenate([[0.0], np.cumsum(np.log(np.arange(1, states)))])
    arrivals = np.exp(count * np.log(np.maximum(mean, 1e-300))[:, None] - mean[:, None] - log_factorial)
    at = count[None, :] - backlog[:, None]
    step = np.where(at >= 0, np.take_along_axis(arrivals, np.maximum(at, 0), axis=1), 0.0)
    step[:, -1] += np.maximum(1 - step.sum(axis=1), 0.0)
    equations = step.T - np.eye(states)
    equations[-1] = 1.0
    kept: Floats = np.maximum(np.linalg.solve(equations, np.eye(states)[-1]), 0.0)
    total: float = kept.sum()
    return kept / total
