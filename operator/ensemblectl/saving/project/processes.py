"""Runs a step in a new interpreter, in which the project's code may print, exit or crash."""

from __future__ import annotations

import logging
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import Connection
from typing import IO, Any, TypeVar

from ensemble_runtime.util.processes.child_process import ChildCrashError, ChildProcess, SpawnedChild
from ensemble_runtime.util.processes.thread_defaults import limit_openmp_spins
from ensemblectl.saving.errors import SaveError
from ensemblectl.util.messages import logger, note, show_notes

_Result = TypeVar("_Result")
_SHOWN_LINES = 60


class CrashError(SaveError):
    """The process of a step has died, or has failed for a reason that is not the project's."""


@dataclass(frozen=True)
class _Note:
    text: str


@contextmanager
def start_step(step: Callable[[Any], _Result], launcher: Sequence[str] = ()) -> Iterator[Callable[[object], _Result]]:
    """Start the interpreter of a function of this package, and yield the function that runs it once, like `run_step`.

    The interpreter imports this package meanwhile, which takes seconds. An interrupted step removes its draft. Whatever
    the project has started ends with the step.
    """
    work = partial(_run_with_notes, step)
    with (
        tempfile.TemporaryFile(prefix="ensemblectl-") as output,
        SpawnedChild(work, output=output, has_own_session=True, needs_cleanup=True, launcher=launcher) as child,
    ):
        yield partial(_await_result, child, output)


def run_step(step: Callable[[Any], _Result], argument: object, launcher: Sequence[str] = ()) -> _Result:
    """Return the result of a function of this package, and show its notes meanwhile.

    Raises:
        EnsembleError: The step has raised it.
        CrashError: It has ended in any other way.
    """
    with start_step(step, launcher) as run:
        return run(argument)


def _await_result(child: ChildProcess, output: IO[bytes], argument: object) -> Any:
    try:
        with child:
            child.send(argument)
            return _show_notes_until_result(child)
    except ChildCrashError as crash:
        output.seek(0)
        lines = output.read().decode(errors="replace").strip().splitlines()[-_SHOWN_LINES:]
        raise CrashError("\n".join([f"the process that runs the project {crash}", *lines])) from None


def _show_notes_until_result(child: ChildProcess) -> Any:
    while isinstance(message := child.receive(), _Note):
        with show_notes():
            note(message.text)
    return message


def _run_with_notes(step: Callable[[Any], object], pipe: Connection) -> object:
    logger.addHandler(_NoteSender(pipe))
    logger.setLevel(logging.INFO)
    logger.propagate = False
    limit_openmp_spins()
    return step(pipe.recv())


class _NoteSender(logging.Handler):
    def __init__(self, pipe: Connection) -> None:
        super().__init__()
        self._pipe = pipe

    def emit(self, record: logging.LogRecord) -> None:
        self._pipe.send(_Note(self.format(record).rstrip()))
