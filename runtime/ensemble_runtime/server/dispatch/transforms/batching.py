"""Forms the batches of requests for transform workers. No other module decides which requests share a call.

A call of a batched transform or of saved functions has a high fixed cost, but one client's request must not fail
another's. A request therefore takes these steps:

1. It waits in the gateway until a worker is idle, so batches grow with the load, and a cancelled request costs a worker
   nothing. If the calls are expensive, the collector also limits the small batches in flight.
2. An idle worker gets its share of the queue as one batch, and runs what it receives.
3. For a batched transform, the small requests of a batch are merged into one job. A request costs the gateway and its
   worker several messages and a lease, which is more than the rows of a tree ensemble cost, and a merged job pays that
   once. Its requests keep their own timeouts.
4. If work that requests have shared fails, each is retried alone, so that only the request at fault gets the error.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.transforms.base import TransformOptions
from ensemble_runtime.config.transforms.spec import collects_requests, find_functions_options, is_batched, runs_records
from ensemble_runtime.programs.transforms.base import slice_rows
from ensemble_runtime.server.dispatch.collector import (
    TIMER_RESOLUTION_SECONDS,
    CollectionLimits,
    MemberLimits,
    RequestCollector,
    has_plain_requests,
)
from ensemble_runtime.server.dispatch.port import InferenceOutcome, OutcomeKind
from ensemble_runtime.server.dispatch.transforms.leases import ItemLease, TaskResult
from ensemble_runtime.server.dispatch.transforms.tasks import Job, JobQueue
from ensemble_runtime.server.shm.arena import Arena

MAX_SHARING_REQUESTS = 64
"""The most requests that share a call of saved functions."""
_MAX_REQUEST_ROWS = TransformOptions.collected_rows
_MAX_REQUEST_BYTES = 2**16
"""The event loop copies the inputs."""


class RequestBatcher:
    """The open requests of one set of workers, from their arrival to their end."""

    def __init__(
        self,
        arena: Arena,
        loop: asyncio.AbstractEventLoop,
        on_due: Callable[[], None],
        end_job: Callable[[Job, InferenceOutcome], None],
    ) -> None:
        """`on_due` is called when waiting requests may start, and `end_job` delivers the outcome of a request."""
        self.jobs: dict[ItemLease, Job] = {}
        """The requests that have no outcome yet."""
        self.queue = JobQueue()
        """Those of them that wait for a worker."""
        self._loop = loop
        self._end_job = end_job
        self._runs_records = runs_records(arena.config)
        self._member_limits = MemberLimits(arena)
        self._own_limits = _derive_own_limits(arena.config)
        self._collector = None if self._own_limits is None else RequestCollector(loop, self._own_limits, on_due)

    # -- forming a batch -----------------------------------------------------------------------------------------------

    def choose_batch(self, queued: Sequence[Job], idle_workers: int, max_rows: int) -> Sequence[Job]:
        """Return the first requests, which start now as one batch. There are none while they wait for further ones.

        Args:
            queued: At least one request, in the order in which they are served.
            idle_workers: The number of workers that could start a batch now.
            max_rows: The limit of a batch, unless its only request has more.
        """
        sizes = self._measure_jobs(queued)
        rows = sum(sizes)
        share = rows / idle_workers
        if self._collector is not None and not self._has_urgent_job(queued):
            limits = self._collector.limits = self._read_limits(max_rows)
            count = self._collector.count_due(len(queued), rows, min(job.arrival for job in queued))
            sizes = sizes[:count]
            share = max(share, limits.large_batch_rows)
        return queued[: _count_fitting(sizes, share, max_rows)]

    def record_start(self, batch: Sequence[Job]) -> None:
        """Record that a worker has received these requests."""
        if self._collector is not None:
            self._collector.record_start(batch, sum(self._measure_jobs(batch)))

    def _measure_jobs(self, jobs: Sequence[Job]) -> list[int]:
        """Return the rows of each request's next task. A body of records is unopened, so it counts as one."""
        return [1] * len(jobs) if self._runs_records else [job.next_rows for job in jobs]

    def _has_urgent_job(self, jobs: Sequence[Job]) -> bool:
        """Return whether a request must not wait, because it has a priority, or is retried, or has several tasks."""
        for job in jobs:
            if job.options.priority or job.runs_alone or job.record_count or job.lease.results:
                return True
            # The server's own records are not part of the clients' traffic that the collector waits for.
            if job.options.is_background and self._runs_records:
                return True
        return False

    def _read_limits(self, max_rows: int) -> CollectionLimits:
        """Return the transforms' own limits, or the members' if their calls need larger batches."""
        limits = self._own_limits
        assert limits is not None
        members = None if self._runs_records else self._member_limits.read(self._loop.time())
        if members is not None and members.large_batch_rows > limits.large_batch_rows:
            limits = replace(members, refill_seconds=limits.refill_seconds)
        if limits.large_batch_rows > max_rows:  # a full batch gains nothing from waiting
            limits = replace(limits, large_batch_rows=max_rows)
        return limits

    # -- merging it ----------------------------------------------------------------------------------------------------

    def merge_batch(self, batch: Sequence[Job], max_rows: int) -> Iterator[Job]:
        """Yield the jobs of a batch, in which small requests are merged up to `max_rows`."""
        for group in _group_requests(batch, max_rows):
            yield group[0] if len(group) == 1 else self._merge_requests(group)

    def _merge_requests(self, jobs: Sequence[Job]) -> Job:
        """Return one job that stands for several requests."""
        oldest = min(jobs, key=lambda job: job.arrival)
        requests = {}
        rows = 0
        for job in jobs:
            requests[job] = rows
            rows += job.lease.rows
        lease = ItemLease.merge([job.lease for job in jobs])
        done = partial(self._end_merged_requests, requests, lease)
        merged = Job(lease, oldest.pipeline, oldest.options, done, oldest.arrival, oldest.wanted, oldest.before_submit)
        merged.requests = requests
        for job in jobs:
            job.merged_job = merged
        return merged

    def _end_merged_requests(self, requests: dict[Job, int], merged: ItemLease, outcome: InferenceOutcome) -> None:
        for job in requests:
            job.merged_job = None
        now = self._loop.time()
        failed = []
        for job, first in requests.items():
            if job.lease not in self.jobs:  # the response to an earlier one has cancelled it
                continue
            if outcome.answered:
                copy_share(merged, first, job.lease)
                self._end_job(job, outcome)
            elif outcome.verdict is OutcomeKind.TIMED_OUT and job.is_due(now + TIMER_RESOLUTION_SECONDS):
                self._end_job(job, outcome)
            else:
                failed.append(job)
        for job in reversed(failed):
            self.retry_alone(job)

    # -- the end of a request ------------------------------------------------------------------------------------------

    def retry_alone(self, job: Job) -> None:
        """Queue a request whose shared work has failed, before those that have arrived since, unless it has ended."""
        if job.lease in self.jobs:
            job.runs_alone = True
            self.queue.add_first(job)

    def remove(self, job: Job) -> Job | None:
        """Forget a job that has ended. Return its merged job if no other request needs that any more."""
        self.jobs.pop(job.lease, None)  # a merged job is no request
        self.queue.remove(job)
        if self._collector is not None:
            self._collector.record_end(job, len(self.jobs))
        merged = job.merged_job
        if merged is None:
            return None
        job.merged_job = None
        del merged.requests[job]
        return None if merged.requests else merged


def _derive_own_limits(config: RuntimeConfig) -> CollectionLimits | None:
    """Return the limits for the calls of the transforms, or None if requests gain nothing from waiting."""
    if runs_records(config):
        return _derive_record_limits(config)
    transforms = config.transforms or ()
    if not collects_requests(transforms):
        return None
    options = [transform.parse_options() for transform in transforms]
    return CollectionLimits(max(each.collected_rows for each in options if each.has_expensive_calls))


def _derive_record_limits(config: RuntimeConfig) -> CollectionLimits | None:
    options = find_functions_options(config)
    has_predict = options is not None and options.predict
    if has_predict or not has_plain_requests(config):
        return None
    # With fewer groups, a worker or a device would be idle while records wait.
    groups = max(config.transform_worker_count, len(config.devices))
    return CollectionLimits(MAX_SHARING_REQUESTS, batches=math.ceil(groups / config.serving.gateway_count))


def _count_fitting(sizes: Sequence[int], share: float, max_rows: int) -> int:
    """Return how many of the first requests it takes to reach a share of rows, without exceeding `max_rows`."""
    rows = 0
    for count, size in enumerate(sizes):
        if count and (rows >= share or rows + size > max_rows):
            return count
        rows += size
    return len(sizes)


def count_merged_rows(config: RuntimeConfig, max_rows: int) -> int:
    """Return the most rows of a merged job, or 0 if requests are never merged.

    It is one batch of a member, so that no request waits for further batches that hold only the others' rows.
    """
    has_fixed_results = all(spec.fixed for spec in config.request_signature.outputs)
    if not is_batched(config.transforms or ()) or not has_fixed_results:
        return 0
    return min(max_rows, max(cell.batch_size for cell in config.cells))


def _group_requests(jobs: Iterable[Job], max_rows: int) -> Iterator[list[Job]]:
    """Divide the requests of a batch into groups that can run as one. Any other request is a group by itself."""
    groups: dict[Hashable, list[Job]] = {}
    rows: dict[Hashable, int] = {}
    for job in jobs:
        if not _can_merge(job):
            yield [job]
            continue
        key = (get_merge_key(job), tuple(job.lease.shapes))
        if key in groups and rows[key] + job.lease.rows > max_rows:
            yield groups.pop(key)
            del rows[key]
        groups.setdefault(key, []).append(job)
        rows[key] = rows.get(key, 0) + job.lease.rows
    yield from groups.values()


def _can_merge(job: Job) -> bool:
    lease = job.lease
    is_small = lease.rows < _MAX_REQUEST_ROWS and lease.size <= _MAX_REQUEST_BYTES
    if not is_small or not lease.is_one_batch or job.runs_alone:
        return False
    return can_share_rows(job)


def can_share_rows(job: Job) -> bool:
    """Return whether a request's rows may be in one lease with those of others that have its `get_merge_key`."""
    options = job.options
    is_observed = options.trace is not None or job.lease.on_predicted is not None
    # With a quorum or a cascade, the response names the members that have processed its own rows.
    config = job.pipeline.config
    has_quorum = config.serving.quorum is not None or options.deadline is not None or options.min_members is not None
    return not (is_observed or has_quorum or config.combination.cascade is not None)


def get_merge_key(job: Job) -> Hashable:
    """Return the settings that merged requests have in common."""
    options = job.options
    settings = (options.priority, options.timeout, options.disagreement, options.individually)
    return id(job.pipeline), job.wanted, settings


def copy_share(merged: ItemLease, first: int, lease: ItemLease) -> None:
    """Give a request its part of a merged job's result, which starts at the row `first`."""
    whole = merged.results[0]
    result = TaskResult(slice_rows(whole.outputs, first, lease.rows))
    for member, outputs in whole.member_outputs.items():
        result.member_outputs[member] = slice_rows(outputs, first, lease.rows)
    for signal, values in whole.disagreement.items():
        result.disagreement[signal] = values[first : first + lease.rows]
    lease.results[0] = result

    for member, columns in merged.unknown_categories.items():
        for column, items in columns.items():
            own = [item - first for item in items if first <= item < first + lease.rows]
            if own:
                lease.unknown_categories.setdefault(member, {})[column] = own
