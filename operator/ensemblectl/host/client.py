"""Runs the commands of the runtime as subprocesses, in a given interpreter.

The control plane imports neither torch nor NVML. It runs `python -m ensemble_runtime` and reads JSON lines instead.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from types import NoneType
from typing import Any, cast

from pydantic import TypeAdapter

from ensemble_runtime.commands.base import Command, Request, Result
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.util.process import crash_hint, describe_exit

_ERROR_PREFIX = "ensemble-runtime: "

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


def build_command_line(
    command: Command[Any, Any], *arguments: str, python: Path | None = None, log_level: str = "WARNING"
) -> list[str]:
    """Return the command line of a subcommand. It reads its request from stdin, so that no file is left behind."""
    program = [
        str(python or _default_python or sys.executable),
        "-P",
        "-m",
        "ensemble_runtime",
        "--log-level",
        log_level,
    ]
    document = [] if command.request is NoneType else ["/dev/stdin"]
    return [*program, *command.name.split(), *document, *arguments]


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
    line = build_command_line(command, *arguments, python=python)
    document = None if request is None else request.model_dump(mode="json", by_alias=True)
    results = TypeAdapter(cast("type[Result]", command.result))
    with tempfile.TemporaryFile("w+") as errors:  # a pipe would fill up while only stdout is read
        process = subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True)
        assert process.stdin is not None and process.stdout is not None
        try:
            with suppress(BrokenPipeError), process.stdin:  # it exited without reading, and its exit code says why
                json.dump(document, process.stdin)
            for record in process.stdout:
                yield results.validate_python(json.loads(record))
            code = process.wait()
        finally:
            process.terminate()
            process.wait()
            process.stdout.close()
        errors.seek(0)
        if code < 0:
            raise RuntimeCommandError(
                f"{_describe_subject(document)}the runtime {describe_exit(code)}{crash_hint(code)}", 1
            )
        if code:
            raise RuntimeCommandError(_extract_error(errors.read(), code), code)
        if tell is not None:
            for message in _parse_warnings(errors):
                tell(message)


def _parse_warnings(errors: Iterable[str]) -> Iterator[str]:
    """Yield the messages that a command logged, skipping other output of libraries."""
    for line in errors:
        with suppress(ValueError, KeyError, TypeError):
            yield json.loads(line)["message"]


def _extract_error(errors: str, code: int) -> str:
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
