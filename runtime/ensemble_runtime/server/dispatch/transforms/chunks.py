"""The rows of a task pass the members in chunks: how many are in flight, their options, and their results.

An item may have thousands of rows, and a batch cannot be preempted. Alone, a bulk item gets enough rows to keep every
cell busy. While small items arrive, it gets only one row for each cell of a member, so a small item waits for about one
row.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import replace

import numpy as np

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.capacity.sizes import count_window_rows
from ensemble_runtime.config.fusion import expand_fused_groups
from ensemble_runtime.config.outputs import compared_output
from ensemble_runtime.config.transforms.base import format_member_output
from ensemble_runtime.programs.transforms.base import Array, Tensors
from ensemble_runtime.server.dispatch.overtaking import OVERTAKING_PRIORITY
from ensemble_runtime.server.dispatch.port import InferenceOutcome, RequestOptions
from ensemble_runtime.server.dispatch.transforms.leases import TaskResult
from ensemble_runtime.server.dispatch.transforms.tasks import BULK_ROWS, Chunk, Job, Task
from ensemble_runtime.server.shm.transform_channel import Merge, Shapes, Start

_CHUNKS_PER_WINDOW = 4
_MAX_CHUNK_BYTES = 2**24
"""A worker holds one chunk for each item in its own memory."""
_SMALL_RATIO = 8
"""A bulk item gives way to items with at most an eighth of its rows."""
_GIVE_WAY_SECONDS = 1.0
_MAX_INLINE_BYTES = 2**22
"""Copying this much takes a few milliseconds."""


class RowWindow:
    """Counts the rows in flight of one gateway's items."""

    def __init__(self, config: RuntimeConfig, max_rows: int) -> None:
        batch_rows = Counter[str]()
        for cell in config.cells:
            batch_rows[cell.member] += cell.batch_size
        self.size = count_window_rows(max(batch_rows.values()), max_rows)
        row_bytes = sum(spec.row_bytes for spec in config.inputs)
        self.group_rows = max(1, min(self.size, _MAX_CHUNK_BYTES // row_bytes))
        """The most rows of saved record functions in one lease. Smaller leases would break a shared call up."""
        self.chunk_rows = max(1, min(self.size // _CHUNKS_PER_WINDOW, self.group_rows))
        """The most rows of an item in one lease."""
        self._cells_per_member = max(Counter(cell.member for cell in config.cells).values())
        self._rows = 0
        self._bulk_chunks: set[Chunk] = set()
        self._overtaking: Chunk | None = None
        self._last_seen = [-math.inf] * (BULK_ROWS + 1)
        """By number of rows: when an item with that many was last active."""

    def record_activity(self, task: Task, now: float) -> None:
        """Note that an item needs the members, so that much larger ones give way."""
        if not task.is_bulk:
            self._last_seen[task.expected_rows] = now

    def get_lease_rows(self, task: Task) -> int:
        """Return the most rows of a task in one lease."""
        return self.chunk_rows if task.source is None else self.group_rows

    def count_allowed_rows(self, task: Task, now: float) -> int:
        """Return how many more rows an item may lease now. An item without rows in flight always gets some."""
        own_rows = task.rows_in_flight
        allowed = self.size - self._rows if own_rows else self.get_lease_rows(task)
        if not task.is_bulk:
            return max(0, allowed)
        last_small_item = max(self._last_seen[: task.expected_rows // _SMALL_RATIO + 1])
        if now - last_small_item < _GIVE_WAY_SECONDS:
            allowed = min(allowed, self._cells_per_member - own_rows)
        return max(0, allowed)

    def try_overtake(self, chunk: Chunk) -> bool:
        """Return whether a chunk goes before the queued rows of bulk items. One at a time does, so none starves."""
        if chunk.task.is_bulk or not self._bulk_chunks or self._overtaking is not None:
            return False
        self._overtaking = chunk
        return True

    def add(self, chunk: Chunk) -> None:
        """Count a new chunk."""
        self._rows += chunk.lease.rows
        if chunk.task.is_bulk:
            self._bulk_chunks.add(chunk)

    def remove(self, chunk: Chunk) -> None:
        """Count a chunk whose lease is released."""
        self._rows -= chunk.lease.rows
        self._bulk_chunks.discard(chunk)
        if chunk is self._overtaking:
            self._overtaking = None


def derive_row_options(chunk: Chunk, now: float, *, overtakes: bool) -> RequestOptions:
    """Return the options of a chunk. Its timeout and its quorum deadline are those of its request."""
    job = chunk.task.job
    can_overtake = overtakes and not job.options.is_background
    options = replace(
        job.options,
        priority=job.options.priority or (OVERTAKING_PRIORITY if can_overtake else 0),
        age=now - job.arrival,
        trace=None if job.has_sent_rows else job.options.trace,  # a trace follows one lease
        outputs=None,
        individually=job.options.individually or chunk.needs_members,
    )
    only = chunk.only if chunk.member is None else (chunk.member,)
    if only is None:
        return options
    members = expand_fused_groups(job.pipeline.config, only)
    return replace(options, only=members, min_members=len(members), individually=True)


def describe_outputs(chunk: Chunk) -> Merge:
    """Return the command with which a worker reads the outputs of a predicted chunk."""
    lease = chunk.lease
    config = chunk.task.job.pipeline.config
    if chunk.only is not None:
        return Merge(chunk.task.number, lease.base, lease.rows, (), None, _list_member_shapes(chunk, chunk.only))
    shapes = []
    for index, spec in enumerate(config.outputs):
        if chunk.member is None:
            shapes.append(lease.output(index).shape[1:])
        else:
            shapes.append(() if spec.is_derived else lease.member_output(chunk.member, index).shape[1:])
    member_shapes = {}
    if chunk.needs_members and chunk.member is None:
        member_shapes = _list_member_shapes(chunk, [member.name for member in config.members if not member.shadow])
    return Merge(chunk.task.number, lease.base, lease.rows, tuple(shapes), chunk.member, member_shapes)


def _list_member_shapes(chunk: Chunk, members: Iterable[str]) -> dict[str, Shapes]:
    outputs = range(len(chunk.task.job.pipeline.config.outputs))
    shapes = {}
    for member in members:
        if member not in chunk.missing:
            shapes[member] = tuple(chunk.lease.member_output(member, index).shape[1:] for index in outputs)
    return shapes


def describe_start(task: Task, max_rows: int, *, keeps_outputs: bool, compares_rows: bool) -> Start:
    """Return the command that begins a task. Unless the gateway reads them itself, it names the members' outputs."""
    job = task.job
    options = job.options
    start = Start(task.number, task.inputs, job.wanted, max_rows, options.request_id, is_merged=bool(job.requests))
    compares_results = options.disagreement and not compares_rows
    if keeps_outputs or not (options.individually or compares_results):
        return start
    return _want_member_outputs(start, task, compares_results=compares_results)


def _want_member_outputs(start: Start, task: Task, *, compares_results: bool) -> Start:
    job = task.job
    wanted = name_member_outputs(job) if job.options.individually else job.wanted
    if not compares_results:
        return start._replace(wanted=wanted)
    config = job.pipeline.config
    weights = {member.name: member.weight for member in config.members if not member.shadow}
    compared = config.outputs[compared_output(config.outputs) or 0].name
    wanted |= {format_member_output(compared, member) for member in weights}
    return start._replace(wanted=wanted, weights=weights)


def name_member_outputs(job: Job) -> frozenset[str]:
    """Return the outputs that a request wants, with each member's own."""
    members = [member.name for member in job.pipeline.config.members if not member.shadow]
    return job.wanted | {format_member_output(name, member) for name in job.wanted for member in members}


def copy_disagreement(chunk: Chunk) -> dict[str, Array]:
    """Return the signals of each row of a predicted chunk."""
    return {name: values.copy() for name, values in chunk.lease.disagreement().items()}


def read_result(task: Task, tensors: Tensors, *, is_batched: bool) -> TaskResult:
    """Return a worker's result, with the mean of any `row_signals` over the rows of each item."""
    result = TaskResult.from_worker(tensors)
    if not task.row_signals:
        return result
    for name in task.row_signals[0]:
        by_row = np.concatenate([signals[name] for signals in task.row_signals])
        result.disagreement[name] = by_row if is_batched else by_row.mean(keepdims=True)
    return result


def has_large_result(chunk: Chunk) -> bool:
    """Return whether `copy_result` would block the event loop."""
    job = chunk.task.job
    config = job.pipeline.config
    size: int = sum(chunk.lease.output(index).nbytes for index in range(len(config.outputs)))
    copies = 1 + len(config.members) if job.options.individually else 1
    return copies * size > _MAX_INLINE_BYTES


def copy_result(chunk: Chunk, outcome: InferenceOutcome, *, is_batched: bool) -> TaskResult:
    """Return the outputs of a task's only chunk as its result.

    They are copied, because requests that held rows until all their items were done could deadlock.
    """
    lease = chunk.lease
    job = chunk.task.job
    config = job.pipeline.config
    wanted = {spec.name: index for index, spec in enumerate(config.outputs) if spec.name in job.wanted}

    def copy(rows: Array) -> Array:
        return (rows if is_batched else rows[0, ...]).copy()

    result = TaskResult({name: copy(lease.output(index)) for name, index in wanted.items()})
    if job.options.individually:
        for member in config.members:
            if member.shadow or member.name in outcome.missing:
                continue
            outputs = {spec.name: copy(lease.member_output(member.name, i)) for i, spec in enumerate(config.outputs)}
            result.member_outputs[member.name] = outputs
    if job.options.disagreement:
        result.disagreement = copy_disagreement(chunk)
    return result


def record_unknown_categories(chunk: Chunk, *, is_batched: bool) -> None:
    """Attribute the unknown categories in a chunk's rows to the items of its request."""
    for member, columns in chunk.lease.read_unknown_categories(is_counted=True).items():
        for column, rows in columns.items():
            for row in rows:
                task, item = _find_owner(chunk, row, is_batched=is_batched)
                if task is not None:
                    task.job.lease.add_unknown_category(member, column, item)


def _find_owner(chunk: Chunk, row: int, *, is_batched: bool) -> tuple[Task | None, int]:
    """Return the task that has made a row, unless that has ended, and the position of its item in the request."""
    task = chunk.task
    if not chunk.owners or chunk.hands_over:
        return task, task.first_item + row if is_batched else task.first_item
    number, item = chunk.owners[row]
    return None if task.worker is None else task.worker.tasks.get(number), item
