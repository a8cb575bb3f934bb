"""Reads what the members have written for a chunk, and derives the options with which it is submitted."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import numpy as np

from ensemble_runtime.config.fusion import expand_fused_groups
from ensemble_runtime.config.outputs import compared_output
from ensemble_runtime.config.transforms.base import format_member_output
from ensemble_runtime.programs.transforms.base import Array, Tensors
from ensemble_runtime.server.dispatch.overtaking import OVERTAKING_PRIORITY
from ensemble_runtime.server.dispatch.port import Outcome, RequestOptions
from ensemble_runtime.server.dispatch.transforms.leases import TaskResult
from ensemble_runtime.server.dispatch.transforms.tasks import Chunk, Job, Task
from ensemble_runtime.server.shm.transform_channel import Merge, Shapes, Start

_MAX_INLINE_BYTES = 2**22
"""Copying this much takes a few milliseconds."""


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


def copy_result(chunk: Chunk, outcome: Outcome, *, is_batched: bool) -> TaskResult:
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
