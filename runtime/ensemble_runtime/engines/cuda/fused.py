"""Members of one architecture on a GPU: as one model where that is no slower, else side by side as without a fold."""

from __future__ import annotations

import gc
import logging
import sys
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import reduce

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.backends.base import Array, Model
from ensemble_runtime.backends.checks import summarize_error, warm_up
from ensemble_runtime.config import Member, TensorSpec
from ensemble_runtime.engines.batch_adapter import BatchAdapter, Rows
from ensemble_runtime.engines.cuda.executor import (
    BatchExecutor,
    FinishBatch,
    LaunchBatch,
    RequestIds,
    ThreadBoundModel,
    create_compute_thread,
)
from ensemble_runtime.engines.cuda.memory import DeviceInputs
from ensemble_runtime.engines.cuda.selection import TOLERANCE, ExecutorBenchmark, select_executor
from ensemble_runtime.members.fusion import OpenWay, tuning_batch_sizes

logger = logging.getLogger(__name__)

_QUICK = 1.02
"""As one model they compute where no size of a batch takes longer than so many times what it takes side by side."""

BadRows = NDArray[np.bool_] | None


class ConcurrentExecutor:
    """The way of members of which each goes its own, in a thread of its own; their rows cross once."""

    def __init__(
        self, ways: Sequence[BatchExecutor], threads: Sequence[ThreadPoolExecutor], adapter: BatchAdapter
    ) -> None:
        """In the members' order; each way was found in its thread, and leads to its part of the adapter's tables."""
        self._ways, self._threads, self._adapter = ways, threads, adapter

    def through(self, adapter: BatchAdapter, uploads: DeviceInputs) -> ConcurrentExecutor:
        """See `Way.through`."""
        parts = _split_adapter(adapter, len(self._ways))
        ways = [way.through(part, uploads) for way, part in zip(self._ways, parts, strict=True)]
        return ConcurrentExecutor(ways, self._threads, adapter)

    def begin(self, rows: Rows, requests: RequestIds, *, individually: bool = True) -> LaunchBatch:
        """See `Way.begin`. What each member answers is written in any case: nobody else has it to add it up."""
        begun: list[LaunchBatch] = []
        try:
            for way in self._ways:
                begun.append(way.begin(rows, requests))
        except BaseException:
            _finish_all(queue() for queue in begun)  # they have taken room that others wait for
            raise

        def compute() -> FinishBatch:
            queued = [thread.submit(queue) for thread, queue in zip(self._threads, begun, strict=True)]

            def finish() -> BadRows:
                bad = _finish_all(found.result for found in queued)
                self._adapter.add_up(rows)
                return bad

            return finish

        return compute


def _finish_all(steps: Iterable[Callable[[], FinishBatch | BadRows]]) -> BadRows:
    """Take what is left of each member's batch to its end; raises what the first of them does, but only then."""
    found: list[BadRows] = []
    errors: list[Exception] = []
    for step in steps:
        try:
            rest = step()
            found.append(rest() if callable(rest) else rest)
        except Exception as error:  # a model may raise anything
            errors.append(error)
    if errors:
        raise errors[0]
    unsound = [bad for bad in found if bad is not None]
    return reduce(np.logical_or, unsound) if unsound else None


class GpuFusedModel:
    """The members of a cell: a model that answers what they answer one behind the other."""

    def __init__(self, members: Sequence[Member], models: Sequence[Model], ways: Sequence[OpenWay]) -> None:
        """Load nothing yet.

        Args:
            members: Of one format and precision.
            models: Theirs, warmed up.
            ways: What opens a model that is all of them.
        """
        self._members, self._open_ways = members, list(ways)
        self._threads = [create_compute_thread(member.name) for member in members]
        self._models = [ThreadBoundModel(model, thread) for model, thread in zip(models, self._threads, strict=True)]
        self._own: Sequence[Model] = models
        self._together: Model | None = None
        self.seconds: dict[int, tuple[float, float]] = {}
        """By batch size what a batch was seen to take side by side, and as one model."""

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        if self._together is not None:
            return self._together.predict(inputs)
        return [answer for model in self._models for answer in model.predict(inputs)]

    def way(
        self, inputs: Sequence[TensorSpec], adapter: BatchAdapter, largest: int, uploads: DeviceInputs
    ) -> BatchExecutor:
        """The quickest way of their batches; see `choice.quickest`."""
        apart = self._apart(inputs, adapter, largest, uploads)
        found: BatchExecutor | None = None
        while self._open_ways and found is None:
            try:
                found = self._as_one(self._open_ways.pop(0), apart, inputs, adapter, largest, uploads)
            except Exception as error:  # whatever the libraries raise, lack of memory above all
                logger.info("a way to compute a fold is left out: %s", summarize_error(error))
            if found is not None:
                self._forget_members()
                del apart
            _free_memory()
        return found or apart

    def _apart(
        self, inputs: Sequence[TensorSpec], adapter: BatchAdapter, largest: int, uploads: DeviceInputs
    ) -> ConcurrentExecutor:
        """Each member's own way, found one after the other: only one may use the device while a graph is captured."""
        parts = _split_adapter(adapter, len(self._members))
        each = [
            thread.submit(select_executor, member, inputs, replace(part, model=model), largest, uploads).result()
            for thread, member, part, model in zip(self._threads, self._members, parts, self._own, strict=True)
        ]
        return ConcurrentExecutor(each, self._threads, adapter)

    def _forget_members(self) -> None:
        """Let go of their models: what opens them as one refers to them, too."""
        self._models, self._own, self._open_ways = [], [], []
        for thread in self._threads:
            thread.shutdown()

    def _as_one(
        self,
        open_way: OpenWay,
        apart: ConcurrentExecutor,
        inputs: Sequence[TensorSpec],
        adapter: BatchAdapter,
        largest: int,
        uploads: DeviceInputs,
    ) -> BatchExecutor | None:
        """The way of all as one model, where that is no slower."""
        model = open_way()
        if model is None:
            return None
        warm_up(adapter.member, model, inputs, adapter.specs, largest)
        way = select_executor(self._members[0], inputs, replace(adapter, model=model), largest, uploads)
        for size in tuning_batch_sizes(largest):
            trial = ExecutorBenchmark(inputs, adapter, size, uploads, TOLERANCE[self._members[0].precision])
            one, other = (min(trial.seconds(each) for _ in range(2)) for each in (apart, way))
            self.seconds[size] = one, other
            logger.info("fold, %d rows: %.3g ms side by side, %.3g as one model", size, 1e3 * one, 1e3 * other)
            if other > _QUICK * one:
                return None
        self._together = model
        return way


def _split_adapter(adapter: BatchAdapter, count: int) -> list[BatchAdapter]:
    """The part of each member: its outputs."""
    width = len(adapter.outputs) // count
    return [
        replace(adapter, outputs=adapter.outputs[i : i + width], specs=adapter.specs[i : i + width], sums=None)
        for i in range(0, len(adapter.outputs), width)
    ]


def _free_memory() -> None:
    """Give back what models that have gone held of the device: torch keeps it for itself."""
    gc.collect()
    torch = sys.modules.get("torch")
    if torch is not None and torch.cuda.is_available():
        torch.cuda.empty_cache()
