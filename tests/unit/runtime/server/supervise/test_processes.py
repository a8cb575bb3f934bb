"""The supervisor's records of its child processes."""

from __future__ import annotations

import signal
import time

import pytest

from ensemble_runtime.server.dispatch.monitoring import HealthReader
from ensemble_runtime.server.shm.arena import gateway_roles
from ensemble_runtime.server.shm.codes import FAILED, LOADING, READY, STARTING, WARMING
from ensemble_runtime.server.supervise.processes import (
    ProcessRecord,
    UnannouncedExits,
    find_hung_processes,
    record_load_crash,
    startup_error,
)
from support.stepped_pipeline import arena_of, make_config


@pytest.fixture(autouse=True)
def _frozen_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "monotonic", lambda: 1000.0)
    monkeypatch.setattr(time, "monotonic_ns", lambda: 1000 * 10**9)


def test_exit_before_fork_server_announcement_is_noticed() -> None:
    records, deaths = (
        {"0": ProcessRecord(fork_requested=True), "1": ProcessRecord(fork_requested=True)},
        UnannouncedExits(),
    )
    deaths.record(7, 9, records)
    for role, pid, status in (("0", 8, None), ("1", 7, 9)):
        records[role].begin(pid)
        assert deaths.of(pid, records) == status


def test_adopted_orphan_is_not_taken_for_a_later_process_of_its_pid() -> None:
    records, deaths = {"0": ProcessRecord(fork_requested=False)}, UnannouncedExits()
    deaths.record(7, 9, records)
    records["0"].fork_requested = True
    deaths.record(8, 9, records)  # not yet known to be an orphan
    records["0"].begin(7)
    assert deaths.of(7, records) is None
    records["0"].begin(8)
    assert deaths.of(8, records) is None


@pytest.mark.parametrize(("gateways", "found"), [(1, []), (2, [8])])
def test_gateway_with_stalled_loop_is_hung_if_there_are_several(gateways: int, found: list[int]) -> None:
    with arena_of(make_config(serving={"gateways": gateways, "memberTimeoutMs": 1000})) as (arena, _):
        records = {role: ProcessRecord() for role in ("combiner", "0", "1", "2", "3", *gateway_roles(gateways))}
        for pid, (role, beat) in enumerate(
            zip(gateway_roles(gateways), arena.gateway_tables.heartbeats, strict=True), 7
        ):
            records[role].begin(pid)
            beat[0] = time.monotonic_ns() - (2 * 10**9 if role == gateway_roles(gateways)[-1] else 0)
        assert [*find_hung_processes(arena, records, started=True)] == found


CRASH = "the process of member 'b' was killed by signal 11 (Segmentation fault) while starting: a library crashed in"


def test_load_crash_names_only_the_loading_member() -> None:
    """The process has loaded its first member and is loading the second."""
    with arena_of(make_config()) as (arena, _):
        arena.state[1], arena.state[2] = WARMING, LOADING
        assert str(startup_error(arena, (1, 2), signal.SIGSEGV)).startswith(CRASH)
        arena.state[0] = arena.state[3] = READY
        record_load_crash(arena, (1, 2), signal.SIGSEGV)
        assert list(arena.state) == [READY, WARMING, FAILED, READY]
        health = HealthReader(arena, needed=3).read()
        assert CRASH in health.reason and "export the model again" in health.reason


def test_crash_while_serving_is_not_a_model_error() -> None:
    with arena_of(make_config()) as (arena, _):
        arena.state[1] = arena.state[2] = READY
        record_load_crash(arena, (1, 2), signal.SIGSEGV)
        assert list(arena.state) == [STARTING, READY, READY, STARTING]


@pytest.mark.parametrize(("irreplaceable", "longest"), [(False, 30.0), (True, 1.0)])
def test_restart_backoff_grows_but_is_capped_for_irreplaceable_process(irreplaceable: bool, longest: float) -> None:
    record, pauses = ProcessRecord(), []
    for _ in range(12):
        record.begin(7)
        pauses.append(record.end(irreplaceable=irreplaceable))
        assert record.due == time.monotonic() + pauses[-1]
    assert pauses[:2] == [0.0, 0.4] and pauses[-1] == longest == max(pauses)
