"""The supervisor's child processes: setup, exit statuses, restart backoff, and detection of readiness and hangs."""

from __future__ import annotations

import gc
import logging
import os
import signal
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass

from ensemble_runtime.errors import EnsembleError, StartupError
from ensemble_runtime.server.dispatch.monitoring import is_combiner_missing, required_members
from ensemble_runtime.server.shm.arena import Arena, gateway_roles
from ensemble_runtime.server.shm.codes import FAILED, LOADING, READY, STARTING, WARMING
from ensemble_runtime.util.processes.lifetime import crash_hint, describe_exit, die_with_parent

logger = logging.getLogger(__name__)
_GATEWAY_GC_THRESHOLD = 700

COMBINER, FORK_SERVER = "combiner", "forge"  # released as metric labels
"""Roles other than the gateways'. A prediction process's role is its number."""
SPARE_FORK_SERVER = "spare-fork-server"
_STABLE_SECONDS = 10.0
"""A process that ran for this long is restarted at once; others with exponential backoff."""
_MAX_BACKOFF = 30.0
_MAX_CRITICAL_BACKOFF = 1.0
"""Maximum backoff for a process without which no request can be served."""


def run_child(parent: int, main: Callable[[], int], *, is_gateway: bool = False) -> None:
    """Run `main` in a forked child and exit with its code; never returns."""
    code = 1
    try:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        # Both signals may reach the whole process group while requests are in flight; the supervisor decides.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.signal(signal.SIGTERM, signal.SIG_DFL if is_gateway else signal.SIG_IGN)
        die_with_parent(parent)
        if is_gateway:  # request bodies in reference cycles must be freed soon
            gc.set_threshold(_GATEWAY_GC_THRESHOLD)
        code = main()
    except EnsembleError as error:
        logger.error("process failed", extra={"error": str(error)})
        code = error.exit_code
    except BaseException:
        logger.exception("process failed")
    finally:
        os._exit(code)


def startup_error(arena: Arena, cells: tuple[int, ...], status: int) -> EnsembleError:
    """Return the error for a prediction process that exited before it was ready, using its own message if any."""
    message = next((text for cell in cells if (text := arena.errors[cell].get())), "")
    code = os.waitstatus_to_exitcode(status)
    if message and code > 0:
        return error_from_exit_code(code, message)
    member = arena.config.cells[_last_loading_cell(arena, cells)].member
    return StartupError(f"the process of member '{member}' {describe_exit(code)} while starting{crash_hint(code)}")


def demote_crashed_engines(arena: Arena, cells: tuple[int, ...], status: int) -> bool:
    """Demote the engines that a process was trying when it exited, and return whether there were any."""
    demoted = {cell: engine for cell in cells if (engine := arena.tuning_caches[cell].demote_on_trial())}
    if not demoted:
        return False
    for cell, engine in demoted.items():
        logger.error(
            "member '%s': demoted engine '%s', because the process %s while it was trying that engine",
            *(arena.config.cells[cell].member, engine, describe_status(status)),
        )
    for cell in cells:
        arena.state[cell] = STARTING
        arena.errors[cell].set("")
    return True


def record_load_crash(arena: Arena, cells: tuple[int, ...], status: int) -> None:
    """Mark the cell whose loading crashed a process as failed, so that the health report names the right member."""
    cell = _last_loading_cell(arena, cells)
    if os.WIFSIGNALED(status) and arena.state[cell] in (LOADING, WARMING):
        arena.errors[cell].set(str(startup_error(arena, cells, status)))
        arena.state[cell] = FAILED


def failure_log_fields(arena: Arena, cells: tuple[int, ...]) -> dict[str, str]:
    """Return log fields with the error messages of a process's failed cells."""
    failed = [cell for cell in cells if arena.state[cell] == FAILED]
    found = dict.fromkeys(text for cell in failed if (text := arena.errors[cell].get()))
    return {"error": "; ".join(found)} if found else {}


def _last_loading_cell(arena: Arena, cells: tuple[int, ...]) -> int:
    """Return the cell that a process loaded last; cells are loaded sequentially."""
    begun = [cell for cell in cells if arena.state[cell] in (LOADING, WARMING)]
    return begun[-1] if begun else cells[0]


def error_from_exit_code(code: int, message: str) -> EnsembleError:
    """Reconstruct the error with which another process exited."""
    return next((k for k in EnsembleError.__subclasses__() if k.exit_code == code), StartupError)(message)


def describe_status(status: int) -> str:
    """Describe a wait status."""
    return describe_exit(os.waitstatus_to_exitcode(status))


def kill(pid: int) -> None:
    """Send SIGKILL to a process, if it still exists."""
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)


@dataclass(slots=True)
class ProcessRecord:
    """The process of one role: its pid (0: none), start time, and number of consecutive early exits."""

    pid: int = 0
    started_at: float = 0.0
    early_exits: int = 0
    due: float | None = 0.0
    """Time at which to start it; None if it is running or must not start."""
    fork_requested: bool = False
    """Whether a fork request is pending at the fork server."""
    stopped: float | None = None
    """Time at which a signal stopped it; None if it is not stopped."""

    def begin(self, pid: int) -> None:
        """Record that the process has started."""
        self.pid, self.started_at = pid, time.monotonic()
        self.due, self.fork_requested, self.stopped = None, False, None

    def end(self, *, irreplaceable: bool = False, min_backoff: float = 0.0) -> float:
        """Record an exit and schedule the restart; return the backoff in seconds.

        Args:
            irreplaceable: Whether no request can be served until the process is back.
            min_backoff: The shortest backoff in seconds.
        """
        now = time.monotonic()
        self.early_exits = 0 if now - self.started_at > _STABLE_SECONDS else self.early_exits + 1
        longest = _MAX_CRITICAL_BACKOFF if irreplaceable else _MAX_BACKOFF
        pause = 0.0 if self.early_exits <= 1 else min(longest, 0.1 * 2**self.early_exits)
        pause = max(pause, min_backoff)
        self.due = now + pause
        return pause


class UnannouncedExits:
    """Exit statuses of children that were reaped before the fork server announced their pid.

    They are kept only while a fork request is pending. Other unknown children are adopted orphans, such as the second
    process of a partition, and a later process could reuse their pid.
    """

    def __init__(self) -> None:
        self._statuses: dict[int, int] = {}

    def record(self, pid: int, status: int, records: Mapping[str, ProcessRecord]) -> None:
        """Record the exit of a process that has no role."""
        if _has_pending_fork(records):
            self._statuses[pid] = status

    def of(self, pid: int, records: Mapping[str, ProcessRecord]) -> int | None:
        """Return the exit status of a newly announced process; None if it is running."""
        status = self._statuses.pop(pid, None)
        if not _has_pending_fork(records):
            self.clear()
        return status

    def clear(self) -> None:
        """Drop all statuses, because no announcement is pending."""
        self._statuses.clear()


def _has_pending_fork(records: Mapping[str, ProcessRecord]) -> bool:
    return any(record.fork_requested for record in records.values())


def has_started(arena: Arena) -> bool:
    """Return whether every process has been ready, except cells of absent shards that the quorum does not need."""
    config, heartbeats = arena.config, arena.gateway_tables.heartbeats
    if len(heartbeats) > 1 and not all(heartbeat[0] for heartbeat in heartbeats):
        return False  # the first clients would all connect to one gateway
    if not arena.transforms.has_loaded(0):
        return False
    remotes = {remote.name for remote in config.remotes}
    served = set()
    for index, cell in enumerate(config.cells):
        if arena.state[index] == READY or arena.was_ready[index]:  # it may have lost its GPU since
            served.add(cell.member)
        elif cell.device not in remotes or arena.state[index] != FAILED:
            return False
    enough = sum(member.name in served and not member.shadow for member in config.members) >= required_members(config)
    return enough and not is_combiner_missing(arena)


def find_hung_processes(arena: Arena, records: Mapping[str, ProcessRecord], *, started: bool) -> Iterator[int]:
    """Yield the pids of processes that have been stopped, unresponsive, busy or starting for too long.

    Args:
        records: The processes by role.
        started: Whether the runtime has been ready once.

    Raises:
        StartupError: A member exceeded the startup timeout during the first start.
    """
    serving, now = arena.versions.read().current.config.serving, time.monotonic()
    patience = serving.patience
    for role, record in records.items():
        if record.pid and record.stopped and now - record.stopped > patience:
            logger.error("process is stopped and does not resume", extra={"role": role, "pid": record.pid})
            yield record.pid
    roles = gateway_roles(arena.geometry.gateways)
    for role, heartbeat in zip(roles, arena.gateway_tables.heartbeats, strict=True):
        # The liveness probe detects a single hung gateway; with several, another one would respond to it.
        if len(roles) > 1 and records[role].pid and _has_exceeded(heartbeat[0], patience):
            logger.error("gateway is unresponsive", extra={"role": role, "pid": records[role].pid})
            yield records[role].pid
    combiner = records[COMBINER].pid
    if combiner and _has_exceeded(arena.combiner_busy_since[0], patience):
        logger.error("combiner is unresponsive", extra={"pid": combiner})
        yield combiner
    for process, cells in enumerate(arena.geometry.processes):
        record = records[str(process)]
        if not record.pid:
            continue
        late = now - record.started_at > serving.startup_timeout_ms / 1000
        for cell in cells:
            name = arena.config.cells[cell].member
            if late and not started and arena.state[cell] != READY:
                limit = f"{serving.startup_timeout_ms / 1000:g} s (serving.startupTimeoutMs)"
                detail = f": {text}" if (text := arena.errors[cell].get()) else ""
                raise StartupError(f"member '{name}' was not ready within {limit}{detail}")
            if (late and arena.state[cell] < READY) or _has_exceeded(arena.batch_started[cell], patience):
                logger.error("cell is unresponsive", extra={"member": name, "pid": record.pid})
                yield record.pid
                break


def _has_exceeded(since: int, seconds: float) -> bool:
    """Return whether more than `seconds` have passed since `since` (CLOCK_MONOTONIC nanoseconds; 0: never)."""
    return bool(since) and time.monotonic_ns() - since > seconds * 1e9
