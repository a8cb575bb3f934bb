"""The choice of the processes that a request wakes."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence

import pytest

from ensemble_runtime.server.dispatch.sending import ProcessNotifier
from ensemble_runtime.server.shm.codes import BATCHES, BUSY_NANOSECONDS, ROWS
from support.stepped_pipeline import arena_of, make_config, rung


def wake(seconds: Mapping[str, float], running: Sequence[str] = ()) -> set[str]:
    """Return the cells that one request wakes. A cell is named by its member and device, as in ``a0``."""
    cells = [(f"s{name[1]}", name[0], 1) for name in seconds]
    devices = [{"name": f"s{i}", "kind": "Simulated", "type": kind, "memoryBytes": 1} for i, kind in enumerate("xxy")]
    with arena_of(make_config(members=sorted({name[0] for name in seconds}), cells=cells, devices=devices)) as (
        arena,
        doorbells,
    ):
        hosts = arena.geometry.hosts
        for cell, name in enumerate(seconds):
            if seconds[name]:
                arena.counters[cell, [BATCHES, ROWS, BUSY_NANOSECONDS]] = 1, 1, int(seconds[name] * 1e9)
            arena.idle[hosts[cell]] = name not in running
            arena.batch_started[cell] = time.monotonic_ns() if name in running else 0
        ProcessNotifier(arena, doorbells).ring(1)
        return {name for cell, name in enumerate(seconds) if rung(doorbells.processes[hosts[cell]])}


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [
        pytest.param({"a0": 9, "a1": 9, "b0": 1, "c0": 2}, {"a1", "b0", "c0"}, id="beside members without a choice"),
        pytest.param({"a0": 0, "a1": 0, "b0": 0}, {"a1", "b0"}, id="first request"),
        pytest.param({"a0": 1, "a1": 1, "b0": 2, "b1": 2, "c0": 9, "c1": 9}, {"c0", "a1", "b1"}, id="slowest alone"),
        pytest.param({"a0": 9, "a2": 1, "b2": 2}, {"a2", "b2"}, id="waiting for a fast device"),
        pytest.param({"a0": 9, "a1": 1, "b1": 2}, {"a0", "b1"}, id="outlier on an equal device"),
        pytest.param({"a0": 1e-5, "a1": 1e-5, "b0": 1e-5}, {"a0", "b0"}, id="fast members are not compared"),
    ],
)
def test_request_wakes_the_cells_that_finish_first(seconds: dict[str, float], expected: set[str]) -> None:
    assert wake(seconds) == expected


def test_idle_cell_on_a_busy_device_is_passed_over() -> None:
    assert wake({"a0": 1, "a1": 1, "b0": 1000}, running=["b0"]) == {"a1", "b0"}
