"""Merges the small requests of a batch, so that they pass the workers and the members as one.

A request costs the gateway and its worker several messages and a lease, which is more than the rows of a tree ensemble
cost. A merged job pays that once. Its requests stay in the scheduler with their own timeouts. If the merged job fails,
each of them runs again alone, so that only the request at fault gets the error.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.transforms.base import TransformOptions
from ensemble_runtime.config.transforms.spec import is_batched
from ensemble_runtime.programs.transforms.base import slice_rows
from ensemble_runtime.server.dispatch.transforms.leases import ItemLease, TaskResult
from ensemble_runtime.server.dispatch.transforms.tasks import Job

_MAX_REQUEST_ROWS = TransformOptions.collected_rows
_MAX_REQUEST_BYTES = 2**16
"""The event loop copies the inputs."""


def count_merged_rows(config: RuntimeConfig, max_rows: int) -> int:
    """Return the most rows of a merged job, or 0 if requests are never merged.

    It is one batch of a member, so that no request waits for further batches that hold only the others' rows.
    """
    has_fixed_results = all(spec.fixed for spec in config.request_signature.outputs)
    if not is_batched(config.transforms or ()) or not has_fixed_results:
        return 0
    return min(max_rows, max(cell.batch_size for cell in config.cells))


def group_requests(jobs: Iterable[Job], max_rows: int) -> Iterator[list[Job]]:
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
