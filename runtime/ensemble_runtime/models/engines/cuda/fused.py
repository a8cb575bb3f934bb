"""Runs a fusion group on a GPU: as one fused model if that is no slower, and otherwise on a stream for each member.

It decides only between those two. Each model on either side gets its graphs from `selection`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial, reduce
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.checks.comparators import Scale
from ensemble_runtime.config import Member, TensorSpec
from ensemble_runtime.models.backends.base import Array, Model, Rows
from ensemble_runtime.models.backends.checks import warm_up
from ensemble_runtime.models.engines.autotune import Benchmark, Policy, autotune, sole_result
from ensemble_runtime.models.engines.base import Candidate
from ensemble_runtime.models.engines.batch_adapter import BatchAdapter
from ensemble_runtime.models.engines.cuda.executor import (
    BatchExecutor,
    FinishBatch,
    LaunchBatch,
    ThreadBoundModel,
    create_compute_thread,
    release_device_memory,
)
from ensemble_runtime.models.engines.cuda.memory import DeviceInputs, RequestIds
from ensemble_runtime.models.engines.cuda.selection import TOLERANCE, SyntheticWorkload, reopen_model, select_executor
from ensemble_runtime.models.engines.fusion.group import tuning_batch_sizes
from ensemble_runtime.models.engines.guard import pad_batches, set_standby
from ensemble_runtime.models.engines.tuning_cache import TuningCache

_MAX_TIME_RATIO = 1.02
"""The fused model is selected if no batch size takes more than this multiple of the time on separate streams."""

BadRows = NDArray[np.bool_] | None


class ConcurrentExecutor:
    """Runs each member's executor in its own thread. The members share the uploaded rows."""

    def __init__(
        self, executors: Sequence[BatchExecutor], threads: Sequence[ThreadPoolExecutor], adapter: BatchAdapter
    ) -> None:
        """Each executor must have been created in its thread, and write to its member's outputs of the adapter."""
        self._executors, self._threads, self._adapter = executors, threads, adapter
        self.scales: Sequence[Scale] = [scale for executor in executors for scale in executor.scales]
        if len(self.scales) != len(adapter.outputs):  # a member without a stream engine has none
            self.scales = ()

    def rebind(self, adapter: BatchAdapter, device_inputs: DeviceInputs) -> ConcurrentExecutor:
        pairs = zip(self._executors, _split_adapter(adapter, len(self._executors)), strict=True)
        executors = [executor.rebind(part, device_inputs) for executor, part in pairs]
        return ConcurrentExecutor(executors, self._threads, adapter)

    def begin(self, rows: Rows, requests: RequestIds, *, individually: bool = True) -> LaunchBatch:
        """See `BatchExecutor.begin`. The members' outputs are always written, since the sums are computed from them."""
        launches: list[LaunchBatch] = []
        try:
            for executor in self._executors:
                launches.append(executor.begin(rows, requests))
        except BaseException:
            _finish_all(launch() for launch in launches)  # releases the buffers that later batches wait for
            raise

        def launch_all() -> FinishBatch:
            futures = [thread.submit(launch) for thread, launch in zip(self._threads, launches, strict=True)]

            def finish() -> BadRows:
                bad_rows = _finish_all(future.result for future in futures)
                self._adapter.add_up(rows)
                return bad_rows

            return finish

        return launch_all


def _finish_all(steps: Iterable[Callable[[], FinishBatch | BadRows]]) -> BadRows:
    """Complete every member's batch, and only then raise the first error."""
    results: list[BadRows] = []
    errors: list[Exception] = []
    for step in steps:
        try:
            rest = step()
            results.append(rest() if callable(rest) else rest)
        except Exception as error:  # a model may raise anything
            errors.append(error)
    if errors:
        raise errors[0]
    masks = [mask for mask in results if mask is not None]
    return reduce(np.logical_or, masks) if masks else None


class _Execution(NamedTuple):
    """An executor for a group, and its fused model if it has one."""

    executor: BatchExecutor
    fused_model: Model | None = None


class GpuFusedModel:
    """The model of a fusion group on a GPU. It returns the outputs of all members in order."""

    def __init__(
        self,
        members: Sequence[Member],
        models: Sequence[Model],
        candidates: Sequence[Candidate[Model]],
        *,
        keep_members: bool = True,
    ) -> None:
        """Wrap the members' warmed-up models. The fusion `candidates` are built only by `select_executor`.

        Without `keep_members`, a selected fused model replaces them, and so is its own fallback.
        """
        self._members, self._models, self._candidates, self._keeps_members = members, models, candidates, keep_members
        self._threads = [create_compute_thread(member.name) for member in members]
        self._active: Sequence[Model] = list(map(ThreadBoundModel, models, self._threads))
        self.seconds: dict[int, Sequence[float]] = {}
        """The measured seconds per batch on separate streams and fused, by batch size."""

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        return [output for model in self._active for output in model.predict(inputs)]

    def select_executor(
        self,
        inputs: Sequence[TensorSpec],
        adapter: BatchAdapter,
        max_batch_size: int,
        device_inputs: DeviceInputs,
        cache: TuningCache | None = None,
    ) -> BatchExecutor:
        """Return the fastest executor for the group; see `selection.select_executor`."""
        executor, fused_model = self._autotune(inputs, adapter, max_batch_size, device_inputs, cache)
        self._candidates = []  # they refer to the members' models
        if fused_model is None:
            return executor
        for thread, model in zip(self._threads, self._models, strict=True):
            if self._keeps_members:
                thread.submit(reopen_model, model).result()  # releases its CUDA graphs
                set_standby(model, is_standby=True)
            else:
                thread.shutdown()
        if not self._keeps_members:
            self._active, self._models = [fused_model], []
        release_device_memory()
        return executor

    def _autotune(
        self,
        inputs: Sequence[TensorSpec],
        adapter: BatchAdapter,
        max_batch_size: int,
        device_inputs: DeviceInputs,
        cache: TuningCache | None,
    ) -> _Execution:
        def select(member: Member, part: BatchAdapter, model: Model) -> BatchExecutor:
            return select_executor(member, inputs, replace(part, model=model), max_batch_size, device_inputs, cache)

        def build(candidate: Candidate[Model]) -> _Execution | None:
            if (built := candidate.build()) is None:
                return None
            model = pad_batches(built, cache)
            warm_up(adapter.member, model, inputs, adapter.specs, max_batch_size)
            return _Execution(select(first, adapter, model), model)

        first, parts = self._members[0], _split_adapter(adapter, len(self._members))
        # One member at a time, because no other thread may use the device during a graph capture.
        executors = [
            thread.submit(select, member, part, model).result()
            for thread, member, part, model in zip(self._threads, self._members, parts, self._models, strict=True)
        ]
        reference = _Execution(ConcurrentExecutor(executors, self._threads, adapter))
        candidates: list[Candidate[_Execution]] = [
            Candidate(x.name, partial(build, x), None if x.max_time_ratio is None else _MAX_TIME_RATIO, x.tolerance)
            for x in self._candidates
        ]
        tolerance = TOLERANCE[first.precision]
        create_workload = partial(SyntheticWorkload, inputs, adapter, device_inputs=device_inputs, tolerance=tolerance)
        subject = f"fusion group of '{first.name}'"
        benchmark = _GroupBenchmark(create_workload, max_batch_size, self.seconds)
        return sole_result(
            autotune(
                subject, reference, candidates, benchmark, policy=Policy.FIRST, cache=cache, key="fusion", reuse=False
            )
        )


class _GroupBenchmark(Benchmark[_Execution]):
    """Compares a fused model with separate streams, and records the times in `seconds`."""

    def __init__(
        self,
        create_workload: Callable[[int], SyntheticWorkload],
        max_batch_size: int,
        seconds: dict[int, Sequence[float]],
    ) -> None:
        self.sizes = tuning_batch_sizes(max_batch_size)
        self._create_workload, self._seconds = create_workload, seconds
        self._workloads: dict[int, SyntheticWorkload] = {}

    def verify(self, result: _Execution, tolerance: float | None) -> str | None:
        self._workloads = {size: self._create_workload(size) for size in self.sizes}
        return self._workloads[self.sizes[-1]].verify(result.executor, tolerance)

    def time(self, best: _Execution, challenger: _Execution, size: int) -> Sequence[float]:
        workload = self._workloads[size]
        self._seconds[size] = [min(workload.time(each.executor) for _ in range(2)) for each in (best, challenger)]
        return self._seconds[size]

    def reset(self) -> None:
        while self._workloads:
            self._workloads.popitem()[1].drain()
        release_device_memory()


def _split_adapter(adapter: BatchAdapter, count: int) -> list[BatchAdapter]:
    """Return an adapter for each member, with only that member's outputs."""
    width = len(adapter.outputs) // count
    return [
        replace(adapter, outputs=adapter.outputs[i : i + width], specs=adapter.specs[i : i + width], sums=None)
        for i in range(0, len(adapter.outputs), width)
    ]
