"""What the supervisor knows of its processes: whether all have started, and which of them hang."""

from __future__ import annotations

import logging
import os
import signal
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from ensemble_runtime.dispatch.monitoring import required_members
from ensemble_runtime.errors import EnsembleError, StartupError
from ensemble_runtime.shm.arena import SERVICES, Arena, gateway_roles
from ensemble_runtime.shm.codes import FAILED, LOADING, READY, WARMING
from ensemble_runtime.util.process import crash_hint, describe_exit, die_with_parent

# The supervisor's child processes: their first steps, how they are killed, and what their exit codes mean.


log = logging.getLogger(__name__)


def run_child(parent: int, main: Callable[[], int], *, is_gateway: bool = False) -> None:
    """Run a process's main function in it; never returns."""
    code = 1
    try:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        # Both signals may reach the whole process group while requests are in flight; the supervisor decides.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.signal(signal.SIGTERM, signal.SIG_DFL if is_gateway else signal.SIG_IGN)
        die_with_parent(parent)
        code = main()
    except EnsembleError as error:
        log.error("process failed", extra={"error": str(error)})
        code = error.exit_code
    except BaseException:
        log.exception("process failed")
    finally:
        os._exit(code)


def startup_error(arena: Arena, cells: tuple[int, ...], status: int) -> EnsembleError:
    """Why a prediction process ended before it was ready, with its own message if it left one."""
    message = next((text for cell in cells if (text := arena.errors[cell].get())), "")
    code = os.waitstatus_to_exitcode(status)
    if message and code > 0:
        return error_from_exit_code(code, message)
    member = arena.config.cells[_last_loading_cell(arena, cells)].member
    return StartupError(f"the process of member '{member}' {describe_exit(code)} while starting{crash_hint(code)}")


def record_load_crash(arena: Arena, cells: tuple[int, ...], status: int) -> None:
    """Let health say which member it is whose loading ended a process: the others of that may well start."""
    cell = _last_loading_cell(arena, cells)
    if os.WIFSIGNALED(status) and arena.state[cell] in (LOADING, WARMING):
        arena.errors[cell].set(str(startup_error(arena, cells, status)))
        arena.state[cell] = FAILED


def failure_log_fields(arena: Arena, cells: tuple[int, ...]) -> dict[str, str]:
    """For the log: what the cells of a process that gave up say of it."""
    failed = [cell for cell in cells if arena.state[cell] == FAILED]
    found = dict.fromkeys(text for cell in failed if (text := arena.errors[cell].get()))
    return {"error": "; ".join(found)} if found else {}


def _last_loading_cell(arena: Arena, cells: tuple[int, ...]) -> int:
    """The cell that a process loaded last; they are loaded one after the other."""
    begun = [cell for cell in cells if arena.state[cell] in (LOADING, WARMING)]
    return begun[-1] if begun else cells[0]


def error_from_exit_code(code: int, message: str) -> EnsembleError:
    """The error that another process ended with."""
    return next((k for k in EnsembleError.__subclasses__() if k.exit_code == code), StartupError)(message)


def describe_status(status: int) -> str:
    """A wait status in words."""
    return describe_exit(os.waitstatus_to_exitcode(status))


def kill(pid: int) -> None:
    """End a process, if it is still there."""
    try:
        os.kill(pid, signal.SIGKILL)
    except ProcessLookupError:
        return


COMBINER, FORK_SERVER = "combiner", "forge"  # as the metrics of the first release call them
"""Roles beside those of the gateways; that of a prediction process is its number."""

_STABLE_SECONDS = 10.0
"""A process that ran for so many seconds is restarted at once, others after a growing pause."""
_MAX_BACKOFF = 30.0
_MAX_CRITICAL_BACKOFF = 1.0
"""The same where nobody answers meanwhile."""


@dataclass(slots=True)
class ProcessRecord:
    """One role's process: its pid (0: none), its start, and how often in a row it ended soon after that."""

    pid: int = 0
    started_at: float = 0.0
    early_exits: int = 0
    due: float | None = 0.0
    """When to start it; None: it runs, or must not."""
    asked: bool = False
    """Whether the fork server was asked to fork it."""
    stopped: float | None = None
    """When a signal stopped it; None: it may run."""

    def begin(self, pid: int) -> None:
        """A process was started."""
        self.pid, self.started_at, self.due, self.asked, self.stopped = pid, time.monotonic(), None, False, None

    def end(self, *, irreplaceable: bool = False) -> float:
        """It has ended, and is due again after a pause; returns the pause in seconds.

        Args:
            irreplaceable: Whether nobody answers clients until it is there again.
        """
        now = time.monotonic()
        self.early_exits = 0 if now - self.started_at > _STABLE_SECONDS else self.early_exits + 1
        longest = _MAX_CRITICAL_BACKOFF if irreplaceable else _MAX_BACKOFF
        pause = 0.0 if self.early_exits <= 1 else min(longest, 0.1 * 2**self.early_exits)
        self.due = now + pause
        return pause


class UnannouncedExits:
    """Exits of children that were reaped before the fork server announced their pid.

    They are kept only while the fork server is asked for a process. Others are orphans that the supervisor has adopted,
    such as the process of a partition's second device: a later process could get the same pid.
    """

    def __init__(self) -> None:
        """Keep none yet."""
        self._statuses: dict[int, int] = {}

    def note(self, pid: int, status: int, records: Mapping[str, ProcessRecord]) -> None:
        """A process without a role has ended."""
        if _has_pending_fork(records):
            self._statuses[pid] = status

    def of(self, pid: int, records: Mapping[str, ProcessRecord]) -> int | None:
        """The exit status of a process that was announced now; None: it runs."""
        status = self._statuses.pop(pid, None)
        if not _has_pending_fork(records):
            self.forget()
        return status

    def forget(self) -> None:
        """The fork server is gone, and will announce nothing."""
        self._statuses.clear()


def _has_pending_fork(records: Mapping[str, ProcessRecord]) -> bool:
    return any(record.asked for record in records.values())


def has_started(arena: Arena) -> bool:
    """Whether all processes have been ready, but for the cells of absent shards that no answer needs."""
    config, heartbeats = arena.config, arena.gateway_tables.heartbeats
    if len(heartbeats) > 1 and not all(
        beat[0] for beat in heartbeats
    ):  # the first clients would all stay with the quickest
        return False
    remotes = {remote.name for remote in config.remotes}
    served = set()
    for index, cell in enumerate(config.cells):
        if arena.state[index] == READY or arena.served[index]:  # it may have lost its GPU since
            served.add(cell.member)
        elif cell.device not in remotes or arena.state[index] != FAILED:
            return False
    enough = sum(member.name in served and not member.shadow for member in config.members) >= required_members(config)
    return enough and bool(arena.service_pids[SERVICES.index(COMBINER)])


def find_hung_processes(arena: Arena, records: Mapping[str, ProcessRecord], *, started: bool) -> Iterator[int]:
    """Pids of processes that hang: stopped, deaf, computing, combining or starting for longer than is allowed.

    Args:
        arena: The ensemble's arena.
        records: By role.
        started: Whether everything has been ready once.

    Raises:
        StartupError: a member takes too long before anything was ready; it says which, and why if that is known.
    """
    serving, now = arena.config.serving, time.monotonic()
    patience = serving.patience
    for role, record in records.items():
        if record.pid and record.stopped and now - record.stopped > patience:
            log.error("process stays stopped", extra={"role": role, "pid": record.pid})
            yield record.pid
    roles = gateway_roles(arena.geometry.gateways)
    for role, beat in zip(roles, arena.gateway_tables.heartbeats, strict=True):
        # A lone one is told by whoever asks whether the server lives; of several, others would answer.
        if len(roles) > 1 and records[role].pid and _has_exceeded(beat[0], patience):
            log.error("gateway hangs", extra={"role": role, "pid": records[role].pid})
            yield records[role].pid
    combiner = records[COMBINER].pid
    if combiner and _has_exceeded(arena.combiner_busy_since[0], patience):
        log.error("combination hangs", extra={"pid": combiner})
        yield combiner
    for process, cells in enumerate(arena.geometry.processes):
        record = records[str(process)]
        late = now - record.started_at > serving.startup_timeout_ms / 1000
        for cell in cells if record.pid else ():
            name = arena.config.cells[cell].member
            if late and not started and arena.state[cell] != READY:
                limit = f"{serving.startup_timeout_ms / 1000:g} s (serving.startupTimeoutMs)"
                trouble = f": {text}" if (text := arena.errors[cell].get()) else ""
                raise StartupError(f"member '{name}' was not ready within {limit}{trouble}")
            if (late and arena.state[cell] < READY) or _has_exceeded(arena.batch_started[cell], patience):
                log.error("cell hangs", extra={"member": name, "pid": record.pid})
                yield record.pid
                break


def _has_exceeded(since: int, seconds: float) -> bool:
    """Whether something that began at `since` (CLOCK_MONOTONIC nanoseconds; 0: nothing) has lasted for longer."""
    return bool(since) and time.monotonic_ns() - since > seconds * 1e9
