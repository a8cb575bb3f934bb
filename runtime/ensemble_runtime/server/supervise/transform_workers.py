"""The supervisor's rules for transform workers: their sets, exits, hangs and timeouts."""

from __future__ import annotations

import logging
import os
import signal
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress

from ensemble_runtime.config.serving import EXIT_SECONDS
from ensemble_runtime.config.transforms.apps import get_graceful_seconds
from ensemble_runtime.config.transforms.spec import find_functions_options
from ensemble_runtime.errors import EnsembleError, StartupError
from ensemble_runtime.models.engines.tuning_cache import TuningCache
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.transform_link import DISCONNECTED_EXIT_CODE
from ensemble_runtime.server.shm.transform_table import WORKER_SETS, format_transform_role
from ensemble_runtime.server.supervise.processes import ProcessRecord, describe_status, error_from_exit_code, kill
from ensemble_runtime.server.supervise.program_server import ProgramServer
from ensemble_runtime.util.processes.lifetime import crash_hint

logger = logging.getLogger(__name__)

_GATEWAY_EXIT_SECONDS = 2.0
"""A gateway that still runs this long after it closed a worker's connection is not exiting."""
_GROUP_SHARE = 1 / 8
"""The code of a group may take this share of the timeout, after which each of its records starts again alone."""


def choose_min_backoff(status: int) -> float:
    """Return the least delay in seconds before a worker restarts. The exit of its gateway ends the delay.

    A dying gateway closes its connections before it can be reaped. A replacement that started in between would be
    killed with the gateway's other workers, and would then restart with a backoff.
    """
    is_disconnected = os.waitstatus_to_exitcode(status) == DISCONNECTED_EXIT_CODE
    return _GATEWAY_EXIT_SECONDS if is_disconnected else 0.0


def reconcile_worker_sets(
    arena: Arena, records: Mapping[str, ProcessRecord], servers: Sequence[ProgramServer] = ()
) -> None:
    """Schedule the start of each set of workers that a version needs, with its program server, and end the others."""
    table = arena.transforms
    for worker_set in range(WORKER_SETS):
        processes = [records[format_transform_role(worker)] for worker in table.list_set(worker_set)]
        if servers:
            processes.append(records[servers[worker_set].role])
        if arena.versions.read().find_worker_version(worker_set) is None:
            _stop_worker_set(arena, worker_set, processes)
        elif not table.is_running[worker_set]:
            table.is_running[worker_set] = 1
            if servers:
                servers[worker_set].has_declined = False
            for record in processes:
                record.due = 0.0
                record.early_exits = 0


def _stop_worker_set(arena: Arena, worker_set: int, processes: Sequence[ProcessRecord]) -> None:
    table = arena.transforms
    running = {record.pid for record in processes}
    ending = running.intersection(list_ending_pids(arena, table.list_set(worker_set)))
    if table.is_running[worker_set] and not table.retired_since[worker_set]:
        table.retired_since[worker_set] = time.monotonic_ns()
        for pid in ending:
            os.kill(pid, signal.SIGTERM)
    seconds = (time.monotonic_ns() - table.retired_since[worker_set]) / 1e9
    has_time = seconds < get_graceful_seconds(arena.config) + EXIT_SECONDS
    for record in processes:
        record.due = None
        is_spared = has_time and record.pid in ending
        if record.pid and not is_spared:
            kill(record.pid)
    has_processes = any(record.pid or record.fork_requested for record in processes)
    if has_processes or not table.is_running[worker_set]:
        return
    for worker in table.list_set(worker_set):
        table.pids[worker] = 0
        table.ready[worker] = 0
        table.was_ready[worker] = 0
        table.exits_since_ready[worker] = 0
        table.group_since[worker] = 0
        table.load_errors[worker].set("")
    for member, cache in enumerate(table.tuning_caches[worker_set]):
        table.switched_off[worker_set][member] = 0
        table.call_nanoseconds[worker_set][2 * member + 1] = 0
        TuningCache().move_to(cache)
    table.has_stopped_merging[worker_set] = 0
    table.has_stopped_padding[worker_set] = 0
    table.retired_since[worker_set] = 0
    table.is_running[worker_set] = 0


def list_ending_pids(arena: Arena, workers: Iterable[int]) -> list[int]:
    """Return those of some workers that end their program by themselves at a regular stop; see `Lifetime`."""
    table = arena.transforms
    pids = [table.pids[worker] for worker in workers if table.ready[worker]]
    return pids if pids and find_functions_options(arena.config) is not None else []


def list_loading_pids(
    arena: Arena, worker_set: int, records: Mapping[str, ProcessRecord], servers: Sequence[ProgramServer]
) -> list[int]:
    """Return the processes of a set that are not ready yet."""
    table = arena.transforms
    roles = [format_transform_role(worker) for worker in table.list_set(worker_set) if not table.ready[worker]]
    if servers and not servers[worker_set].is_ready:
        roles.append(servers[worker_set].role)
    return [records[role].pid for role in roles if records[role].pid]


def demote_crashed_engine(arena: Arena, worker_set: int, status: int) -> bool:
    """Demote the engines that a process of a set was trying when it exited, and return whether there were any."""
    has_demoted = False
    for member, cache in zip(arena.config.members, arena.transforms.tuning_caches[worker_set], strict=True):
        engine = cache.demote_on_trial()
        if engine is not None:
            has_demoted = True
            logger.error(
                "member '%s': demoted engine '%s', because the process %s while it was trying that engine",
                *(member.name, engine, describe_status(status)),
            )
    return has_demoted


def kill_children(pid: int) -> None:
    """End the processes that the code of a worker has left behind. They are in its process group."""
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)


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
    table.group_since[worker] = 0
    table.restarts[worker] += 1
    table.exits_since_ready[worker] += 1
    if is_expected or not arena.starting[0] or table.was_ready[worker]:
        return
    if not demote_crashed_engine(arena, table.find_set(worker), status):
        raise read_load_error(arena, worker, status)


def read_load_error(arena: Arena, worker: int, status: int) -> EnsembleError:
    """Return the error of a worker that has exited before it was ready."""
    code = os.waitstatus_to_exitcode(status)
    message = arena.transforms.load_errors[worker].get()
    if message and code > 0:
        return error_from_exit_code(code, message)
    return StartupError(f"a transform worker {describe_status(status)} while starting{crash_hint(code)}")


def find_hung_transform_workers(
    arena: Arena, records: Mapping[str, ProcessRecord], servers: Sequence[ProgramServer] = ()
) -> Iterator[int]:
    """Yield the pids of workers that ignore a cancellation or hold up a group, and of processes that load for too long.

    Raises:
        StartupError: A process exceeded the startup timeout during the first start.
    """
    table = arena.transforms
    for server in servers:
        record = records[server.role]
        is_loading = record.pid and not server.is_ready and not server.has_declined
        if is_loading and _is_stuck(arena, record, table.has_loaded(server.worker_set)):
            yield record.pid

    group_nanoseconds = _GROUP_SHARE * arena.versions.read().current.config.serving.timeout_ms * 1e6
    for worker in table.workers:
        role = format_transform_role(worker)
        record = records[role]
        if not record.pid:
            continue
        is_stuck = not table.ready[worker] and _is_stuck(arena, record, bool(table.was_ready[worker]))
        group_since = table.group_since[worker]
        holds_up_group = group_since and time.monotonic_ns() - group_since > group_nanoseconds
        if is_stuck or holds_up_group or table.hung_pids[worker] == record.pid:
            logger.error("transform worker is unresponsive", extra={"role": role, "pid": record.pid})
            table.hung_pids[worker] = 0
            yield record.pid


def _is_stuck(arena: Arena, record: ProcessRecord, has_loaded_before: bool) -> bool:
    """Return whether a process that is loading must be ended. `Updater` limits the first load of a new set."""
    limit = arena.config.serving.startup_timeout_ms / 1000
    is_late = time.monotonic() - record.started_at > limit
    if is_late and arena.starting[0]:
        raise StartupError(f"the transforms were not loaded within {limit:g} s (serving.startupTimeoutMs)")
    return is_late and has_loaded_before
