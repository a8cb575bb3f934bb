"""Measures the stages of a server's start."""

from __future__ import annotations

import os
import time
from enum import StrEnum
from pathlib import Path

_START_TICKS_FIELD = 19
"""The position of `starttime` in /proc/PID/stat, after the command's name."""


class Stage(StrEnum):
    """The stages in their order. The values are keys of the JSON output."""

    IMPORTS = "imports"
    """Starting the interpreter, and importing ensemblectl."""
    PROFILING = "profiling"
    """Finding the devices, checking the members, and measuring the missing profiles."""
    PLANNING = "planning"
    RUNTIME = "runtime"
    """Fetching and hashing the model files, and importing their libraries."""
    LOADING = "loading"
    """Loading, warming up and verifying the members."""


class StartupTimer:
    """Divides the time since this process started into stages."""

    def __init__(self) -> None:
        self.seconds: dict[Stage, float] = {}
        self._last_end = _read_process_start()

    def end(self, stage: Stage) -> None:
        """Record that a stage has ended, unless that is recorded already."""
        if stage not in self.seconds:
            now = time.monotonic()
            self.seconds[stage] = now - self._last_end
            self._last_end = now

    def describe(self) -> str:
        """Return the total and the stages in one line."""
        stages = ", ".join(f"{stage} {seconds:.1f} s" for stage, seconds in self.seconds.items())
        return f"started in {sum(self.seconds.values()):.1f} s: {stages}"


def _read_process_start() -> float:
    """Return the time at which this process started, on the monotonic clock."""
    try:
        fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:  # not Linux, which device discovery reports
        return time.monotonic()
    started = int(fields[_START_TICKS_FIELD]) / os.sysconf("SC_CLK_TCK")
    age = time.clock_gettime(time.CLOCK_BOOTTIME) - started
    return time.monotonic() - age
