"""Model instances execute the batches of a process's cells: synchronously on a CPU, or overlapped on a GPU."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, Protocol, TypeVar

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import IN_FLIGHT, TensorSpec
from ensemble_runtime.data.tables.unknown_categories import collect_unknown_categories
from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.backends.checks import check_outputs, exclude_nan_inputs, find_non_finite_rows
from ensemble_runtime.models.backends.simulated import STAGES, SimulatedModel
from ensemble_runtime.models.devices.cuda import CudaError
from ensemble_runtime.models.engines.batch_adapter import BatchAdapter, Rows, allocate_shared_table
from ensemble_runtime.models.engines.cuda.capture_lock import CAPTURE_LOCK
from ensemble_runtime.models.engines.cuda.executor import (
    BatchExecutor,
    FinishBatch,
    LaunchBatch,
    SyncExecutor,
    ThreadBoundModel,
    create_compute_thread,
)
from ensemble_runtime.models.engines.cuda.memory import DeviceInputs, RequestIds
from ensemble_runtime.models.engines.guard import NOT_FINITE, EngineGuard
from ensemble_runtime.models.members.preprocess_cache import PreprocessCache
from ensemble_runtime.server.cells.unknown_categories import record_unknown_categories
from ensemble_runtime.server.shm.arena import Arena, batch_input_shapes, read_variable_rows, write_variable_rows
from ensemble_runtime.server.shm.codes import ROW_COUNT
from ensemble_runtime.server.shm.doorbells import ring, wait_for_ring_timeout
from ensemble_runtime.server.shm.rings import Entries, entry_rows

NonFiniteRows = NDArray[np.bool_] | None
"""Mask of the rows in a batch that hold NaN or infinity; None if there are none."""

_Result = TypeVar("_Result")

_WAKE_LATENCY = 0.001
"""Seconds by which a timed wait on a doorbell may overshoot."""
_COMPUTE_STAGE = STAGES.index("seconds")


def list_members(arena: Arena, cell: int) -> list[int]:
    """Return the members that a cell computes: its own, or all of a fused group."""
    return [arena.geometry.member_of[each] for each in arena.geometry.computed[cell]]


class ComputeFunction(Protocol):
    """Computes a batch synchronously."""

    def __call__(self, rows: Rows, *, individually: bool = True) -> NonFiniteRows:
        """See `BatchAdapter.compute`."""


class ModelInstance(ABC):
    """Executes the batches of some cells of one device.

    It holds models by key. A key is a cell, or stands for a cell's model in another version.
    """

    def __init__(self, adapters: Mapping[int, BatchAdapter]) -> None:
        self.adapters = dict(adapters)
        self._tables: list[dict[int, Any]] = [self.adapters]
        """Every mapping by key."""

    @abstractmethod
    def compute_function(self, cell: int) -> ComputeFunction:
        """Return the function that computes a cell's batches.

        It reads inputs and writes outputs directly in the arena, and requires fixed shapes.
        """

    def model(self, cell: int) -> Model:
        """Return a cell's model, for use with variable shapes."""
        return self.adapters[cell].model

    def predict(self, cell: int, specs: Sequence[TensorSpec], inputs: Sequence[Array]) -> Sequence[Array]:
        """Compute rows that are not in the arena, with the engines that compute requests. `specs` are the inputs'."""
        return self.model(cell).predict(inputs)

    def merge(self, other: ModelInstance, offset: int) -> None:
        """Take over the models of another instance of the same class, and add `offset` to their keys."""
        for own, theirs in zip(self._tables, other._tables, strict=True):
            own.update({cell + offset: value for cell, value in theirs.items()})

    def remove(self, key: int) -> None:
        """Drop a model that has no batch in flight."""
        for table in self._tables:
            table.pop(key, None)


class BatchFuture(Protocol):
    """A batch that an instance has started."""

    def done(self) -> bool:
        """Return whether `result` would return at once."""

    def result(self) -> NonFiniteRows:
        """Wait until the outputs are written; returns and raises like `BatchAdapter.compute`."""


class AsyncInstance(ModelInstance):
    """An instance that has several batches in flight: its device copies some while it computes others."""

    batches: int
    """Maximum number of batches in flight, over all cells."""
    in_order: bool
    """Whether batches finish in start order across all cells, not only within each cell."""

    @abstractmethod
    def begin(self, cell: int, rows: Rows, requests: RequestIds, *, individually: bool = True) -> BatchFuture:
        """Start a batch.

        Args:
            rows: Its rows in the arena.
            requests: The generation of each row's request, so that rows uploaded for another cell are reused.
            individually: See `BatchAdapter.compute`.

        Raises:
            Exception: Anything the model raises synchronously.
        """

    @abstractmethod
    def idle(self, cell: int) -> bool:
        """Return whether the device could start a batch of this cell now. Until then a partial batch keeps growing."""

    @abstractmethod
    def sleep(self, doorbell: int, seconds: float) -> None:
        """Sleep until the doorbell rings, a batch finishes, the device becomes idle or the timeout expires.

        Spurious wake-ups are possible. The timeout may be infinite.
        """


class SyncInstance(ModelInstance):
    """Executes one batch at a time, as on a CPU, where concurrent batches would only compete for the cores."""

    def __init__(self, models: Mapping[int, Model], adapters: Mapping[int, BatchAdapter]) -> None:
        """Both mappings are by cell; `adapters` is empty unless all shapes are fixed."""
        super().__init__(adapters)
        self._models = dict(models)
        self._tables.append(self._models)

    def compute_function(self, cell: int) -> ComputeFunction:
        return self.adapters[cell].compute if self.adapters else _reject_variable_shapes

    def model(self, cell: int) -> Model:
        return self._models[cell]


def _reject_variable_shapes(rows: Rows, *, individually: bool = True) -> NonFiniteRows:
    raise AssertionError("variable-shape inputs have no adapter")


class VariableShapeAdapter:
    """Moves batches between the arena and a model when shapes vary between requests."""

    def __init__(self, arena: Arena, members: Sequence[int], model: Model, shared: PreprocessCache | None) -> None:
        """`members` is one member or a fused group; `shared` holds rows that other cells may have preprocessed."""
        self._arena = arena
        self._shared = shared
        self._members = members
        self._name = ", ".join(arena.config.members[member].name for member in members)
        self._model = model

    def compute(self, batch: Entries) -> tuple[NDArray[np.bool_] | None, NDArray[np.bool_]]:
        """Gather rows of one shape, run the model, and check and write the outputs.

        Returns:
            A mask of the rows with NaN or infinity (None if there are none), and a mask of the entries whose output
            shape differs from the rest of their request.

        Raises:
            Exception: Anything the model raises; ModelInvalidError if its outputs do not match the manifest.
        """
        config = self._arena.config
        parts = [
            list(read_variable_rows(self._arena, i, shape, batch))
            for i, shape in enumerate(batch_input_shapes(self._arena, batch))
        ]
        inputs = [found[0] if len(found) == 1 else np.concatenate(found) for found in parts]
        with collect_unknown_categories() as reports:
            if self._shared is None:
                outputs = self._model.predict(inputs)
            else:
                outputs = self._shared.predict(self._model, entry_rows(batch), inputs)
        if reports:
            record_unknown_categories(self._arena.gateway_tables.unknown_categories, entry_rows(batch), reports)
        own = len(config.outputs)
        check_outputs(self._name, outputs, config.outputs * len(self._members), int(batch[:, ROW_COUNT].sum()))
        misfits = np.zeros(len(batch), np.bool_)
        for place, member in enumerate(self._members):
            misfits |= write_variable_rows(self._arena, member, batch, outputs[place * own : (place + 1) * own])
        return exclude_nan_inputs(find_non_finite_rows(outputs), inputs), misfits


class CellModel(NamedTuple):
    """The model with which a cell computes the requests of one or more versions."""

    key: int
    """Its key in the instance."""
    compute: ComputeFunction
    model: Model
    variable_shapes: VariableShapeAdapter | None
    add_up: Callable[[Rows], None] | None = None
    """Writes a fused group's sums after `AsyncInstance.begin`, if the instance has other weights."""

    @staticmethod
    def of(arena: Arena, cell: int, instance: ModelInstance, key: int) -> CellModel:
        """Return the model that an instance holds under `key` for a cell."""
        model, variable = instance.model(key), None
        if not arena.config.has_fixed_shapes:
            variable = VariableShapeAdapter(arena, list_members(arena, cell), model, arena.prepared.get(cell))
        return CellModel(key, instance.compute_function(key), model, variable)


class GpuInstance(AsyncInstance):
    """Runs all cells of a GPU in one process, each with one thread that launches batches and one that awaits them.

    While one member waits for a transfer or for the GIL, the others compute.
    """

    in_order = False
    uploads: DeviceInputs | None = None
    """The device's copy of the inputs, which models that are loaded later share."""

    def __init__(
        self,
        adapters: Mapping[int, BatchAdapter],
        create_executor: Callable[[int], BatchExecutor],
        doorbell: int,
        create_guard: Callable[[int, BatchExecutor], EngineGuard | None] = lambda *_: None,
    ) -> None:
        """Create each cell's executor in the cell's own thread, one after the other.

        Args:
            doorbell: Rung whenever a batch finishes.
            create_guard: Creates the guard of a cell's executor, or returns None if it needs none.
        """
        self.batches = len(adapters) + IN_FLIGHT - 1
        super().__init__(adapters)
        self._doorbell = doorbell
        self._launch_threads = {cell: create_compute_thread(f"cell-{cell}") for cell in adapters}
        self._result_threads = {cell: ThreadPoolExecutor(1, f"cell-{cell}-results") for cell in adapters}
        self._executors = {
            cell: thread.submit(create_executor, cell).result() for cell, thread in self._launch_threads.items()
        }
        self._guards = {cell: create_guard(cell, executor) for cell, executor in self._executors.items()}
        self._last: dict[int, Future[NonFiniteRows]] = {}
        self._tables += [self._launch_threads, self._result_threads, self._executors, self._guards, self._last]

    def begin(self, cell: int, rows: Rows, requests: RequestIds, *, individually: bool = True) -> BatchFuture:
        guard, started = self._guards[cell], time.perf_counter()
        if guard is not None and guard.is_demoted:
            guard, self._executors[cell] = None, SyncExecutor(self.adapters[cell])
        try:
            launch: LaunchBatch = self._executors[cell].begin(rows, requests, individually=individually)
        except Exception as error:  # it is handled in batch order, like an error of the computation
            launch = partial(_raise, error)
        queued = self._launch_threads[cell].submit(launch)

        def finish() -> NonFiniteRows:
            return queued.result()()

        guarded = guard and partial(self._finish_guarded, cell, guard, finish, rows, started, individually=individually)
        found = self._result_threads[cell].submit(guarded or finish)
        found.add_done_callback(self._notify)
        self._last[cell] = found
        return found

    def _finish_guarded(
        self, cell: int, guard: EngineGuard, finish: FinishBatch, rows: Rows, started: float, *, individually: bool
    ) -> NonFiniteRows:
        """Finish a batch, and compute it again without the executor if it failed or is due as a sample."""
        adapter = self.adapters[cell]
        recompute = partial(self.compute_function(cell), rows, individually=individually)
        try:
            non_finite = finish()
        except Exception as error:  # an engine may raise anything
            non_finite = recompute()
            guard.record_failure(error)
            return non_finite
        if non_finite is not None or guard.is_demoted:
            confirmed = recompute()
            if non_finite is not None and confirmed is None:
                guard.record_failure(NOT_FINITE)
            return confirmed
        finished = time.perf_counter()
        if not guard.is_sample_due((finished - started) / IN_FLIGHT):  # the batches in flight share that time
            return None
        first = 0 if individually or adapter.sums is None else len(adapter.outputs)
        tables = adapter.written[first:]
        actual = [table[rows].copy() for table in tables]
        non_finite = recompute()
        guard.compare([table[rows] for table in tables], actual, finished, first)
        return non_finite

    def compute_function(self, cell: int) -> ComputeFunction:
        """Return a function that bypasses the executor, on which the batch has often just failed."""
        thread, adapter = self._launch_threads[cell], self.adapters[cell]
        return lambda rows, *, individually=True: thread.submit(
            adapter.compute, rows, individually=individually
        ).result()

    def model(self, cell: int) -> Model:
        return ThreadBoundModel(self.adapters[cell].model, self._launch_threads[cell])

    def predict(self, cell: int, specs: Sequence[TensorSpec], inputs: Sequence[Array]) -> Sequence[Array]:
        """Run the cell's executor, with its CUDA graphs, on private tables."""
        if self.uploads is None:
            return super().predict(cell, specs, inputs)
        count = len(inputs[0])
        adapter = _with_private_tables(self.adapters[cell], specs, inputs)
        self.uploads.cuda.make_current()
        uploads = DeviceInputs(self.uploads.cuda, adapter.inputs, is_mirrored=self.uploads.is_mirrored)
        try:
            executor = self._executors[cell].rebind(adapter, uploads)
            launch = executor.begin(slice(0, count), np.zeros(count, np.int64))
            finish = self._launch_threads[cell].submit(launch).result()
            finish()
        finally:
            with suppress(CudaError):  # the computation reports the error
                uploads.stream.synchronize()  # before the memory of a pending upload is freed
        return adapter.outputs

    def idle(self, cell: int) -> bool:
        """Members run concurrently, so only the cell's own batches count."""
        return cell not in self._last or self._last[cell].done()

    def sleep(self, doorbell: int, seconds: float) -> None:
        wait_for_ring_timeout(seconds, doorbell)

    def _notify(self, _: object) -> None:
        ring(self._doorbell)


class VariableShapeInstance(AsyncInstance):
    """Runs all cells of a GPU in one process, each in a thread that gathers, computes and writes its batches.

    The members have their own streams, so one computes while another copies.
    """

    in_order = False

    def __init__(self, models: Mapping[int, Model], doorbell: int) -> None:
        """`doorbell` is rung whenever a batch finishes."""
        super().__init__({})
        self.batches = len(models) + IN_FLIGHT - 1
        self._doorbell = doorbell
        self._models = dict(models)
        self._threads = {cell: create_compute_thread(f"cell-{cell}") for cell in models}
        self._last: dict[int, Future[Any]] = {}
        self._tables += [self._models, self._threads, self._last]

    def submit(self, cell: int, task: Callable[[], _Result]) -> Future[_Result]:
        """Queue a task in a cell's thread. Only such tasks may call the cell's model."""

        def run() -> _Result:
            with CAPTURE_LOCK.share():
                return task()

        future = self._last[cell] = self._threads[cell].submit(run)
        future.add_done_callback(lambda _: ring(self._doorbell))
        return future

    def begin(self, cell: int, rows: Rows, requests: RequestIds, *, individually: bool = True) -> BatchFuture:
        raise AssertionError("variable-shape inputs have no adapter")

    def compute_function(self, cell: int) -> ComputeFunction:
        return _reject_variable_shapes

    def model(self, cell: int) -> Model:
        return self._models[cell]

    def predict(self, cell: int, specs: Sequence[TensorSpec], inputs: Sequence[Array]) -> Sequence[Array]:
        def compute() -> list[Array]:
            return [output.copy() for output in self._models[cell].predict(inputs)]  # the next batch may reuse them

        return self.submit(cell, compute).result()

    def idle(self, cell: int) -> bool:
        return cell not in self._last or self._last[cell].done()

    def sleep(self, doorbell: int, seconds: float) -> None:
        wait_for_ring_timeout(seconds, doorbell)


def _with_private_tables(adapter: BatchAdapter, specs: Sequence[TensorSpec], inputs: Sequence[Array]) -> BatchAdapter:
    """Return an adapter whose tables hold only these rows. Other cells may be serving from those of the arena."""
    count = len(inputs[0])
    tables = [allocate_shared_table(spec, count) for spec in specs]
    for table, values in zip(tables, inputs, strict=True):
        table[...] = values
    outputs = [allocate_shared_table(spec, count) for spec in adapter.specs]
    sums = adapter.sums
    if sums is not None:
        sums = replace(sums, tables=[np.zeros((count, *table.shape[1:]), table.dtype) for table in sums.tables])
    return replace(adapter, inputs=tables, outputs=outputs, sums=sums, shared=None)


def _raise(error: Exception) -> FinishBatch:
    raise error


class _PendingBatch(NamedTuple):
    """A simulated batch whose outputs are already known, and are written when its time has elapsed."""

    end: float
    adapter: BatchAdapter
    rows: Rows
    outputs: list[Array]

    def done(self) -> bool:
        """See `BatchFuture.done`."""
        return time.monotonic() >= self.end

    def result(self) -> NonFiniteRows:
        """See `BatchFuture.result`."""
        if (rest := self.end - time.monotonic()) > 0:
            time.sleep(rest)
        return self.adapter.put(self.rows, self.outputs, len(self.outputs[0]))


class SimulatedInstance(AsyncInstance):
    """A simulated device that pipelines upload, compute and download; each stage handles one batch at a time."""

    batches = IN_FLIGHT
    in_order = True

    def __init__(self, adapters: Mapping[int, BatchAdapter]) -> None:
        """`adapters` holds the adapter of each cell's simulated model."""
        super().__init__(adapters)
        self._free = [0.0] * len(STAGES)
        """Time at which each stage becomes free."""
        self._ends: deque[float] = deque()

    def begin(
        self, cell: int, rows: Rows, requests: RequestIds | None = None, *, individually: bool = True
    ) -> BatchFuture:
        adapter = self.adapters[cell]
        model = adapter.model
        assert isinstance(model, SimulatedModel), "nothing else is simulated"
        inputs = [table[rows] for table in adapter.inputs]
        end = time.monotonic()
        for stage, seconds in enumerate(model.seconds(len(inputs[0]))):
            end = self._free[stage] = max(end, self._free[stage]) + seconds
        self._ends.append(end)
        return _PendingBatch(end, adapter, rows, model.answers(inputs))

    def compute_function(self, cell: int) -> ComputeFunction:
        return lambda rows, *, individually=True: self.begin(cell, rows, individually=individually).result()

    def idle(self, cell: int) -> bool:
        return time.monotonic() >= self._free[_COMPUTE_STAGE]

    def sleep(self, doorbell: int, seconds: float) -> None:
        now = time.monotonic()
        if self._ends and self._ends[0] <= now:
            self._ends.popleft()
            return
        rest = min([seconds, *(end - now for end in (*self._ends, self._free[_COMPUTE_STAGE]) if end > now)])
        if rest > _WAKE_LATENCY:
            wait_for_ring_timeout(rest - _WAKE_LATENCY, doorbell)
        else:
            time.sleep(rest)
