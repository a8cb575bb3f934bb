"""Runs the subcommands of `ensemble-runtime` in a host, and reads their results and errors."""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from types import MappingProxyType, NoneType
from typing import Any, cast

from pydantic import TypeAdapter

from ensemble_runtime.commands.base import Command, Request, Result
from ensemble_runtime.config import Schema
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.util.memory_files import create_memory_file
from ensemble_runtime.util.processes.lifetime import crash_hint, describe_exit
from ensemblectl.clients.host.pool import HOSTS
from ensemblectl.clients.host.preloading import find_libraries
from ensemblectl.clients.host.process import HostedProcess, Interpreter
from ensemblectl.clients.host.protocol import ForkRequest

_ERROR_PREFIX = "ensemble-runtime: "
_STOP_SECONDS = 0.5

_default_python: Path | None = None


class RuntimeCommandError(EnsembleError):
    """A runtime command failed. The error carries the runtime's exit code."""

    def __init__(self, message: str, exit_code: int) -> None:
        super().__init__(message)
        self.exit_code = exit_code


def set_default_python(python: Path) -> None:
    """Run all later commands of this process in another interpreter."""
    global _default_python  # profiling threads need it too, so it is no context variable
    _default_python = python


@contextmanager
def start_subcommand(
    command: Command[Request, Any],
    request: Request,
    *arguments: str,
    output: int,
    log: int,
    python: Path | None = None,
    log_level: str = "WARNING",
    variables: Mapping[str, str] = MappingProxyType({}),
    stop_seconds: float = _STOP_SECONDS,
    is_last: bool = False,
) -> Iterator[HostedProcess]:
    """Start a subcommand, and stop it when the block ends.

    Args:
        output: The file descriptor for its standard output.
        log: The file descriptor for its standard error.
        variables: Additions to its environment.
        stop_seconds: The time between SIGTERM and SIGKILL.
        is_last: Whether no further subcommand is expected, so that the hosts can exit.
    """
    interpreter = Interpreter.from_process(python or _default_python)
    document = [] if request is None else ["/dev/stdin"]
    # The request may hold the user's rows. A file in memory cannot be left behind.
    with os.fdopen(create_memory_file("request"), "w") as stdin:
        json.dump(_dump_request(request), stdin)
        stdin.flush()
        fork_request = ForkRequest(
            arguments=["--log-level", log_level, *command.name.split(), *document, *arguments],
            variables=dict(variables),
            is_server=command.result is NoneType,
            ends_host=is_last,
        )
        process = HOSTS.fork(interpreter, find_libraries(command, request), fork_request, [stdin.fileno(), output, log])
        try:
            yield process
        finally:
            process.stop(stop_seconds)
            HOSTS.release(process)


def _dump_request(request: Schema | None) -> object:
    return None if request is None else request.model_dump(mode="json", by_alias=True)


def run_runtime_command(
    command: Command[Request, Result],
    request: Request,
    *arguments: str,
    python: Path | None = None,
    tell: Callable[[str], None] | None = None,
) -> Iterator[Result]:
    """Run a subcommand, and yield each of its results.

    The process is terminated when the iteration ends, even if it ends early.

    Args:
        arguments: The command's options.
        python: The interpreter; by default, that of `set_default_python`, or else this one.
        tell: Receives each warning of a command that succeeds.

    Raises:
        RuntimeCommandError: The command failed, with this message.
    """
    results = TypeAdapter(cast("type[Result]", command.result))
    reading, writing = os.pipe()
    # The errors go to a file, because a second pipe would fill up while only the results are read.
    with (
        os.fdopen(reading) as records,
        os.fdopen(writing, "w") as output,
        tempfile.TemporaryFile("w+", errors="replace") as errors,
    ):
        with start_subcommand(
            command, request, *arguments, output=writing, log=errors.fileno(), python=python
        ) as process:
            output.close()  # the results end when the subcommand closes its own copy
            for record in records:
                yield results.validate_python(json.loads(record))
            code = process.wait()
        assert code is not None
        errors.seek(0)
        if code < 0:
            raise RuntimeCommandError(
                f"{_describe_subject(_dump_request(request))}the runtime {describe_exit(code)}{crash_hint(code)}", 1
            )
        if code:
            raise RuntimeCommandError(extract_error(errors.read(), code), code)
        if tell is not None:
            for message in _parse_warnings(errors):
                tell(message)


def _parse_warnings(errors: Iterable[str]) -> Iterator[str]:
    """Yield the messages that a command logged, skipping other output of libraries."""
    for line in errors:
        with suppress(ValueError, KeyError, TypeError):
            yield json.loads(line)["message"]


def extract_error(errors: str, code: int) -> str:
    """Return the error message of a failed command, or else the last line of its stderr."""
    _, found, message = errors.rpartition(_ERROR_PREFIX)
    lines = errors.strip().splitlines()
    fallback = lines[-1] if lines else "no message"
    return message.strip() if found else f"the runtime ended with exit code {code}: {fallback}"


def _describe_subject(document: object) -> str:
    """Name the members or files that a command was processing when a signal killed it."""
    request = document if isinstance(document, dict) else {}
    members = request.get("members") or ([request["member"]] if "member" in request else [])
    names = [*(f"member '{member['name']}'" for member in members), *request.get("files", ())]
    return f"{' or '.join(map(str, names))}: " if names else ""
