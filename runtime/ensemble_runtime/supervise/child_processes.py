"""The supervisor's child processes: their first steps, how they are killed, and what their exit codes mean."""

from __future__ import annotations

import logging
import os
import signal
from collections.abc import Callable

from ensemble_runtime.errors import EnsembleError, StartupError
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import FAILED, LOADING, WARMING
from ensemble_runtime.util.process import crash_hint, describe_exit, die_with_parent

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
