"""Queues the calls of some modules on one device, and runs them in batches. Only one thread at a time may use it.

A batch starts as soon as the device is idle, so a single client never waits for others. Calls that arrive meanwhile
form the next batch. That one starts early once it is as large as the running one, so that its upload overlaps.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import torch

from ensemble_runtime.models.backends.checks import is_out_of_memory
from ensemble_runtime.models.modules.batches import Batch, Call, Job, round_rows, select_jobs
from ensemble_runtime.models.modules.guard import BatchGuard
from ensemble_runtime.models.modules.runner import ModuleRunner, require_context
from ensemble_runtime.models.modules.tokens import measure_length
from ensemble_runtime.models.modules.trees import Tree

_MAX_IN_FLIGHT = 2
_CALLS_BEFORE_ROW_TEST = 2
"""A form of arguments that occurs only once is not worth the test."""


class ModuleExecutor:
    """Its methods raise `DeviceUnavailableError` if the GPU is lost. Any other error is the result of its own call."""

    def __init__(self, device: Any, *, returns_to_host: bool) -> None:
        """Without `returns_to_host`, the outputs stay on the device."""
        self.device = device
        self.runners: dict[str, ModuleRunner] = {}
        self.on_batch: Callable[[Batch], None] = lambda _: None
        """Receives each batch that has ended."""
        self._guards: dict[str, BatchGuard] = {}
        self._returns_to_host = returns_to_host
        self._waiting: list[Job] = []
        self._in_flight: deque[Batch] = deque()

    def add_runner(self, runner: ModuleRunner) -> None:
        """Accept calls of a further member."""
        self.runners[runner.name] = runner
        self._guards[runner.name] = BatchGuard(runner)

    @property
    def is_busy(self) -> bool:
        """Whether any call is incomplete."""
        return bool(self._waiting or self._in_flight)

    def list_started_calls(self) -> list[Call]:
        """Return the calls that have reached the device, and are incomplete."""
        return list(dict.fromkeys(job.call for batch in self._in_flight for job in batch.jobs))

    def submit(self, call: Call) -> None:
        """Queue a call. Its tensors must stay unchanged until it is complete."""
        length = measure_length(call.arguments)
        groups: dict[tuple[int, int], list[ModuleRunner]] = {}
        for member in call.members:
            runner = self.runners[member]
            traits = runner.get_traits(call.arguments)
            can_share = bool(traits.has_independent_rows) and not call.runs_alone and call.arguments.count_rows() > 0
            limits = (runner.max_rows, traits.padding.choose_length(length)) if can_share else (0, length)
            groups.setdefault(limits, []).append(runner)
        self._waiting += [Job(call, runners, *limits) for limits, runners in groups.items()]

    def step(self) -> list[Call]:
        """Start the batches that are due, and return the calls that have become complete. It does not wait."""
        self._start_due_batches()
        if not self._in_flight or not self._has_ended(self._in_flight[0]):
            return []
        batch = self._in_flight[0]
        self._finish(batch)
        self._in_flight.popleft()
        self.on_batch(batch)
        self._start_due_batches()  # the device computes while the caller replies
        calls = dict.fromkeys(job.call for job in batch.jobs)
        return [call for call in calls if len(call.results) == len(call.members)]

    def run(self, *calls: Call) -> None:
        """Queue some calls, and wait until all are complete."""
        for call in calls:
            self.submit(call)
        while self.is_busy:
            self.step()

    def warm_up(self, members: tuple[str, ...], examples: Sequence[Tree]) -> None:
        """Test the rows, and capture each batch size for the first of some calls, which should be the largest.

        Raises:
            Exception: Any error of a module on the first call.
        """
        arguments = examples[0]
        for member in members:
            runner = self.runners[member]
            with runner.use_stream():
                self._capture_sizes(runner, arguments)
        self.run(*(Call(members, example) for example in examples))
        if self.device.type == "cuda":
            torch.cuda.empty_cache()  # the activations of the eager calls

    def _capture_sizes(self, runner: ModuleRunner, arguments: Tree) -> None:
        """The largest size comes first, so that the smaller ones reuse its memory."""
        expected = runner.call_eagerly(arguments)
        traits = runner.get_traits(arguments)
        traits.padding.longest = max(traits.padding.longest, measure_length(arguments))
        if runner.max_rows > 1:
            runner.test_rows(arguments)
        if traits.has_independent_rows:
            totals = range(2 * arguments.count_rows(), runner.max_rows + 1)
            for size in sorted({round_rows(rows, runner.max_rows) for rows in totals}, reverse=True):
                if runner.uses_graphs and traits.can_capture:
                    batch = arguments.repeat_first_row(size)
                    runner.capture(batch, runner.call_eagerly(batch))
        runner.capture(arguments, expected)

    def _start_due_batches(self) -> None:
        while self._waiting and len(self._in_flight) < _MAX_IN_FLIGHT:
            batch = Batch(select_jobs(self._waiting), time.monotonic_ns())
            if self._in_flight and not self._can_overlap(self._in_flight[0], batch):
                return
            self._waiting = [job for job in self._waiting if job not in batch.jobs]
            self._in_flight.append(batch)
            self._launch(batch)

    def _can_overlap(self, running: Batch, batch: Batch) -> bool:
        has_suspect = running.jobs[0].call.runs_alone or batch.jobs[0].call.runs_alone
        cannot_grow = batch.rows >= batch.jobs[0].max_rows
        return not has_suspect and (cannot_grow or batch.rows >= running.rows)

    def _launch(self, batch: Batch) -> None:
        """Enqueue each module on its own stream, so that the folds run side by side."""
        for runner in batch.jobs[0].runners:
            try:
                if batch.arguments is None:
                    batch.arguments = self._upload(batch.collate(self.device), runner)
                with runner.use_stream():
                    batch.outputs[runner.name] = self._copy_output(runner.launch(batch.arguments))
                    if self.device.type == "cuda":
                        batch.events.append(torch.cuda.current_stream().record_event())
                if runner.has_replayed:
                    batch.replayed.add(runner.name)
            except Exception as error:  # a module may raise anything
                batch.outputs[runner.name] = self._handle_error(error)

    def _upload(self, arguments: Tree, runner: ModuleRunner) -> Tree:
        """Copy the arguments to the device once for all folds."""
        if runner.convention.host_tensors:
            return arguments
        return arguments.with_tensors(tensor.to(self.device, non_blocking=True) for tensor in arguments.tensors)

    def _copy_output(self, output: Tree) -> Tree:
        """A graph's next replay overwrites its output, and an eager call may return a view of its module's state."""
        if self._returns_to_host:
            return output.with_tensors(tensor.to("cpu", non_blocking=True, copy=True) for tensor in output.tensors)
        return output.with_tensors(tensor.clone() for tensor in output.tensors)

    def _handle_error(self, error: Exception) -> Exception:
        """Return the error without its frames, which hold the tensors of the failed call."""
        require_context(self.device)
        error = error.with_traceback(None)
        if is_out_of_memory(error):
            torch.cuda.empty_cache()
        return error

    def _has_ended(self, batch: Batch) -> bool:
        try:
            return all(event.query() for event in batch.events)
        except RuntimeError:
            require_context(self.device)
            raise

    def _finish(self, batch: Batch) -> None:
        for runner in batch.jobs[0].runners:
            for job, result in zip(batch.jobs, self._list_results(batch, runner), strict=True):
                job.call.results[runner.name] = result
                if isinstance(result, Tree):
                    self._learn_from_success(runner, job)

    def _list_results(self, batch: Batch, runner: ModuleRunner) -> Sequence[Tree | Exception]:
        """After an error or a changed output, each call runs again alone, so that only a faulty one fails."""
        output = batch.outputs[runner.name]
        if isinstance(output, Exception):
            is_plain_call = len(batch.jobs) == 1 and not batch.jobs[0].padding_share
            if is_plain_call:
                return [output]
        else:
            try:
                parts = self._guards[runner.name].divide(batch, output)
                if parts is not None:
                    return parts
            except Exception as error:  # a module may raise anything
                self._handle_error(error)
        return [self._call_alone(runner, job.call.arguments) for job in batch.jobs]

    def _call_alone(self, runner: ModuleRunner, arguments: Tree) -> Tree | Exception:
        try:
            with runner.use_stream():
                output = self._copy_output(runner.call_eagerly(arguments))
        except Exception as error:  # a module may raise anything
            return self._handle_error(error)
        require_context(self.device)  # it also waits for the copy
        return output

    def _learn_from_success(self, runner: ModuleRunner, job: Job) -> None:
        traits = runner.get_traits(job.call.arguments)
        traits.calls += 1
        traits.padding.longest = max(traits.padding.longest, job.length)
        is_untested = traits.has_independent_rows is None and runner.max_rows > 1
        if is_untested and traits.calls >= _CALLS_BEFORE_ROW_TEST:
            with runner.use_stream():
                runner.test_rows(job.call.arguments)
