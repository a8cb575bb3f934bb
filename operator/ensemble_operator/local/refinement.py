"""Measures full profiles while a server with a provisional plan is idle, so that its next start is fully planned.

Requests would distort a profile, so a member's result is kept only if the server used almost no CPU time meanwhile.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from ensemble_operator.local.planning import PlanningInput
from ensemble_operator.messages import note
from ensemble_operator.planner import Plan
from ensemble_operator.profiles.profile import Profile
from ensemble_operator.profiles.table import ProfileRequest
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import EnsembleError

IDLE_SECONDS = 30.0
"""Profiling starts once the server has been idle for this long."""
_MAX_IDLE_CORES = 0.05
"""The CPU use below which a server is idle. Its timers and health checks use some."""
_MIN_WINDOW_SECONDS = 1.0


def can_refine(prepared: PlanningInput, plan: Plan) -> bool:
    """Return whether members can be profiled beside the server: on CPUs that have memory for further copies."""
    needed = [
        point.memory_bytes
        for device, name, size in plan.cells
        for member in plan.problem.members
        if member.name == name and (point := member.profiles[device.type].at(size))
    ]
    has_memory = 2 * sum(needed) <= sum(device.memory_bytes for device in prepared.devices) / 2
    return has_memory and all(device.kind is DeviceKind.CPU for device in prepared.devices)


@contextmanager
def refine_when_idle(prepared: PlanningInput, group: int) -> Iterator[threading.Thread]:
    """Profile in a background thread until the context exits. `group` is the server's process group."""
    stop = threading.Event()
    thread = threading.Thread(target=_refine, args=(prepared, group, stop), daemon=True)
    thread.start()
    try:
        yield thread
    finally:
        stop.set()


def _refine(prepared: PlanningInput, group: int, stop: threading.Event) -> None:
    pending = list(prepared.provisional)
    try:
        while pending:
            activity = _Activity(group)
            if stop.wait(IDLE_SECONDS):
                return
            while pending and activity.is_idle() and _profile_undisturbed(prepared, pending[0], activity, stop):
                pending.pop(0)
        note("full profiles are cached; the next `ensemblectl up` plans with them")
    except (EnsembleError, OSError) as error:
        if not stop.wait(_MIN_WINDOW_SECONDS):  # Ctrl-C ends the profiling process first
            note(f"background profiling failed, and the provisional plan stays: {error}")


def _profile_undisturbed(
    prepared: PlanningInput, want: ProfileRequest, activity: _Activity, stop: threading.Event
) -> bool:
    """Measure and store one profile, unless the server becomes busy. Return whether it was stored."""
    points: list[Profile] = []
    for point in prepared.profiler.measure(want, background=True):
        if stop.is_set() or (activity.seconds >= _MIN_WINDOW_SECONDS and not activity.is_idle()):
            return False
        points.append(point)
    if stop.wait(max(0.0, _MIN_WINDOW_SECONDS - activity.seconds)) or not activity.is_idle():
        return False
    for point in points:
        prepared.profiler.store.save(point)
    return True


class _Activity:
    """Measures the CPU use of a process group over consecutive windows."""

    def __init__(self, group: int) -> None:
        self._group = group
        self._start, self._used = time.monotonic(), self._read_cpu_seconds()

    @property
    def seconds(self) -> float:
        """The length of the current window."""
        return time.monotonic() - self._start

    def is_idle(self) -> bool:
        """Return whether the group was idle. If so, start a new window, unless the current one is too short."""
        used, seconds = self._read_cpu_seconds(), self.seconds
        is_idle = used - self._used <= _MAX_IDLE_CORES * max(seconds, _MIN_WINDOW_SECONDS)
        if is_idle and seconds >= _MIN_WINDOW_SECONDS:
            self._start, self._used = time.monotonic(), used
        return is_idle

    def _read_cpu_seconds(self) -> float:
        ticks = 0
        for path in Path("/proc").glob("[0-9]*/stat"):
            with suppress(OSError):  # the process has exited
                fields = path.read_bytes().rpartition(b")")[2].split()
                if fields and int(fields[2]) == self._group:
                    ticks += int(fields[11]) + int(fields[12])  # user and system time
        return ticks / os.sysconf("SC_CLK_TCK")
