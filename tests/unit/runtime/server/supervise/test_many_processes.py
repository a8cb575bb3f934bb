"""Startup scales to hundreds of prediction processes."""

from __future__ import annotations

import socket
import sys
from collections.abc import Callable

import pytest

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.server.cells.device_turns import DeviceLock
from ensemble_runtime.server.dispatch.sending import ProcessNotifier
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.doorbells import Doorbells
from ensemble_runtime.server.supervise.listeners import Listeners
from ensemble_runtime.server.supervise.supervisor import Supervisor
from support.stepped_pipeline import arena_of, make_config


def on_cores(cells: int) -> RuntimeConfig:
    devices = [{"name": f"s{i}", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1, "cores": [0]} for i in range(cells)]
    return make_config(members=["a"], devices=devices, cells=[(f"s{i}", "a", 2) for i in range(cells)])


@pytest.mark.timeout(20)
def test_slow_fork_server_does_not_block_supervisor() -> None:
    """It reads the next request only after forking, while each new process waits to be registered."""
    with arena_of(on_cores(600)) as (arena, _), socket.create_server(("127.0.0.1", 0)) as listener:
        supervisor = Supervisor(arena, {}, Listeners(listener), lambda *_: 0)
        records = {role: record for role, record in supervisor._records.items() if role.isdigit()}
        supervisor._records = records
        supervisor._channel, fork_server = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        supervisor._fork_server_ready = True
        with supervisor._channel, fork_server:
            for first in range(0, 600, 50):
                supervisor._start_due_processes()
                for process in range(first, first + 50):
                    assert fork_server.recv(64) == str(process).encode()
                    fork_server.send(f"{process} {1000 + process}".encode())
                supervisor._read_fork_server()
                assert list(arena.pids[: first + 50]) == list(range(1000, 1050 + first))


def steps(do: Callable[[], object]) -> int:
    """Return the number of function calls that it makes."""
    count = 0

    def note(frame: object, event: str, _: object) -> None:
        nonlocal count
        count += event in ("call", "c_call")

    sys.setprofile(note)
    try:
        do()
    finally:
        sys.setprofile(None)
    return count


@pytest.mark.parametrize(
    "part",
    [
        ProcessNotifier,
        lambda arena, doorbells: DeviceLock(arena, doorbells, 0, 0),
    ],
    ids=["gateway", "turns"],
)
def test_process_startup_cost_is_linear_in_members(
    part: Callable[[Arena, Doorbells], object],
) -> None:
    found = []
    for count in (25, 100):
        names = [f"m{i}" for i in range(count)]
        with arena_of(make_config(members=names, cells=[(s, name, 2) for s in ("s0", "s1") for name in names])) as (
            arena,
            doorbells,
        ):
            found.append(steps(lambda arena=arena, doorbells=doorbells: part(arena, doorbells)))
    assert found[1] < 6 * found[0]
