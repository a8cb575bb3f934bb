"""Runs one-shot commands of the runtime, which know devices and models, as subprocesses.

The control plane imports neither torch nor NVML: it asks `python -m ensemble_runtime` and reads JSON lines.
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
    """A command of the runtime failed; carries the exit code that the runtime gave."""

    def __init__(self, message: str, exit_code: int) -> None:
        super().__init__(message)
        self.exit_code = exit_code


def run_runtime_command(
    *arguments: str, document: object = None, tell: Callable[[str], None] | None = None
) -> Iterator[Any]:
    """Run `python -m ensemble_runtime ARGUMENTS` and give each line of its output, parsed, as it comes.

    The process ends with the iteration, also when that is broken off.

    Args:
        arguments: The command and its options.
        document: What the command is to read, in JSON; it goes through stdin, so that no file is left behind.
        tell: Is given each warning of a command that has not failed.

    Raises:
        RuntimeCommandError: The command failed; the message is its own.
    """
    command = [sys.executable, "-P", "-m", "ensemble_runtime", "--log-level", "WARNING", *arguments]
    if document is not None:
        command.append("/dev/stdin")
    with tempfile.TemporaryFile("w+") as errors:  # a file: a pipe would fill up while only stdout is read
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True)
        assert process.stdin is not None and process.stdout is not None
        try:
            with suppress(BrokenPipeError), process.stdin:  # it ended without reading; its exit code tells why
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
    """What a command has logged; between that a library may write what it likes."""
    for line in errors:
        with suppress(ValueError, KeyError, TypeError):
            yield json.loads(line)["message"]


def _extract_error(errors: str, code: int) -> str:
    """What the command said of its failure: all that follows its prefix, else its last line."""
    _, found, message = errors.rpartition(_ERROR_PREFIX)
    lines = errors.strip().splitlines()
    fallback = lines[-1] if lines else "no message"
    return message.strip() if found else f"the runtime ended with exit code {code}: {fallback}"


def _describe_subject(document: object) -> str:
    """What a command was about, where a signal ended it before it could say so."""
    asked = document if isinstance(document, dict) else {}
    members = asked.get("members") or ([asked["member"]] if "member" in asked else [])
    names = [*(f"member '{member['name']}'" for member in members), *asked.get("files", ())]
    return f"{' or '.join(map(str, names))}: " if names else ""
