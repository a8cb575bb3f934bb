"""Runs batched transforms. The tasks that arrive together are a batch; see `dispatch.transforms.batching`."""

from __future__ import annotations

import queue
import time
from collections.abc import Sequence

import numpy as np

from ensemble_runtime.checks.batching import BatchGuard
from ensemble_runtime.config.transforms.base import is_member_output
from ensemble_runtime.programs.transforms.base import InvalidItemError, Tensors, TransformError, slice_rows
from ensemble_runtime.programs.transforms.chain import Chain, count_rows
from ensemble_runtime.programs.transforms.worker_interface import WHOLE_RESULT, UnfitResultError
from ensemble_runtime.server.shm.transform_channel import (
    Command,
    Drop,
    Dropped,
    Failed,
    Fill,
    Filled,
    Finished,
    Merge,
    Merged,
    Offer,
    Reply,
    Shapes,
    Start,
)
from ensemble_runtime.server.workers.session import WorkerSession

_MERGED_FAILURE = TransformError("one of several merged requests has failed")


class BatchRunner:
    """Executes a gateway's commands. `preprocess_forever` has its own thread, so that rows move on meanwhile."""

    def __init__(self, chain: Chain, session: WorkerSession, *, keeps_outputs: bool) -> None:
        self._chain = chain
        self._session = session
        self._keeps_outputs = keeps_outputs
        self._guard = BatchGuard(time.process_time)
        self._waiting: queue.SimpleQueue[list[Start | Drop]] = queue.SimpleQueue()
        self._steps: dict[int, list[Tensors]] = {}
        """The result of `Chain.list_step_inputs` for each task that has been preprocessed and has not ended."""
        self._merged_tasks: set[int] = set()
        """Those of them that hold several requests."""
        self._wanted: dict[int, frozenset[str]] = {}
        """The outputs that each of them needs, unless the gateway reads those itself."""

    def handle(self, commands: Sequence[Command]) -> None:
        """Execute commands. Their replies share a frame, so that the members get the rows as one batch."""
        replies: list[Reply] = []
        for command in commands:
            if isinstance(command, Fill | Merge):
                replies += self._move_rows(command)
        self._session.send(*replies)
        # A `Drop` must not overtake its `Start`.
        deferred = [command for command in commands if isinstance(command, Start | Drop)]
        if deferred:
            self._waiting.put(deferred)

    def preprocess_forever(self) -> None:
        """Preprocess each batch that the gateway sends."""
        while True:
            starts = self._apply_drops(self._waiting.get())
            self._session.count_items(sum(count_rows(start.inputs) for start in starts))
            for batch in _split_by_shapes(starts):
                self._session.send(*self._preprocess(batch))

    def _apply_drops(self, commands: Sequence[Start | Drop]) -> list[Start]:
        """End the dropped tasks, and return those to start."""
        starts = {command.task: command for command in commands if isinstance(command, Start)}
        for task in [command.task for command in commands if isinstance(command, Drop)]:
            if task in starts or task in self._steps:
                starts.pop(task, None)
                self._steps.pop(task, None)
                self._wanted.pop(task, None)
                self._merged_tasks.discard(task)
                self._session.send(Dropped(task))
        return list(starts.values())

    def _preprocess(self, batch: Sequence[Start]) -> list[Reply]:
        try:
            steps = self._run_guarded(batch)
        except Exception as error:
            if len(batch) == 1:
                return [self._report_bad_request(batch[0], error)]
            # Bisection finds one bad request among many with few calls.
            middle = len(batch) // 2
            return self._preprocess(batch[:middle]) + self._preprocess(batch[middle:])
        offers: list[Reply] = []
        first = 0
        for start in batch:
            count = count_rows(start.inputs)
            if len(batch) == 1:  # `merge` gets the very objects of `preprocess`, so a transform can reuse its work
                self._steps[start.task] = steps
            else:
                self._steps[start.task] = [slice_rows(step, first, count) for step in steps]
            if start.is_merged:
                self._merged_tasks.add(start.task)
            if not self._keeps_outputs:
                self._wanted[start.task] = start.wanted
            needs_members = self._chain.reads_members or any(map(is_member_output, start.wanted))
            offers.append(Offer(start.task, count, _list_shapes(steps[-1]), needs_members=needs_members))
            first += count
        return offers

    def _run_guarded(self, batch: Sequence[Start]) -> list[Tensors]:
        """Return the result of `Chain.list_step_inputs`. A batch that must not be merged fails, and so is divided."""
        is_merged = len(batch) > 1 or batch[0].is_merged
        if is_merged and self._session.has_stopped_merging:
            raise TransformError("the requests must run alone")
        steps = self._chain.list_step_inputs(_concatenate_inputs(batch))
        if not is_merged or not self._guard.is_sample_due():
            return steps
        # A transform may modify its inputs, and reuse the memory of its rows.
        steps = [steps[0], *map(_copy_tensors, steps[1:])]
        inputs = _concatenate_inputs(batch)

        def preprocess(items: list[int]) -> Tensors:
            return self._chain.preprocess({name: values[items] for name, values in inputs.items()})

        tensor = self._guard.find_dependent_tensor(preprocess, count_rows(inputs), steps[-1])
        if tensor is not None:
            self._session.stop_merging(tensor)
            raise TransformError("the requests must run alone")
        return steps

    def _report_bad_request(self, start: Start, error: Exception) -> Failed:
        """Return the reply for a request that failed. If one of its items is invalid by itself, the reply names it."""
        if start.is_merged:
            return Failed(start.task, _MERGED_FAILURE)
        first = 0
        end = count_rows(start.inputs)
        if end == 1 or not isinstance(error, InvalidItemError):
            return self._session.report_failure(start.task, error)
        while end - first > 1:
            middle = (first + end) // 2
            if self._find_error(start.inputs, first, middle) is None:
                first = middle
            else:
                end = middle
        item_error = self._find_error(start.inputs, first, end)
        if not isinstance(item_error, InvalidItemError):
            return self._session.report_failure(start.task, error)
        return self._session.report_failure(start.task, item_error)._replace(item=first)

    def _find_error(self, inputs: Tensors, first: int, end: int) -> Exception | None:
        """Preprocess a range of items, and return the error if that fails."""
        try:
            self._chain.preprocess({name: values[first:end] for name, values in inputs.items()})
        except Exception as error:
            return error
        return None

    def _move_rows(self, command: Fill | Merge) -> list[Reply]:
        task = command.task
        if isinstance(command, Merge):
            steps = self._steps.pop(task)
            wanted = self._wanted.pop(task)
            is_merged = task in self._merged_tasks
            self._merged_tasks.discard(task)
            try:
                results = self._chain.postprocess(self._session.copy_outputs(command), steps)
                return [Merged(task, 1.0), Finished(task, results)]
            except Exception as error:
                if is_merged:  # also for an unfit result, whose keys and types may be due to another request
                    return [Failed(task, _MERGED_FAILURE)]
                if isinstance(error, UnfitResultError) and WHOLE_RESULT in wanted:
                    return [Merged(task, 1.0), Finished(task, error.tensors)]
                return [self._session.report_failure(task, error)]
        rows = self._steps[task][-1]
        for view, values in zip(self._session.view_inputs(command, _list_shapes(rows)), rows.values(), strict=True):
            view[...] = values
        if not self._keeps_outputs:
            return [Filled(task)]
        del self._steps[task]
        self._merged_tasks.discard(task)
        return [Filled(task), Finished(task, None)]


def _copy_tensors(tensors: Tensors) -> Tensors:
    return {name: values.copy() for name, values in tensors.items()}


def _concatenate_inputs(batch: Sequence[Start]) -> Tensors:
    return {name: np.concatenate([start.inputs[name] for start in batch]) for name in batch[0].inputs}


def _split_by_shapes(starts: Sequence[Start]) -> list[list[Start]]:
    """Return the groups of tasks whose inputs can be concatenated."""
    groups: dict[Shapes, list[Start]] = {}
    for start in starts:
        groups.setdefault(_list_shapes(start.inputs), []).append(start)
    return list(groups.values())


def _list_shapes(batch: Tensors) -> Shapes:
    return tuple(values.shape[1:] for values in batch.values())
