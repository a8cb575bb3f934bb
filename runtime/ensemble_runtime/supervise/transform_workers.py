"""The supervisor's rules for transform workers: their sets, exits, hangs, timeouts, and the check of results."""

from __future__ import annotations

import logging
import os
import signal
import time
from collections.abc import Iterator, Mapping

from ensemble_runtime.config.transforms.spec import find_results_key
from ensemble_runtime.errors import EnsembleError, StartupError, VerificationError
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.transform_link import DISCONNECTED_EXIT_CODE
from ensemble_runtime.shm.transform_table import WORKER_SETS, format_transform_role
from ensemble_runtime.storage.cache import FetchedModel, verified_path
from ensemble_runtime.supervise.processes import ProcessRecord, describe_status, error_from_exit_code, kill
from ensemble_runtime.util.process import crash_hint

logger = logging.getLogger(__name__)

_GATEWAY_EXIT_SECONDS = 2.0
"""A gateway that still runs this long after it closed a worker's connection is not exiting."""


def choose_min_backoff(status: int) -> float:
    """Return the least delay in seconds before a worker restarts. The exit of its gateway ends the delay.

    A dying gateway closes its connections before it can be reaped. A replacement that started in between would be
    killed with the gateway's other workers, and would then restart with a backoff.
    """
    is_disconnected = os.waitstatus_to_exitcode(status) == DISCONNECTED_EXIT_CODE
    return _GATEWAY_EXIT_SECONDS if is_disconnected else 0.0


def reconcile_worker_sets(arena: Arena, records: Mapping[str, ProcessRecord]) -> None:
    """Schedule the start of each set of workers that a version needs, and end the others."""
    table = arena.transforms
    for worker_set in range(WORKER_SETS):
        workers = {worker: records[format_transform_role(worker)] for worker in table.list_set(worker_set)}
        if arena.versions.read().find_worker_version(worker_set) is None:
            _stop_worker_set(arena, worker_set, workers)
        elif not table.is_running[worker_set]:
            table.is_running[worker_set] = 1
            for record in workers.values():
                record.due = 0.0
                record.early_exits = 0


def _stop_worker_set(arena: Arena, worker_set: int, workers: Mapping[int, ProcessRecord]) -> None:
    table = arena.transforms
    for record in workers.values():
        record.due = None
        if record.pid:
            kill(record.pid)
    has_processes = any(record.pid or record.fork_requested for record in workers.values())
    if has_processes or not table.is_running[worker_set]:
        return
    for worker in workers:
        table.pids[worker] = 0
        table.ready[worker] = 0
        table.was_ready[worker] = 0
        table.exits_since_ready[worker] = 0
        table.load_errors[worker].set("")
    table.has_stopped_merging[worker_set] = 0
    table.is_running[worker_set] = 0


def is_worker_needed(arena: Arena, worker: int) -> bool:
    """Return whether a version still uses a worker's set."""
    return arena.versions.read().find_worker_version(arena.transforms.find_set(worker)) is not None


def record_transform_exit(arena: Arena, worker: int, record: ProcessRecord, status: int, *, is_expected: bool) -> None:
    """Update the table after a worker has exited. Its gateway notices the closed connection, and retries its items.

    Args:
        is_expected: The runtime is stopping, or the worker's gateway has died.

    Raises:
        EnsembleError: The worker could not load the transforms during the first start.
    """
    table = arena.transforms
    if table.ready[worker]:
        record.early_exits = 0  # a backoff would let one client's bad items stall the others
    if -os.waitstatus_to_exitcode(status) in (signal.SIGKILL, signal.SIGTERM):
        table.killed_pids[worker] = table.pids[worker]
    table.pids[worker] = 0
    table.ready[worker] = 0
    table.restarts[worker] += 1
    table.exits_since_ready[worker] += 1
    if is_expected or not arena.starting[0] or table.was_ready[worker]:
        return
    raise read_load_error(arena, worker, status)


def read_load_error(arena: Arena, worker: int, status: int) -> EnsembleError:
    """Return the error of a worker that has exited before it was ready."""
    code = os.waitstatus_to_exitcode(status)
    message = arena.transforms.load_errors[worker].get()
    if message and code > 0:
        return error_from_exit_code(code, message)
    return StartupError(f"a transform worker {describe_status(status)} while starting{crash_hint(code)}")


def poll_results_check(arena: Arena, models: Mapping[str, FetchedModel]) -> bool:
    """Have the first gateway check the results of `save`, and return whether nothing remains to be checked.

    Raises:
        VerificationError: The replica does not reproduce them.
    """
    key = find_results_key(arena.config.transforms)
    if key is None:
        return True
    table = arena.transforms
    if not table.results_path.get():
        table.results_path.set(str(verified_path(models[key]).absolute()))
    if table.has_checked_results[0] and table.results_error.get():
        raise VerificationError(table.results_error.get())
    return bool(table.has_checked_results[0])


def find_hung_transform_workers(arena: Arena, records: Mapping[str, ProcessRecord]) -> Iterator[int]:
    """Yield the pids of workers that ignore a cancellation, or have been loading for too long.

    Raises:
        StartupError: A worker exceeded the startup timeout during the first start.
    """
    table = arena.transforms
    limit = arena.config.serving.startup_timeout_ms / 1000
    for worker in table.workers:
        role = format_transform_role(worker)
        record = records[role]
        if not record.pid:
            continue
        is_late = not table.ready[worker] and time.monotonic() - record.started_at > limit
        if is_late and arena.starting[0]:
            raise StartupError(f"the transforms were not loaded within {limit:g} s (serving.startupTimeoutMs)")
        is_stuck = is_late and table.was_ready[worker]  # `Updater` limits the first load of a new set
        if is_stuck or table.hung_pids[worker] == record.pid:
            logger.error("transform worker is unresponsive", extra={"role": role, "pid": record.pid})
            table.hung_pids[worker] = 0
            yield record.pid
