"""The doorbells that a process keeps, and how they wake it."""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from ensemble_runtime.models.devices import resources
from ensemble_runtime.server.shm.arena import Geometry
from ensemble_runtime.server.shm.doorbells import Doorbell, Doorbells, ring, wait_for_ring, wait_for_ring_timeout
from support.stepped_pipeline import make_config


@pytest.fixture(params=["semaphore", "descriptor"])
def doorbell(request: pytest.FixtureRequest) -> Doorbell:
    return Doorbells.create(1, polling={0} if request.param == "descriptor" else ()).processes[0]


def test_process_keeps_only_descriptors_it_uses() -> None:
    doorbells = Doorbells.create(3, polling={0, 1})
    kept = doorbells.only({1, 2})
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(doorbells.descriptor(0))
    assert kept.processes == (-1, *doorbells.processes[1:])
    for doorbell in (*kept.processes[1:], *kept.turns, kept.combiner, *kept.gateways):
        ring(doorbell)
        wait_for_ring(doorbell)


def test_synchronous_workers_need_no_descriptor() -> None:
    before = _descriptors()
    few = Doorbells.create(1)
    opened = _descriptors() - before
    many = Doorbells.create(500)
    assert _descriptors() - before == 2 * opened
    assert len(few.processes) < len(many.processes)


@pytest.mark.parametrize(("quota", "spins"), [(0.5, False), (2.9, False), (3, True), (math.inf, True)])
def test_processes_spin_only_if_the_quota_has_a_core_for_each(quota, spins, monkeypatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(96)))
    monkeypatch.setattr(resources, "core_quota", lambda: quota)
    assert Doorbells.create(processes=1, gateways=1).spins is spins


def test_siblings_share_a_member() -> None:
    config = make_config(cells=[("s0", "a", 2), ("s1", "a", 3), ("s1", "b", 4), ("s2", "c", 2)])
    geometry = Geometry.of(config)
    assert [sorted(geometry.siblings(process)) for process in range(4)] == [[0, 1], [0, 1], [2], [3]]


def test_ring_before_wait_is_not_lost(doorbell: Doorbell) -> None:
    ring(doorbell)
    wait_for_ring(doorbell)
    assert not wait_for_ring_timeout(0.001, doorbell)


def test_repeated_rings_wake_once(doorbell: Doorbell) -> None:
    for _ in range(1000):
        ring(doorbell)
    assert wait_for_ring_timeout(10, doorbell)
    assert not wait_for_ring_timeout(0.001, doorbell)


@pytest.mark.parametrize("sleep", [wait_for_ring, lambda doorbell: wait_for_ring_timeout(math.inf, doorbell)])
def test_another_process_wakes_a_sleeper(doorbell: Doorbell, sleep: Callable[[Doorbell], object]) -> None:
    woken = threading.Event()
    sleeper = threading.Thread(target=lambda: (sleep(doorbell), woken.set()))
    sleeper.start()
    time.sleep(0.01)
    assert not woken.is_set()
    if not (pid := os.fork()):
        ring(doorbell)
        os._exit(0)
    os.waitpid(pid, 0)
    sleeper.join(10)
    assert woken.is_set()


def _descriptors() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))
