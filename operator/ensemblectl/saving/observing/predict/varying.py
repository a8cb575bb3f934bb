"""Recognizes the parts of a result that describe the call, and not the record: timestamps, durations and IDs.

A part counts only if it has a key, and if its name or its value shows what it is. A score that varies is not one.
"""

from __future__ import annotations

import json
import re
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from types import FrameType
from typing import Any

import numpy as np

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.comparators import are_values_close
from ensemble_runtime.checks.json_leaves import list_json_leaves
from ensemblectl.saving.packing.user_code import is_user_source
from ensemblectl.saving.reading.plain_results import Result, is_json_result

Keys = tuple[str, ...]

# fmt: off
_DURATION_WORDS = frozenset((
    "duration", "elapsed", "fps", "latency", "millis", "milliseconds", "ms", "ns", "runtime", "s", "sec", "seconds",
    "secs", "throughput", "time", "times", "timing", "timings", "took", "uptime", "us",
))
_CALL_WORDS = _DURATION_WORDS | {
    "at", "cache", "cached", "calls", "correlation", "counter", "date", "datetime", "guid", "host", "hostname", "now",
    "pid", "request", "requests", "served", "timestamp", "trace", "ts", "uuid",
}
_PROCESS_WORDS = frozenset(("elapsed", "guid", "host", "hostname", "pid", "took", "uptime", "uuid"))
_LOADING_WORDS = frozenset(("init", "load", "startup", "warmup"))
# fmt: on
_GENERATED_ID = re.compile(r"(?=.*\d)[\w:.+-]{6,}")
_UUID_OR_TIME = re.compile(r".*([0-9a-f]{8}-?[0-9a-f]{4}-?[0-9a-f]{4}|\d\d:\d\d:\d\d).*", re.IGNORECASE)
_RECENT_SECONDS = 600
_MAX_TENSOR_VALUES = 64
_SLOW_LINES = 20
_LINE_SECONDS = 0.06
"""It changes a duration that is rounded to a tenth of a second."""


def _list_parts(result: Result) -> dict[Keys, list[Any]]:
    """Return the scalars under each sequence of keys. A large tensor is none of the things in question."""
    parts: dict[Keys, list[Any]] = {}
    for name, values in result.items():
        prefix = (name,) if result.is_named else ()
        if not is_json_result(values):
            parts[prefix] = values.ravel()[:_MAX_TENSOR_VALUES].tolist()
            continue
        for path, value in list_json_leaves(json.loads(values.item())):
            parts.setdefault((*prefix, *(key for key in path if isinstance(key, str))), []).append(value)
    return parts


def _list_words(keys: Keys) -> set[str]:
    return {word.lower() for key in keys for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", key)}


def find_varying_keys(result: Result, repeated: Result) -> list[Keys]:
    """Return the parts that differ between two calls of one function on one record, and that are not predictions."""
    return _select_differing(result, repeated, _describes_call)


def find_process_keys(result: Result, other: Result, copy_root: Path | None = None) -> list[Keys]:
    """Like `find_varying_keys`, for calls in two processes, of which the second may run in a private copy.

    Here a predicted `delivery_time` differs too, if a file or a value is missing, so far fewer names count.
    """

    def describes_process(keys: Keys, value: Any) -> bool:
        words = _list_words(keys)
        is_loading_time = bool(words & _LOADING_WORDS) and bool(words & _DURATION_WORDS)
        names_copy = copy_root is not None and str(copy_root) in str(value)
        return bool(words & _PROCESS_WORDS) or is_loading_time or names_copy or _is_now(value)

    return _select_differing(result, other, describes_process)


def _select_differing(result: Result, other: Result, is_excused: Callable[[Keys, Any], bool]) -> list[Keys]:
    parts = _list_parts(result)
    other_parts = _list_parts(other)
    varying = []
    for keys in filter(other_parts.get, parts):
        has_same_length = len(parts[keys]) == len(other_parts[keys])
        is_equal = has_same_length and all(map(_is_equal, parts[keys], other_parts[keys]))
        if keys and not is_equal and is_excused(keys, other_parts[keys][0]):
            varying.append(keys)
    # Something must remain to be compared.
    return varying if len(varying) < len(parts) else []


def _is_equal(value: Any, other: Any) -> bool:
    """A prediction with a name such as `time` may round differently, and must stay in the comparison."""
    if isinstance(value, float) and isinstance(other, float):
        return are_values_close(np.array(other), np.array(value), tolerances.REPEATED_CALL)
    return bool(value == other)


def _describes_call(keys: Keys, value: Any) -> bool:
    words = _list_words(keys)
    if words & _CALL_WORDS or _is_now(value):
        return True
    if not isinstance(value, str):
        return False
    return bool(_UUID_OR_TIME.fullmatch(value) or ("id" in words and _GENERATED_ID.fullmatch(value)))


def find_timestamps(result: Result) -> list[Keys]:
    """Return the parts that hold the present time. In whole seconds or minutes, a repetition would not show them."""
    parts = _list_parts(result)
    timestamps = []
    for keys, values in parts.items():
        if keys and values and all(map(_is_now, values)):
            timestamps.append(keys)
    return timestamps if len(timestamps) < len(parts) else []


def _is_now(value: Any) -> bool:
    if isinstance(value, str):
        moments = (datetime.now(UTC), datetime.now().astimezone())
        return any(re.search(f"{moment:%Y-%m-%d[T ]%H}:", value) for moment in moments)
    is_number = isinstance(value, int | float)
    return is_number and any(abs(value / unit - time.time()) < _RECENT_SECONDS for unit in (1, 1e3, 1e6, 1e9))


def list_durations(result: Result) -> list[Keys]:
    """Return the parts whose names suggest a duration."""
    return [keys for keys in _list_parts(result) if _list_words(keys) & _DURATION_WORDS]


@contextmanager
def slow_down() -> Iterator[None]:
    """Pause before the first lines of the user's code in the block, so that it measures another duration."""
    lines: set[tuple[object, int]] = set()

    def trace(frame: FrameType, event: str, _: Any) -> Callable[..., Any] | None:
        line = frame.f_code, frame.f_lineno
        if len(lines) >= _SLOW_LINES or not is_user_source(frame.f_code.co_filename):
            return None
        if event == "line" and line not in lines:
            lines.add(line)
            time.sleep(_LINE_SECONDS)
        return trace

    outer = sys.gettrace()
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(outer)
