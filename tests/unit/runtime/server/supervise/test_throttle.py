"""The processes that load engines pause while requests wait, and never for good."""

import subprocess
import sys

import psutil
import pytest

from ensemble_runtime.server.supervise.throttle import MAX_PAUSED_SECONDS, PAUSE_FACTOR, LoadThrottle
from support.testbed.processes import wait_for

TICK = 0.25


@pytest.fixture
def loader():
    with subprocess.Popen([sys.executable, "-S", "-c", "input()"], stdin=subprocess.PIPE) as process:
        yield psutil.Process(process.pid)
        process.kill()


def list_pauses(throttle, pid, seconds, *, has_waiting_requests=True):
    pauses = []
    for tick in range(int(seconds / TICK)):
        throttle.step([pid], tick * TICK, has_waiting_requests=has_waiting_requests)
        pauses.append(pid in throttle.stopped_pids)
    return pauses


def test_idle_server_loads_at_full_speed(loader):
    assert not any(list_pauses(LoadThrottle(), loader.pid, 5, has_waiting_requests=False))


def test_busy_server_leaves_a_share_to_the_load_and_at_last_all(loader):
    pauses = list_pauses(LoadThrottle(), loader.pid, 3 * MAX_PAUSED_SECONDS)

    cycle = [False, *[True] * PAUSE_FACTOR]
    assert pauses[: 5 * len(cycle)] == 5 * cycle
    assert sum(pauses) * TICK == MAX_PAUSED_SECONDS


@pytest.mark.parametrize(("is_loading", "has_waiting_requests"), [(False, True), (True, False)])
def test_stopped_process_continues_once_it_no_longer_competes(loader, is_loading, has_waiting_requests):
    throttle = LoadThrottle()
    list_pauses(throttle, loader.pid, 2 * TICK)
    wait_for(lambda: loader.status() == psutil.STATUS_STOPPED, "the pause")

    throttle.step([loader.pid] if is_loading else [], 2 * TICK, has_waiting_requests=has_waiting_requests)

    wait_for(lambda: loader.status() != psutil.STATUS_STOPPED, "the end of the pause")
