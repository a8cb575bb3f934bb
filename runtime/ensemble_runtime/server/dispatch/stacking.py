"""Runs the members of a stacked ensemble level by level, and fills the inputs of each level from those below."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import chain

import numpy as np

from ensemble_runtime.config.combining.stacking import is_stacked, list_levels, request_inputs
from ensemble_runtime.models.members.stacked_inputs import StackedInput
from ensemble_runtime.server.dispatch.leases import RowLease
from ensemble_runtime.server.dispatch.port import Health, InferenceOutcome, OutcomeKind, Pipeline, RequestOptions


def add_stacking(pipeline: Pipeline[RowLease]) -> Pipeline[RowLease]:
    """Return a pipeline that takes only the request's inputs. That is `pipeline` itself if it has one level."""
    config = pipeline.config
    is_head = config.shard is None  # a shard gets all inputs from its head
    return StackedPipeline(pipeline) if is_head and is_stacked(config.inputs) else pipeline


class StackedPipeline:
    """A `port.Pipeline` that submits each lease once for every level.

    The members' outputs stay in the arena, and the combiner combines all of them when the last level has reported.
    Shadows of all levels run with the last one. A lease is submitted again only when no member holds its rows, so an
    earlier start would make the response wait for them.
    """

    def __init__(self, pipeline: Pipeline[RowLease]) -> None:
        config = pipeline.config
        self.pipeline = pipeline
        self.config = config.model_copy(update={"inputs": request_inputs(config.inputs)})
        self.max_rows = pipeline.max_rows
        self.levels = list_levels(config.members)
        self.lower_members = tuple(chain(*self.levels[:-1]))
        self.stacked_inputs = {
            index: StackedInput(spec, config.outputs, config.combination)
            for index, spec in enumerate(config.inputs)
            if spec.stack is not None
        }
        """By position among the inputs."""
        self._stacked_shapes = [stacked.spec.shape for stacked in self.stacked_inputs.values()]

    @property
    def in_flight(self) -> int:
        """See `port.Pipeline.in_flight`."""
        return self.pipeline.in_flight

    def lease(self, rows: int, shapes: Sequence[tuple[int, ...]]) -> RowLease:
        """See `port.Pipeline.lease`."""
        return self.pipeline.lease(rows, [*shapes, *self._stacked_shapes])

    def submit(self, lease: RowLease, options: RequestOptions, done: Callable[[InferenceOutcome], None]) -> None:
        """See `port.Pipeline.submit`."""
        for index in self.stacked_inputs:
            # A NaN that an earlier request has left here would excuse a member that returns NaN.
            np.frombuffer(lease.input(index), np.uint8).fill(0)
        _StackedRequest(self, lease, options, done, time.monotonic()).submit()

    def cancel(self, lease: RowLease) -> None:
        """See `port.Pipeline.cancel`."""
        self.pipeline.cancel(lease)

    def release(self, lease: RowLease) -> None:
        """See `port.Pipeline.release`."""
        self.pipeline.release(lease)

    def health(self) -> Health:
        """See `port.Pipeline.health`."""
        return self.pipeline.health()


@dataclass(slots=True, eq=False)
class _StackedRequest:
    """The progress of one request through the levels."""

    stack: StackedPipeline
    lease: RowLease
    options: RequestOptions
    done: Callable[[InferenceOutcome], None]
    started: float
    level: int = 0
    """The index of the level that has the request."""

    def submit(self) -> None:
        """Submit the rows to the current level. A request's own quorum does not apply, since no member is optional."""
        stack = self.stack
        members = stack.levels[self.level]
        is_last = self.level == len(stack.levels) - 1
        computed = stack.lower_members if is_last else ()
        options = replace(
            self.options,
            only=members,
            computed=computed,
            min_members=len(members) + len(computed),
            deadline=None,
            disagreement=is_last and self.options.disagreement,
            individually=True,
            age=self.options.age + time.monotonic() - self.started,
        )
        stack.pipeline.submit(self.lease, options, self.done if is_last else self._advance)

    def _advance(self, outcome: InferenceOutcome) -> None:
        if outcome.missing or not outcome.answered:
            # The lease has no combined output yet, so the request cannot have a partial response.
            self.done(replace(outcome, verdict=OutcomeKind.MEMBER_FAILED) if outcome.answered else outcome)
            return
        index = len(self.stack.config.inputs) + self.level
        values = self.stack.stacked_inputs[index].compute(self.lease.member_output)
        self.lease.input(index)[:] = values.tobytes()
        self.level += 1
        self.submit()
