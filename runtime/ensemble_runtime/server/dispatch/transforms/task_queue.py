"""Chooses a worker for each item."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

from ensemble_runtime.server.dispatch.transforms.tasks import Job, JobQueue, Task, TaskState, WorkerConnection

_MAX_TASKS = 64
"""The items in one worker. Most of them only wait for their rows."""
_MAX_SPLITTING = 2
"""The items that one worker decodes at a time. The second hides the round trip to the gateway."""
_MAX_HEAVY = 3
"""A worker with this many heavy items gets no more items, which bounds its memory."""


class _Load(NamedTuple):
    """The load of a worker, in the order in which workers are compared."""

    heavy: int
    """Bulk items, and items with large inputs that are being split."""
    splitting: int
    tasks: int


Assignment = tuple[Task, WorkerConnection]


class TaskQueue(JobQueue):
    """The items that wait for a worker."""

    def __init__(self) -> None:
        super().__init__()
        self._retries: deque[Task] = deque()

    @property
    def is_empty(self) -> bool:
        """See `JobQueue.is_empty`."""
        return super().is_empty and not self._retries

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
        while self._jobs:
            choice = self._choose(workers)
            if choice is None:
                return
            job, worker = choice
            yield self.take_task(job), worker

    def take_task(self, job: Job) -> Task:
        """Remove and return the next item of a queued job, whose turn then ends."""
        self.remove(job)
        task = job.unstarted.popleft()
        if job.unstarted:
            self.add(job)
        return task

    def _choose(self, workers: list[WorkerConnection]) -> tuple[Job, WorkerConnection] | None:
        """Return the first job whose next task can start, and the least loaded worker."""
        workers = [worker for worker in workers if len(worker.tasks) < _MAX_TASKS]
        loads = {worker: self._measure_load(worker) for worker in workers}
        available = [worker for worker in workers if self._has_capacity(loads[worker])]
        if not available:
            return None
        worker = min(available, key=loads.__getitem__)
        for priority in self._list_priorities():
            for job in self._jobs[priority]:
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
