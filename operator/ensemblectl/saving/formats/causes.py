"""Describes why an export has failed, with the line of the user's code at which it did."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Iterable

from ensemble_runtime.models.backends.checks import summarize_error
from ensemblectl.saving.formats.stored import CAUSE_CHARACTERS, UnsuitableError
from ensemblectl.saving.packing.user_code import is_user_module


def describe_failure(error: BaseException) -> str:
    """Return one line. The place of the fault is never shortened."""
    cause = str(error) if isinstance(error, UnsuitableError) else summarize_error(error)[:CAUSE_CHARACTERS]
    callers = []
    for frame, number in traceback.walk_tb(error.__traceback__):
        callers.append((frame.f_globals.get("__name__", ""), f"{frame.f_code.co_filename}:{number}"))
    return add_user_line(cause, reversed(callers))


def add_user_line(cause: str, callers: Iterable[tuple[str, str]]) -> str:
    """Add the first of the callers that is the user's code. Each is the name of a module, and a `file:line`."""
    for module, line in callers:
        if is_user_module(sys.modules.get(module)):
            return cause if line in cause else f"{cause} (from {line})"
    return cause
