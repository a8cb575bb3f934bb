"""Runs one-shot commands of the runtime as subprocesses.

The control plane imports neither torch nor NVML. It runs `python -m ensemble_runtime` and reads JSON lines instead.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any

from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.util.process import crash_hint, describe_exit

_ERROR_PREFIX = "ensemble-runtime: "


class RuntimeCommandError(EnsembleError):
    """A runtime command failed. The error carries the runtime's exit code."""

    def __init__(self, message: str, exit_code: int) -> None:
        super().__init__(message)
        self.exit_code = exit_code


def run_runtime_command(
    *arguments: str, document: object = None, tell: Callable[[str], None] | None = None
) -> Iterator[Any]:
    """Run `python -m ensemble_runtime ARGUMENTS` and yield each parsed line of its output.

    The process is terminated when the iteration ends, even if it ends early.

    Args:
        arguments: The command and its options.
        document: The command's JSON input. It is passed through stdin, so that no file is left behind.
        tell: Receives each warning of a command that succeeds.

    Raises:
        RuntimeCommandError: The command failed, with this message.
    """
    command = [sys.executable, "-P", "-m", "ensemble_runtime", "--log-level", "WARNING", *arguments]
    if document is not None:
        command.append("/dev/stdin")
    with tempfile.TemporaryFile("w+") as errors:  # a pipe would fill up while only stdout is read
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True)
        assert process.stdin is not None and process.stdout is not None
        try:
            with suppress(BrokenPipeError), process.stdin:  # it exited without reading, and its exit code says why
                json.dump(document, process.stdin)
            for line in process.stdout:
                yield json.loads(line)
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
