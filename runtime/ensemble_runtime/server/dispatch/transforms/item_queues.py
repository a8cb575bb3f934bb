"""The queues in which an item waits: for memory, and then for a worker.

An item may be a scan of gigabytes, so a few at once could exhaust the memory of a pod, or leave small items no thread.
If its transforms have a memory budget, it takes three steps before it is queued for a worker:

1. A worker estimates its memory, from its header. Any worker does that beside its running items, so that an item which
   can never fit is rejected at once.
2. It waits in the gateway until the budget has that much free. Items are admitted by priority, and then in the order
   of their arrival. None overtakes one that does not fit, because a large item would starve.
3. It holds its reservation until it has ended and no worker has it any more. A worker may need minutes to notice that
   an item was cancelled, and a retry after a crash needs the memory again.

The sum of the reservations never exceeds the budget, which all workers of one gateway share. During an in-place update
that includes both sets of workers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from ensemble_runtime.server.dispatch.transforms.tasks import Job, JobQueue, Task, TaskState, WorkerConnection

_MAX_TASKS = 64
"""The items in one worker. Most of them only wait for their rows."""
_MAX_SPLITTING = 2
"""The items that one worker decodes at a time. The second hides the round trip to the gateway."""
_MAX_HEAVY = 3
"""A worker with this many heavy items gets no more items, which bounds its memory."""


class MemoryAdmission:
    """The items that wait for an estimate or for memory, and the reservations of those that were admitted."""

    def __init__(self, budget_bytes: int) -> None:
        self._budget_bytes = budget_bytes
        self._unestimated: list[Task] = []
        self._waiting: list[Task] = []
        self._admitted: list[Task] = []
        self.other_set: MemoryAdmission | None = None
        """The admission of the other set of workers."""

    def add_tasks(self, tasks: Iterable[Task]) -> None:
        """Queue the items of a new request for their estimates."""
        self._unestimated.extend(tasks)

    def assign_estimates(self, workers: Sequence[WorkerConnection]) -> Iterator[tuple[Task, WorkerConnection]]:
        """Remove and yield items, each with the worker that is to estimate it."""
        self._unestimated = _sort_live_tasks(self._unestimated)
        for worker in sorted(workers, key=lambda worker: len(worker.tasks)):
            if self._unestimated and _can_estimate(worker):
                yield self._unestimated.pop(0), worker

    def record_estimate(self, task: Task, memory_bytes: int) -> None:
        """Let an item wait for its memory. Its worker has rejected it if it exceeds the whole budget."""
        task.memory_bytes = memory_bytes
        task.state = TaskState.QUEUED
        self._waiting.append(task)

    def admit_tasks(self) -> Iterator[Task]:
        """Release the reservations that have ended, and yield the waiting items that fit now."""
        self._admitted = list(filter(_holds_memory, self._admitted))
        free_bytes = self._budget_bytes - sum(map(_get_memory_bytes, self._admitted))
        self._waiting = _sort_live_tasks(self._waiting)
        if self._waiting and self.other_set is not None:
            free_bytes -= self.other_set.count_claimed_bytes(before=self._waiting[0].job.arrival)
        while self._waiting and _get_memory_bytes(self._waiting[0]) <= free_bytes:
            task = self._waiting.pop(0)
            free_bytes -= _get_memory_bytes(task)
            self._admitted.append(task)
            yield task

    def count_claimed_bytes(self, before: float) -> int:
        """Return the reserved memory, with that of the next waiting item if it has arrived before some time."""
        earlier = [task for task in self._waiting[:1] if task.job.arrival < before]
        return sum(map(_get_memory_bytes, (*self._admitted, *earlier)))


def _holds_memory(task: Task) -> bool:
    return task.state is not TaskState.ENDED or task.worker is not None


def _get_memory_bytes(task: Task) -> int:
    assert task.memory_bytes is not None
    return task.memory_bytes


def _sort_live_tasks(tasks: Iterable[Task]) -> list[Task]:
    """Return the items that have not been cancelled, in the order in which they are served."""

    def rank_task(task: Task) -> tuple[bool, int, int]:
        priority = task.job.options.priority
        return priority == 0, priority, task.number

    return sorted((task for task in tasks if task.state is not TaskState.ENDED), key=rank_task)


def _can_estimate(worker: WorkerConnection) -> bool:
    """A worker holds the inputs of one estimate at a time, and an item that is retried has its worker to itself."""
    return not any(task.memory_bytes is None or task.has_crashed for task in worker.tasks.values())


class _Load(NamedTuple):
    """The load of a worker, in the order in which workers are compared."""

    heavy: int
    """Bulk items, and items with large inputs that are being split."""
    splitting: int
    tasks: int


Assignment = tuple[Task, WorkerConnection]


class TaskQueue:
    """The items that wait for a worker."""

    def __init__(self, jobs: JobQueue) -> None:
        self._jobs = jobs
        self._retries: deque[Task] = deque()

    @property
    def is_empty(self) -> bool:
        """Whether nothing waits for a worker."""
        return self._jobs.is_empty and not self._retries

    def add_retry(self, task: Task) -> None:
        """Queue a task whose worker died. It gets a worker to itself, so that it cannot crash other tasks again."""
        self._retries.append(task)

    def assign_retries(self, workers: list[WorkerConnection]) -> tuple[list[Assignment], list[WorkerConnection]]:
        """Remove and return the retries that can start, and the workers that are left for others, by their load."""
        assigned = []
        workers = [worker for worker in workers if not worker.is_retrying]
        workers.sort(key=lambda worker: len(worker.tasks))
        while self._retries and workers:
            if self._retries[0].state is TaskState.ENDED:
                self._retries.popleft()
                continue
            reserved = workers.pop(0)
            if reserved.tasks:  # it gets nothing new until it is empty
                break
            assigned.append((self._retries.popleft(), reserved))
        return assigned, workers

    def assign(self, workers: list[WorkerConnection]) -> Iterator[Assignment]:
        """Remove and yield items with their workers. The caller starts each one before it takes the next."""
        while not self._jobs.is_empty:
            choice = self._choose(workers)
            if choice is None:
                return
            job, worker = choice
            yield self._take_task(job), worker

    def _take_task(self, job: Job) -> Task:
        """Remove and return the next item of a queued job, whose turn then ends."""
        self._jobs.remove(job)
        task = job.unstarted.popleft()
        if job.unstarted:
            self._jobs.add(job)
        return task

    def _choose(self, workers: list[WorkerConnection]) -> tuple[Job, WorkerConnection] | None:
        """Return the first job whose next task can start, and the least loaded worker."""
        workers = [worker for worker in workers if len(worker.tasks) < _MAX_TASKS]
        loads = {worker: self._measure_load(worker) for worker in workers}
        available = [worker for worker in workers if self._has_capacity(loads[worker])]
        if not available:
            return None
        worker = min(available, key=loads.__getitem__)
        for job in self._jobs:
            # Two large items would need twice the memory, and leave small ones no thread.
            if not loads[worker].heavy or not job.unstarted[0].has_large_inputs:
                return job, worker
        return None

    def _measure_load(self, worker: WorkerConnection) -> _Load:
        splitting = [task for task in worker.tasks.values() if task.state is TaskState.SPLITTING]
        heavy = sum(task.is_bulk for task in worker.tasks.values()) + sum(task.has_large_inputs for task in splitting)
        return _Load(heavy, len(splitting), len(worker.tasks))

    def _has_capacity(self, load: _Load) -> bool:
        return load.heavy < _MAX_HEAVY and load.splitting < _MAX_SPLITTING and load.tasks < _MAX_TASKS
