"""Items are admitted in order, and their reservations never exceed the budget."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import pytest

from ensemble_runtime.server.dispatch.port import RequestOptions
from ensemble_runtime.server.dispatch.transforms.item_queues import MemoryAdmission
from ensemble_runtime.server.dispatch.transforms.tasks import Task, TaskState

BUDGET = 100
WORKER: Any = object()


def make_task(number: int, priority: int = 0) -> Task:
    job: Any = SimpleNamespace(options=RequestOptions(priority=priority), arrival=number)
    return Task(number, job, 0, {})


def add_waiting(admission: MemoryAdmission, number: int, size: int, priority: int = 0) -> Task:
    task = make_task(number, priority)
    admission.record_estimate(task, size)
    return task


def test_small_item_does_not_overtake_a_large_one_without_a_priority() -> None:
    admission = MemoryAdmission(BUDGET)
    running = add_waiting(admission, 0, 60)
    small = add_waiting(admission, 2, 10)
    large = add_waiting(admission, 1, 90)
    assert list(admission.admit_tasks()) == [running]

    urgent = add_waiting(admission, 3, 10, priority=1)
    assert list(admission.admit_tasks()) == [urgent]

    running.state = urgent.state = TaskState.ENDED
    assert list(admission.admit_tasks()) == [large, small]


def test_cancelled_item_keeps_its_memory_while_a_worker_has_it() -> None:
    admission = MemoryAdmission(BUDGET)
    first = add_waiting(admission, 0, 60)
    second = add_waiting(admission, 1, 60)
    assert list(admission.admit_tasks()) == [first]

    first.state = TaskState.ENDED
    first.worker = WORKER
    assert not list(admission.admit_tasks())
    first.worker = None
    assert list(admission.admit_tasks()) == [second]


def test_busy_worker_estimates_one_item_at_a_time_unless_it_retries_one() -> None:
    running = make_task(0)
    running.memory_bytes = BUDGET
    worker: Any = SimpleNamespace(tasks={0: running})
    admission = MemoryAdmission(BUDGET)
    first, second = make_task(1), make_task(2)
    admission.add_tasks([first, second])
    assert list(admission.assign_estimates([worker])) == [(first, worker)]

    worker.tasks[1] = first
    assert not list(admission.assign_estimates([worker]))

    del worker.tasks[1]
    running.has_crashed = True
    assert not list(admission.assign_estimates([worker]))


@pytest.mark.parametrize("seed", range(20))
def test_budget_holds_and_every_item_is_admitted(seed: int) -> None:
    generator = random.Random(seed)
    admission = MemoryAdmission(BUDGET)
    waiting: list[Task] = []
    in_workers: list[Task] = []
    for number in range(400):
        if number < 100:
            waiting.append(add_waiting(admission, number, generator.randint(0, BUDGET), generator.randint(0, 2)))
        if waiting and generator.random() < 0.1:
            waiting.pop(generator.randrange(len(waiting))).state = TaskState.ENDED
        if in_workers:
            task = generator.choice(in_workers)
            if task.state is TaskState.ENDED:
                in_workers.remove(task)
                task.worker = None
            task.state = TaskState.ENDED

        for task in admission.admit_tasks():
            waiting.remove(task)
            in_workers.append(task)
            task.worker = WORKER
        assert sum(task.memory_bytes or 0 for task in in_workers) <= BUDGET
    assert not waiting


def test_two_sets_of_workers_share_the_budget_in_the_order_of_arrival() -> None:
    old, new = MemoryAdmission(BUDGET), MemoryAdmission(BUDGET)
    old.other_set, new.other_set = new, old
    running = add_waiting(old, 0, 60)
    waiting = add_waiting(old, 1, 60)
    later = add_waiting(new, 2, 30)
    assert list(old.admit_tasks()) == [running]
    assert not list(new.admit_tasks())

    running.state = TaskState.ENDED
    assert list(old.admit_tasks()) == [waiting]
    assert list(new.admit_tasks()) == [later]
