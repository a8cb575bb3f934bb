"""Runs a step in a new interpreter, in which the project's code may print, exit or crash."""

from __future__ import annotations

import faulthandler
import logging
import os
import pickle
import pkgutil
import select
import signal
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

from ensemble_runtime.errors import EnsembleError
from ensemblectl.saving.errors import SaveError
from ensemblectl.util.messages import logger, note, show_notes

_Result = TypeVar("_Result")
_ARGUMENT = "argument.pickle"
_OUTCOME = "outcome.pickle"
_OUTPUT = "output.log"
_SHOWN_LINES = 60
_MAX_NOTE_BYTES = 2**16
_POLL_SECONDS = 0.1
_STOP_SECONDS = 10.0


class CrashError(SaveError):
    """The process of a step has died, or has failed for a reason that is not the project's."""


def run_step(step: Callable[[Any], _Result], argument: object) -> _Result:
    """Return the result of a function of this package, and show its notes meanwhile.

    Raises:
        EnsembleError: The step has raised it.
        CrashError: It has ended in any other way.
    """
    with tempfile.TemporaryDirectory(prefix="ensemblectl-") as name:
        folder = Path(name)
        (folder / _ARGUMENT).write_bytes(pickle.dumps(argument))
        status = _run_process(f"{step.__module__}:{step.__name__}", folder)
        if not (folder / _OUTCOME).exists():
            output = (folder / _OUTPUT).read_text(errors="replace").strip().splitlines()[-_SHOWN_LINES:]
            ending = f"was ended by {signal.Signals(-status).name}" if status < 0 else f"has exited with {status}"
            raise CrashError("\n".join([f"the process that runs the project {ending}", *output]))
        outcome: _Result = pickle.loads((folder / _OUTCOME).read_bytes())  # noqa: S301 - our own child has written it
    if isinstance(outcome, EnsembleError):
        raise outcome
    return outcome


def _run_process(step: str, folder: Path) -> int:
    reader, writer = os.pipe()
    command = [sys.executable, "-P", "-m", __name__, step, str(folder), str(writer)]
    with (folder / _OUTPUT).open("wb") as output, os.fdopen(reader, "rb"):
        try:
            process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=[writer],
                start_new_session=True,
            )
        finally:
            os.close(writer)
        try:
            _show_notes(process, reader)
            return process.wait()
        finally:
            _stop(process)


def _show_notes(process: subprocess.Popen[bytes], reader: int) -> None:
    """Relay them until the process exits. A fork of the project's code may keep the pipe open for longer."""
    while process.poll() is None:
        if not select.select([reader], [], [], _POLL_SECONDS)[0]:
            continue
        text = os.read(reader, _MAX_NOTE_BYTES).decode(errors="replace")
        if not text:
            return
        with show_notes():
            note(text.rstrip())


def _stop(process: subprocess.Popen[bytes]) -> None:
    """End the process, after it has removed its draft, and whatever the project has started."""
    process.send_signal(signal.SIGINT)
    with suppress(subprocess.TimeoutExpired):
        process.wait(_STOP_SECONDS)
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def _main(step: str, folder: Path, descriptor: int) -> None:
    faulthandler.enable(all_threads=False)
    os.set_inheritable(descriptor, False)
    logger.addHandler(logging.StreamHandler(open(descriptor, "w", encoding="utf-8")))  # noqa: SIM115 - until the exit
    logger.setLevel(logging.INFO)
    logger.propagate = False
    function = pkgutil.resolve_name(step)
    try:
        outcome = function(pickle.loads((folder / _ARGUMENT).read_bytes()))  # noqa: S301 - our parent has written it
    except EnsembleError as error:
        outcome = _simplify(error)
    (folder / _OUTCOME).write_bytes(pickle.dumps(outcome))


def _log_traceback(folder: Path) -> None:
    """Append the current exception to the output. The project's code may have replaced the standard streams."""
    with (folder / _OUTPUT).open("a", encoding="utf-8", errors="replace") as output:
        traceback.print_exc(file=output)


def _simplify(error: EnsembleError) -> EnsembleError:
    """Return an error that survives pickling, whatever arguments its class has."""
    is_plain = type(error).__init__ is Exception.__init__
    return type(error)(str(error)) if is_plain else SaveError(str(error))


if __name__ == "__main__":
    exit_code = 1
    step_folder = Path(sys.argv[2])  # the import of the project replaces `sys.argv`
    try:
        _main(sys.argv[1], step_folder, int(sys.argv[3]))
        exit_code = 0
    except BaseException:
        _log_traceback(step_folder)
    finally:
        os._exit(exit_code)  # the project may have left threads running
