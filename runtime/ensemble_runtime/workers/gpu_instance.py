"""The members of a GPU in one process, each with a thread that has its batches computed, and one that awaits them.

While one member waits for its rows to cross, or for Python, the others compute.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor

from ensemble_runtime.backends.base import Model
from ensemble_runtime.config import IN_FLIGHT
from ensemble_runtime.engines.batch_adapter import BatchAdapter, Rows
from ensemble_runtime.engines.cuda.executor import BatchExecutor, RequestIds, ThreadBoundModel, create_compute_thread
from ensemble_runtime.shm.doorbells import ring, wait_for_ring_timeout
from ensemble_runtime.workers.instances import BatchFuture, ComputeFunction, NonFiniteRows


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
