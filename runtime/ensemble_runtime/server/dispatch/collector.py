"""Decides when small requests start, where a call of a member or of a transform has a high fixed cost.

Left alone, each process starts a batch whenever it is idle. Concurrent requests then spread over the transforms and the
cells in many small batches, and each batch pays the fixed costs again. The collector limits the small batches in
flight, and gives each its share of the concurrent requests. A client that is alone never waits.

A request is collected once: before the transforms if it shares their calls (`transforms.batching`), and otherwise
before the members' queues (`HeldRequests`). The members' limits follow from the costs that the cells have measured; see
`engines.call_cost`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection, Hashable, Sequence
from dataclasses import dataclass

from ensemble_runtime.config import DeviceKind, RuntimeConfig
from ensemble_runtime.config.combining.stacking import is_stacked
from ensemble_runtime.config.transforms.spec import collects_requests, runs_records
from ensemble_runtime.models.engines.call_cost import CallCost
from ensemble_runtime.server.dispatch.leases import RowLease
from ensemble_runtime.server.shm.arena import Arena

MAX_WAIT_SECONDS = 0.1
REFILL_SECONDS = 0.005
TIMER_RESOLUTION_SECONDS = 0.001
"""The event loop cannot wait for less."""
_REQUEST_SECONDS = 1.5e-4
"""About the CPU time that a gateway spends on a request. No member computes a batch during that time."""
_MIN_LARGE_BATCH_ROWS = 16
"""If fewer rows spread the fixed costs, the queues of busy cells hold enough of them."""
_REFRESH_SECONDS = 0.5


@dataclass(frozen=True, slots=True)
class CollectionLimits:
    """The limits on the number of requests in a batch, and on their wait for it."""

    large_batch_rows: int
    """A batch with this many rows has spread its fixed costs. It neither waits nor holds other requests back."""
    batches: int = 1
    """The number of small batches that may be in flight."""
    refill_seconds: float = REFILL_SECONDS
    """The time that the clients of a finished batch get to send their next requests."""
    max_wait_seconds: float = MAX_WAIT_SECONDS
    """The longest time for which a request is held back, however slow the previous batches are."""


@dataclass(slots=True, eq=False)
class _Batch:
    size: int
    unfinished: int


class RequestCollector:
    """Decides when queued requests start, and how many of them. Its owner keeps the queue."""

    def __init__(self, loop: asyncio.AbstractEventLoop, limits: CollectionLimits, on_due: Callable[[], None]) -> None:
        """The event loop calls `on_due` when `count_due` may have a new result without a new request."""
        self.limits = limits
        self._loop = loop
        self._on_due = on_due
        self._timer: asyncio.Handle | None = None
        self._batch_of: dict[Hashable, _Batch] = {}
        """The unfinished requests of the small batches."""
        self._batches_in_flight = 0
        self._concurrent_requests = 0
        """The requests that were open when the last batch ended, including its own."""
        self._refill_deadline = -math.inf

    def count_due(self, requests: int, rows: int, first_arrival: float) -> int:
        """Return how many of the queued requests start now as one batch. If none does, `on_due` follows."""
        seconds = self._find_start_time(requests, rows, first_arrival) - self._loop.time()
        if seconds >= TIMER_RESOLUTION_SECONDS:
            self._start_timer(seconds)
            return 0
        self._cancel_timer()
        return self._count_starting(requests, rows)

    def _find_start_time(self, requests: int, rows: int, first_arrival: float) -> float:
        """Return the time at which the queued requests start, unless another request arrives or ends before."""
        if rows >= self.limits.large_batch_rows:
            return -math.inf
        latest = first_arrival + self.limits.max_wait_seconds
        if self._batches_in_flight >= self.limits.batches:
            return latest
        if requests >= self._count_share(self._concurrent_requests):
            return -math.inf
        return min(self._refill_deadline, latest)

    def _count_starting(self, requests: int, rows: int) -> int:
        """Return how many of the queued requests form the next batch. The others are the start of a later one."""
        open_requests = requests + len(self._batch_of)
        share = self._count_share(max(open_requests, self._concurrent_requests))
        if share >= requests:
            return requests
        has_large_share = rows * share >= self.limits.large_batch_rows * requests
        is_overdue = self._batches_in_flight >= self.limits.batches
        return requests if has_large_share or is_overdue else share

    def record_start(self, started: Collection[Hashable], rows: int) -> None:
        """Record that these requests have started as one batch."""
        requests = [request for request in started if request not in self._batch_of]
        if not requests or rows >= self.limits.large_batch_rows:
            return
        batch = _Batch(size=len(requests), unfinished=len(requests))
        self._batch_of.update(dict.fromkeys(requests, batch))
        self._batches_in_flight += 1

    def record_end(self, request: Hashable, other_requests: int) -> None:
        """Record that a request has ended while `other_requests` have not."""
        batch = self._batch_of.pop(request, None)
        if batch is None:
            return
        batch.unfinished -= 1
        if batch.unfinished:
            return
        self._batches_in_flight -= 1
        self._concurrent_requests = batch.size + other_requests
        self._refill_deadline = self._loop.time() + self.limits.refill_seconds
        if other_requests:
            self._start_timer(0)

    def _count_share(self, requests: int) -> int:
        return math.ceil(requests / self.limits.batches)

    def _start_timer(self, seconds: float) -> None:
        self._cancel_timer()
        self._timer = self._loop.call_later(seconds, self._on_due)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class HeldRequests:
    """The rows that wait before the members' queues. `send` queues one batch."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, limits: CollectionLimits, send: Callable[[list[RowLease]], None]
    ) -> None:
        self.collector = RequestCollector(loop, limits, self._send_due_batches)
        self._loop = loop
        self._send = send
        self._arrivals: dict[RowLease, float] = {}
        self._running: set[RowLease] = set()

    def __contains__(self, lease: RowLease) -> bool:
        """Return whether the members have not received a request yet."""
        return lease in self._arrivals

    def add(self, leases: list[RowLease]) -> None:
        """Take the requests of one iteration of the event loop, and send those that are due."""
        self._arrivals.update(dict.fromkeys(leases, self._loop.time()))
        self._send_due_batches()

    def record_end(self, lease: RowLease) -> None:
        """Forget a request that has its outcome, or was cancelled."""
        self._arrivals.pop(lease, None)
        self._running.discard(lease)
        other_requests = len(self._arrivals) + len(self._running)
        self.collector.record_end(lease, other_requests)

    def send_all(self) -> None:
        """Send all requests now."""
        if self._arrivals:
            self._start(list(self._arrivals))

    def _send_due_batches(self) -> None:
        while self._arrivals:
            leases = list(self._arrivals)
            rows = sum(lease.rows for lease in leases)
            count = self.collector.count_due(len(leases), rows, self._arrivals[leases[0]])
            if not count:
                return
            self._start(leases[:count])

    def _start(self, leases: list[RowLease]) -> None:
        for lease in leases:
            del self._arrivals[lease]
        self._running.update(leases)
        self.collector.record_start(leases, sum(lease.rows for lease in leases))
        self._send(leases)


class MemberLimits:
    """The current limits of a runtime. They change when autotuning or an update replaces a model."""

    def __init__(self, arena: Arena) -> None:
        config = arena.config
        self.apply_before_transforms = collects_requests(config.transforms or ()) or can_group_records(config)
        """Whether the transform dispatcher collects the requests, so that their rows must not wait a second time."""
        self._arena = arena
        self._limits: CollectionLimits | None = None
        self._expires = -math.inf if has_plain_requests(config) else math.inf

    def read(self, now: float) -> CollectionLimits | None:
        """Return the limits, or None if the members' calls are cheap."""
        if now >= self._expires:
            self._limits = self._derive()
            self._expires = now if self._arena.starting[0] else now + _REFRESH_SECONDS
        return self._limits

    def _derive(self) -> CollectionLimits | None:
        config, geometry = self._arena.config, self._arena.geometry
        costs = []
        for leader in set(geometry.leaders):
            measured = [CallCost.read(self._arena.tuning_caches[cell]) for cell in geometry.cells_of[leader]]
            costs.append(min(measured))  # a disturbance only adds time
        batch_size = min(cell.batch_size for cell in config.cells)
        devices = {cell.device for cell in config.cells}
        return derive_limits(costs, batch_size, len(devices), geometry.gateways)


def derive_limits(costs: Sequence[CallCost], batch_size: int, devices: int, gateways: int) -> CollectionLimits | None:
    """Return the limits for one gateway, or None if requests gain nothing from waiting.

    Args:
        costs: The cost of each member, or fused group.
        batch_size: The smallest batch size of any cell.
    """
    fixed_seconds = sum(cost.fixed_seconds for cost in costs)
    row_seconds = sum(cost.row_seconds for cost in costs) + _REQUEST_SECONDS
    large_batch_rows = min(batch_size, round(fixed_seconds / row_seconds))
    if large_batch_rows < _MIN_LARGE_BATCH_ROWS:
        return None

    # The members of one batch run side by side, for as long as the slowest one takes.
    slowest_seconds = max(cost.fixed_seconds for cost in costs)
    busy_devices = fixed_seconds / slowest_seconds
    batches = max(1, round(devices / busy_devices))
    return CollectionLimits(
        large_batch_rows,
        batches=math.ceil(batches / gateways),
        refill_seconds=min(REFILL_SECONDS, fixed_seconds / 2),
        max_wait_seconds=max(MAX_WAIT_SECONDS, 2 * slowest_seconds),
    )


def has_plain_requests(config: RuntimeConfig) -> bool:
    """Return whether every request goes to all members at once, on local CPUs, and waits for all of them."""
    if config.remotes or config.shard or config.serving.quorum or config.combination.cascade:
        return False
    return not is_stacked(config.inputs) and all(device.kind is DeviceKind.CPU for device in config.devices)


def can_group_records(config: RuntimeConfig) -> bool:
    """Return whether an ensemble's records may be small. A small file may hold a large photo."""
    return runs_records(config) and not any(spec.media_types for spec in config.request_signature.inputs)
