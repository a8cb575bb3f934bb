"""What the supervisor records of its child processes."""

from __future__ import annotations

import signal
import time

import pytest

from ensemble_runtime.dispatch.monitoring import HealthReader
from ensemble_runtime.shm.arena import gateway_roles
from ensemble_runtime.shm.codes import FAILED, LOADING, READY, STARTING, WARMING
from ensemble_runtime.supervise.processes import (
    ProcessRecord,
    UnannouncedExits,
    find_hung_processes,
    record_load_crash,
    startup_error,
)
from support.stepped_pipeline import arena_of, make_config


def test_a_process_that_dies_before_the_forge_has_told_of_it_is_dead() -> None:
    records, deaths = {"0": ProcessRecord(asked=True), "1": ProcessRecord(asked=True)}, UnannouncedExits()
    deaths.note(7, 9, records)
    for role, pid, status in (("0", 8, None), ("1", 7, 9)):
        records[role].begin(pid)
        assert deaths.of(pid, records) == status


def test_an_adopted_orphan_is_not_taken_for_a_later_process_of_its_pid() -> None:
    records, deaths = {"0": ProcessRecord(asked=False)}, UnannouncedExits()
    deaths.note(7, 9, records)
    records["0"].asked = True
    deaths.note(8, 9, records)  # not yet known to be an orphan
    records["0"].begin(7)
    assert deaths.of(7, records) is None
    records["0"].begin(8)
    assert deaths.of(8, records) is None


@pytest.mark.parametrize(("gateways", "found"), [(1, []), (2, [8])])
def test_of_several_gateways_one_whose_loop_stands_still_hangs(gateways: int, found: list[int]) -> None:
    with arena_of(make_config(serving={"gateways": gateways, "memberTimeoutMs": 1000})) as (arena, _):
        records = {role: ProcessRecord() for role in ("combiner", "0", "1", "2", "3", *gateway_roles(gateways))}
        for pid, (role, beat) in enumerate(
            zip(gateway_roles(gateways), arena.gateway_tables.heartbeats, strict=True), 7
        ):
            records[role].begin(pid)
            beat[0] = time.monotonic_ns() - (2 * 10**9 if role == gateway_roles(gateways)[-1] else 0)
        assert [*find_hung_processes(arena, records, started=True)] == found


CRASH = "the process of member 'b' was killed by signal 11 (Segmentation fault) while starting: a library crashed in"


def test_the_member_whose_loading_crashes_is_named_and_not_those_beside_it() -> None:
    """Of two members of one process the first is loaded, and the second is being so."""
    with arena_of(make_config()) as (arena, _):
        arena.state[1], arena.state[2] = WARMING, LOADING
        assert str(startup_error(arena, (1, 2), signal.SIGSEGV)).startswith(CRASH)
        arena.state[0] = arena.state[3] = READY
        record_load_crash(arena, (1, 2), signal.SIGSEGV)
        assert list(arena.state) == [READY, WARMING, FAILED, READY]
        health = HealthReader(arena, needed=3).read()
        assert CRASH in health.reason and "export the model anew" in health.reason


def test_a_process_that_dies_at_work_has_nothing_wrong_with_its_model() -> None:
    with arena_of(make_config()) as (arena, _):
        arena.state[1] = arena.state[2] = READY
        record_load_crash(arena, (1, 2), signal.SIGSEGV)
        assert list(arena.state) == [STARTING, READY, READY, STARTING]


@pytest.mark.parametrize(("irreplaceable", "longest"), [(False, 30.0), (True, 1.0)])
def test_a_process_that_keeps_dying_starts_ever_later_but_for_one_that_nobody_replaces(
    irreplaceable: bool, longest: float
) -> None:
    record, pauses = ProcessRecord(), []
    for _ in range(12):
        record.begin(7)
        pauses.append(record.end(irreplaceable=irreplaceable))
        assert record.due is not None and abs(record.due - time.monotonic() - pauses[-1]) < 1
    assert pauses[:2] == [0.0, 0.4] and pauses[-1] == longest == max(pauses)
