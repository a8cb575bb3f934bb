"""Runs a fusion group on a GPU: as one fused model if that is no slower, and otherwise on a stream for each member."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial, reduce
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.backends.base import Array, Model, Rows
from ensemble_runtime.backends.checks import warm_up
from ensemble_runtime.config import Member, TensorSpec
from ensemble_runtime.engines.autotune import Benchmark, Policy, autotune, sole_result
from ensemble_runtime.engines.base import Candidate
from ensemble_runtime.engines.batch_adapter import BatchAdapter
from ensemble_runtime.engines.cuda.executor import (
    BatchExecutor,
    FinishBatch,
    LaunchBatch,
    ThreadBoundModel,
    create_compute_thread,
)
from ensemble_runtime.engines.cuda.memory import DeviceInputs, RequestIds
from ensemble_runtime.engines.cuda.selection import TOLERANCE, SyntheticWorkload, select_executor
from ensemble_runtime.engines.fusion.group import tuning_batch_sizes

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

    def rebind(self, adapter: BatchAdapter, device_inputs: DeviceInputs) -> ConcurrentExecutor:
        """See `BatchExecutor.rebind`."""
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
        self, members: Sequence[Member], models: Sequence[Model], candidates: Sequence[Candidate[Model]]
    ) -> None:
        """Wrap the members' warmed-up models. The fusion `candidates` are built only by `select_executor`."""
        self._members, self._models, self._candidates = members, models, candidates
        self._threads = [create_compute_thread(member.name) for member in members]
        self._active: Sequence[Model] = list(map(ThreadBoundModel, models, self._threads))
        self.seconds: dict[int, Sequence[float]] = {}
        """The measured seconds per batch on separate streams and fused, by batch size."""

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        return [output for model in self._active for output in model.predict(inputs)]

    def select_executor(
        self, inputs: Sequence[TensorSpec], adapter: BatchAdapter, max_batch_size: int, device_inputs: DeviceInputs
    ) -> BatchExecutor:
        """Return the fastest executor for the group; see `selection.select_executor`."""
        executor, fused_model = self._autotune(inputs, adapter, max_batch_size, device_inputs)
        self._candidates = []  # they refer to the members' models
        if fused_model is not None:
            self._active, self._models = [fused_model], []
            for thread in self._threads:
                thread.shutdown()
            _free_memory()
        return executor

    def _autotune(
        self, inputs: Sequence[TensorSpec], adapter: BatchAdapter, max_batch_size: int, device_inputs: DeviceInputs
    ) -> _Execution:
        def select(member: Member, part: BatchAdapter, model: Model) -> BatchExecutor:
            return select_executor(member, inputs, replace(part, model=model), max_batch_size, device_inputs)

        def build(candidate: Candidate[Model]) -> _Execution | None:
            if (model := candidate.build()) is None:
                return None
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
            Candidate(each.name, partial(build, each), _MAX_TIME_RATIO, each.tolerance) for each in self._candidates
        ]
        create_workload = partial(SyntheticWorkload, inputs, adapter, device_inputs=device_inputs)
        benchmark = _GroupBenchmark(create_workload, max_batch_size, TOLERANCE[first.precision], self.seconds)
        subject = f"fusion group of '{first.name}'"
        return sole_result(autotune(subject, reference, candidates, benchmark, policy=Policy.FIRST))


class _GroupBenchmark(Benchmark[_Execution]):
    """Compares a fused model with separate streams, and records the times in `seconds`."""

    def __init__(
        self,
        create_workload: Callable[[int], SyntheticWorkload],
        max_batch_size: int,
        tolerance: float,
        seconds: dict[int, Sequence[float]],
    ) -> None:
        self.sizes = tuning_batch_sizes(max_batch_size)
        self._create_workload, self._tolerance, self._seconds = create_workload, tolerance, seconds
        self._workloads: dict[int, SyntheticWorkload] = {}

    def verify(self, result: _Execution, tolerance: float | None) -> str | None:
        for size in self.sizes:
            workload = self._workloads[size] = self._create_workload(size)
            if mismatch := workload.verify(result.executor, self._tolerance if tolerance is None else tolerance):
                return f"{mismatch} at batch size {size}"
        return None

    def time(self, best: _Execution, challenger: _Execution, size: int) -> Sequence[float]:
        workload = self._workloads[size]
        self._seconds[size] = [min(workload.time(each.executor) for _ in range(2)) for each in (best, challenger)]
        return self._seconds[size]

    def reset(self) -> None:
        while self._workloads:
            self._workloads.popitem()[1].drain()
        _free_memory()


def _split_adapter(adapter: BatchAdapter, count: int) -> list[BatchAdapter]:
    """Return an adapter for each member, with only that member's outputs."""
    width = len(adapter.outputs) // count
    return [
        replace(adapter, outputs=adapter.outputs[i : i + width], specs=adapter.specs[i : i + width], sums=None)
        for i in range(0, len(adapter.outputs), width)
    ]


def _free_memory() -> None:
    """Return the device memory of discarded models to the driver. torch would keep it in its cache."""
    gc.collect()
    torch = sys.modules.get("torch")
    if torch is not None and torch.cuda.is_available():
        torch.cuda.empty_cache()
