"""A prediction process: takes what waits for its cells, runs the models, writes the rows, reports.

It sleeps only when nothing waits for any of its cells, so batches form by themselves while it is busy.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from ensemble_runtime.devices.binding import SchedBatchPolicy, bind
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import FAILED
from ensemble_runtime.shm.doorbells import Doorbell, Doorbells, spin_wait
from ensemble_runtime.storage.cache import FetchedModel
from ensemble_runtime.workers.instance_loading import create_instance
from ensemble_runtime.workers.instances import AsyncInstance, SyncInstance
from ensemble_runtime.workers.overlapping import OverlappingWorker, serve_overlapping
from ensemble_runtime.workers.worker import Worker, wait_for_work


def run_prediction(arena: Arena, doorbells: Doorbells, process: int, models: Mapping[str, FetchedModel]) -> int:
    """Run one prediction process; returns an exit code only if it cannot serve.

    Args:
        arena: The ensemble's arena.
        doorbells: One for each process that sleeps.
        process: Which of the geometry's processes this is.
        models: Model file of each member; simulated devices need none.
    """
    config = arena.config
    cells = arena.geometry.processes[process]
    device = next(d for d in config.devices if d.name == config.cells[cells[0]].device)
    try:
        arena.observed[process].set(bind(device))
        _run_workers(arena, doorbells, process, create_instance(arena, cells, device, models, doorbells))
    except EnsembleError as error:  # the supervisor queues again what is in flight
        for cell in cells:
            arena.errors[cell].set(str(error))
            arena.state[cell] = FAILED
        return error.exit_code
    return 0


def _run_workers(arena: Arena, doorbells: Doorbells, process: int, instance: SyncInstance | AsyncInstance) -> None:
    """Serve the cells of an instance; does not return.

    Raises:
        DeviceUnavailableError: this process has lost its GPU.
    """
    cells = [cell for cell in arena.geometry.processes[process] if arena.geometry.computed[cell]]
    if isinstance(instance, SyncInstance):
        workers = [Worker(arena, cell, doorbells, instance) for cell in cells]
        _mark_ready(workers)
        _serve_sequentially(arena, process, doorbells.workers[process], workers, spins=doorbells.spins)
    else:
        overlapping = [OverlappingWorker(arena, cell, doorbells, instance) for cell in cells]
        _mark_ready(overlapping)
        serve_overlapping(arena, process, doorbells.descriptor(process), overlapping, instance)


def _mark_ready(workers: Iterable[Worker]) -> None:
    for worker in workers:
        worker.announce()


def _serve_sequentially(arena: Arena, process: int, doorbell: Doorbell, workers: list[Worker], *, spins: bool) -> None:
    """Execute one batch after the other; does not return."""

    def waiting() -> bool:
        return any(worker.waiting() for worker in workers)

    courtesy, lingering = SchedBatchPolicy(), False
    while True:
        # The member that is furthest behind goes first; see `device_turns`.
        worker = workers[0] if len(workers) == 1 else max(workers, key=Worker.behind)
        if worker.stands_by():
            continue
        if worker.waiting():
            worker.work()
            lingering = spins and worker.brief
            continue
        arena.idle[process] = int(not any(worker.rest() for worker in workers))
        if lingering:
            spin_wait(waiting)
            lingering = False
        # Entries pushed before the flag was seen: the gateway rings a process in any case, so nothing can be missed.
        if not waiting():
            courtesy.set_enabled(worker.crowded)
            wait_for_work(doorbell, workers)
