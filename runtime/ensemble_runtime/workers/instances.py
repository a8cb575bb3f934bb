"""Instances execute batches on a device, some of them asynchronously."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.backends.base import Array, Model
from ensemble_runtime.backends.checks import check_outputs, exclude_nan_inputs, find_non_finite_rows
from ensemble_runtime.backends.simulated import SimulatedModel
from ensemble_runtime.config import IN_FLIGHT
from ensemble_runtime.devices.simulated import STAGES
from ensemble_runtime.engines.batch_adapter import BatchAdapter, Rows
from ensemble_runtime.engines.cuda.executor import BatchExecutor, RequestIds, ThreadBoundModel, create_compute_thread
from ensemble_runtime.members.preprocess_cache import PreprocessCache
from ensemble_runtime.shm.arena import Arena, batch_input_shapes, read_variable_rows, write_variable_rows
from ensemble_runtime.shm.codes import ROW_COUNT
from ensemble_runtime.shm.doorbells import ring, wait_for_ring_timeout
from ensemble_runtime.shm.rings import Entries, entry_rows

NonFiniteRows = NDArray[np.bool_] | None
"""Which rows of a batch hold a NaN or an infinity; None if none does."""


class ComputeFunction(Protocol):
    """Computes a batch while its caller waits."""

    def __call__(self, rows: Rows, *, individually: bool = True) -> NonFiniteRows:
        """See `TableAdapter.compute`."""


class ModelInstance(Protocol):
    """Executes the batches of some cells of one device."""

    def computing(self, cell: int) -> ComputeFunction:
        """What computes a cell's batches.

        Rows are read, and answers written, where they are in the arena. Their shapes have to be fixed.
        """

    def model(self, cell: int) -> Model:
        """A cell's model: for rows whose shapes vary."""


class BatchFuture(Protocol):
    """A batch that an instance has begun."""

    def done(self) -> bool:
        """Whether `result` has nothing to wait for."""

    def result(self) -> NonFiniteRows:
        """Wait until the answers are written; returns and raises what `TableAdapter.compute` does."""


class AsyncInstance(ModelInstance, Protocol):
    """An instance that has several batches in flight: its device copies some while it computes others."""

    batches: int
    """How many it may have at once, of all its cells together."""
    in_order: bool
    """Whether batches of all cells end in the order in which they were begun, and not only those of each."""

    def begin(self, cell: int, rows: Rows, requests: RequestIds, *, individually: bool = True) -> BatchFuture:
        """Begin a batch.

        Args:
            cell: Whose it is.
            rows: Of the arena.
            requests: For each row the number of its request: what another cell has copied need not be copied again.
            individually: See `TableAdapter.compute`.

        Raises:
            Exception: whatever the model raises at once.
        """

    def idle(self, cell: int) -> bool:
        """Whether the device could compute a batch of the cell at once. Until then one that may still grow can wait."""

    def sleep(self, doorbell: int, seconds: float) -> None:
        """Sleep until the doorbell is rung, a batch is done, or the device is idle, but no longer than so.

        It may end early. The seconds may be infinite.
        """


class SyncInstance:
    """Models on cores, which two batches at once would only have to share."""

    def __init__(self, models: Mapping[int, Model], adapters: Mapping[int, BatchAdapter]) -> None:
        """By cell: the models, and their ways through the arena where all shapes are fixed."""
        self._models = models
        self._adapters = adapters

    def computing(self, cell: int) -> ComputeFunction:
        """See `Instance.computing`."""
        return self._adapters[cell].compute if self._adapters else _reject_variable_shapes

    def model(self, cell: int) -> Model:
        """See `Instance.model`."""
        return self._models[cell]


def _reject_variable_shapes(rows: Rows, *, individually: bool = True) -> NonFiniteRows:
    raise AssertionError("rows whose shapes vary have no adapter")


# Batches of rows whose shapes vary from request to request, between the arena and a model.


class VariableShapeAdapter:
    """An adapter for rows of variable shape."""

    def __init__(self, arena: Arena, members: Sequence[int], model: Model, shared: PreprocessCache | None) -> None:
        """For a member, given by its index, or for all of a fold; others may have prepared its rows."""
        self._arena = arena
        self._shared = shared
        self._members = members
        self._name = ", ".join(arena.config.members[member].name for member in members)
        self._model = model

    def compute(self, batch: Entries) -> tuple[NDArray[np.bool_] | None, NDArray[np.bool_]]:
        """Gather rows of one shape, compute and check them, and write the answers.

        Returns:
            Which rows hold a NaN or an infinity, None if none does; and which entries came out in another shape than
            the rest of their request: together they are no tensor.

        Raises:
            Exception: whatever the model raises; ModelInvalidError where its answers do not fit the manifest.
        """
        config = self._arena.config
        parts = [
            list(read_variable_rows(self._arena, i, shape, batch))
            for i, shape in enumerate(batch_input_shapes(self._arena, batch))
        ]
        inputs = [found[0] if len(found) == 1 else np.concatenate(found) for found in parts]
        if self._shared is None:
            outputs = self._model.predict(inputs)
        else:
            outputs = self._shared.predict(self._model, entry_rows(batch), inputs)
        own = len(config.outputs)
        check_outputs(self._name, outputs, config.outputs * len(self._members), int(batch[:, ROW_COUNT].sum()))
        misfits = np.zeros(len(batch), np.bool_)
        for place, member in enumerate(self._members):
            misfits |= write_variable_rows(self._arena, member, batch, outputs[place * own : (place + 1) * own])
        return exclude_nan_inputs(find_non_finite_rows(outputs), inputs), misfits


# The members of a GPU in one process, each with a thread that has its batches computed, and one that awaits them.
#
# While one member waits for its rows to cross, or for Python, the others compute.


class GpuInstance:
    """All cells of a process that has a GPU."""

    in_order = False

    def __init__(
        self, adapters: Mapping[int, BatchAdapter], way: Callable[[int], BatchExecutor], doorbell: int
    ) -> None:
        """Find each member's way, in its own thread and one after the other.

        Args:
            adapters: By cell.
            way: Of a cell.
            doorbell: Rung whenever a batch is done.
        """
        self.batches = len(adapters) + IN_FLIGHT - 1
        self._adapters = adapters
        self._doorbell = doorbell
        self._computing = {cell: create_compute_thread(f"cell-{cell}") for cell in adapters}
        self._finishing = {cell: ThreadPoolExecutor(1, f"cell-{cell}-answers") for cell in adapters}
        self._ways = {cell: thread.submit(way, cell).result() for cell, thread in self._computing.items()}
        self._last: dict[int, Future[NonFiniteRows]] = {}

    def begin(self, cell: int, rows: Rows, requests: RequestIds, *, individually: bool = True) -> BatchFuture:
        """See `Overlapping.begin`."""
        queued = self._computing[cell].submit(self._ways[cell].begin(rows, requests, individually=individually))
        found = self._finishing[cell].submit(lambda: queued.result()())
        found.add_done_callback(self._tell)
        self._last[cell] = found
        return found

    def computing(self, cell: int) -> ComputeFunction:
        """See `Instance.computing`. By the model itself: what is asked so has often failed the other way."""
        thread, adapter = self._computing[cell], self._adapters[cell]
        return lambda rows, *, individually=True: thread.submit(
            adapter.compute, rows, individually=individually
        ).result()

    def model(self, cell: int) -> Model:
        """See `Instance.model`."""
        return ThreadBoundModel(self._adapters[cell].model, self._computing[cell])

    def idle(self, cell: int) -> bool:
        """See `Overlapping.idle`. Members compute side by side: none waits for another to be done."""
        return cell not in self._last or self._last[cell].done()

    def sleep(self, doorbell: int, seconds: float) -> None:
        """See `Overlapping.sleep`."""
        wait_for_ring_timeout(seconds, doorbell)

    def _tell(self, _: object) -> None:
        ring(self._doorbell)


# A simulated device that copies some batches while it computes others.


_WAKE_LATENCY = 0.001
"""Seconds by which a process that waits for a doorbell may wake late."""
_COMPUTE_STAGE = STAGES.index("seconds")


class _PendingBatch(NamedTuple):
    """A batch whose answers are known, and written when its time is over."""

    end: float
    adapter: BatchAdapter
    rows: Rows
    answers: list[Array]

    def done(self) -> bool:
        """See `Running.done`."""
        return time.monotonic() >= self.end

    def result(self) -> NonFiniteRows:
        """See `Running.result`."""
        if (rest := self.end - time.monotonic()) > 0:
            time.sleep(rest)
        return self.adapter.put(self.rows, self.answers, len(self.answers[0]))


class SimulatedInstance:
    """Batches go up, compute and come down; each of the three takes one batch at a time, in their order."""

    batches = IN_FLIGHT
    in_order = True

    def __init__(self, adapters: Mapping[int, BatchAdapter]) -> None:
        """`adapters`: of simulated models, by cell."""
        self._adapters = adapters
        self._free = [0.0] * len(STAGES)
        """When each stage is done with all that it was given."""
        self._ends: deque[float] = deque()

    def begin(self, cell: int, rows: Rows, _: RequestIds | None = None, *, individually: bool = True) -> BatchFuture:
        """See `Overlapping.begin`."""
        adapter = self._adapters[cell]
        model = adapter.model
        assert isinstance(model, SimulatedModel), "nothing else is simulated"
        inputs = [table[rows] for table in adapter.inputs]
        end = time.monotonic()
        for stage, seconds in enumerate(model.seconds(len(inputs[0]))):
            end = self._free[stage] = max(end, self._free[stage]) + seconds
        self._ends.append(end)
        return _PendingBatch(end, adapter, rows, model.answers(inputs))

    def computing(self, cell: int) -> ComputeFunction:
        """See `Instance.computing`."""
        return lambda rows, *, individually=True: self.begin(cell, rows, individually=individually).result()

    def model(self, cell: int) -> Model:
        """See `Instance.model`."""
        return self._adapters[cell].model

    def idle(self, _: int) -> bool:
        """See `Overlapping.idle`."""
        return time.monotonic() >= self._free[_COMPUTE_STAGE]

    def sleep(self, doorbell: int, seconds: float) -> None:
        """See `Overlapping.sleep`."""
        now = time.monotonic()
        if self._ends and self._ends[0] <= now:
            self._ends.popleft()
            return
        rest = min([seconds, *(end - now for end in (*self._ends, self._free[_COMPUTE_STAGE]) if end > now)])
        if rest > _WAKE_LATENCY:
            wait_for_ring_timeout(rest - _WAKE_LATENCY, doorbell)
        else:
            time.sleep(rest)
