"""A gateway's connections to its transform workers, and the choice of a worker for each task."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from typing import NamedTuple, cast

from ensemble_runtime.dispatch.transforms.tasks import Job, Task, TaskState
from ensemble_runtime.shm.transform_channel import Command, FrameDecoder, Reply, encode_frame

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


class WorkerConnection(asyncio.Protocol):
    """The connection to one process of a transform worker."""

    _transport: asyncio.Transport

    def __init__(
        self,
        worker: int,
        pid: int,
        on_reply: Callable[[WorkerConnection, Reply], None],
        on_lost: Callable[[WorkerConnection], None],
    ) -> None:
        self.worker = worker
        self.pid = pid
        self.tasks: dict[int, Task] = {}
        """The tasks whose end the worker has not reported, by number."""
        self.is_lost = False
        self._on_reply = on_reply
        self._on_lost = on_lost
        self._decoder = FrameDecoder()
        self._outbox: list[Command] = []

    @property
    def is_preprocessing(self) -> bool:
        """Whether it has a task that has offered no row yet, or an abandoned one that may still be running."""
        return any(task.state is not TaskState.STREAMING for task in self.tasks.values())

    @property
    def is_retrying(self) -> bool:
        """Whether it has a task during which another worker has died."""
        return any(task.has_crashed for task in self.tasks.values())

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """See `asyncio.Protocol`."""
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        """See `asyncio.Protocol`."""
        for reply in self._decoder.feed(data):
            self._on_reply(self, cast(Reply, reply))

    def connection_lost(self, exc: Exception | None) -> None:
        """See `asyncio.Protocol`."""
        self.is_lost = True
        self._on_lost(self)

    def abort(self) -> None:
        """Close the connection of a process that has exited."""
        self._transport.abort()

    def send(self, command: Command) -> None:
        """Add a command to the next `flush`."""
        self._outbox.append(command)

    def flush(self) -> None:
        """Write the commands as one frame."""
        if self._outbox and not self._transport.is_closing():
            self._transport.writelines(encode_frame(self._outbox))
        self._outbox = []


Assignment = tuple[Task, WorkerConnection]


class TaskQueue:
    """The tasks that wait for a worker. Requests of equal priority take turns, item by item."""

    def __init__(self, *, is_one_at_a_time: bool = False) -> None:
        """With `is_one_at_a_time`, a worker gets a task only if it has none."""
        self._max_tasks = 1 if is_one_at_a_time else _MAX_TASKS
        self._jobs: dict[int, dict[Job, None]] = {}
        """By priority: an ordered set."""
        self._retries: deque[Task] = deque()

    @property
    def is_empty(self) -> bool:
        """Whether nothing waits for a worker."""
        return not self._jobs and not self._retries

    def add(self, job: Job) -> None:
        """Queue the unstarted tasks of a job."""
        self._jobs.setdefault(job.options.priority, {})[job] = None

    def remove(self, job: Job) -> None:
        """Remove a job, if it is queued."""
        jobs = self._jobs.get(job.options.priority, {})
        jobs.pop(job, None)
        if not jobs:
            self._jobs.pop(job.options.priority, None)

    def list_jobs(self) -> list[Job]:
        """Return the jobs that have unstarted tasks, in the order in which they are served."""
        jobs: list[Job] = []
        for priority in self._list_priorities():
            jobs += self._jobs[priority]
        return jobs

    def _list_priorities(self) -> list[int]:
        return sorted(self._jobs, key=lambda priority: (priority == 0, priority))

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

    def iterate_jobs(self) -> Iterator[Job]:
        """Yield the job that is served next, for as long as there is one. The caller takes a task from each."""
        while self._jobs:
            yield next(iter(self._jobs[self._list_priorities()[0]]))

    def _choose(self, workers: list[WorkerConnection]) -> tuple[Job, WorkerConnection] | None:
        """Return the first job whose next task can start, and the least loaded worker."""
        workers = [worker for worker in workers if len(worker.tasks) < self._max_tasks]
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
        return load.heavy < _MAX_HEAVY and load.splitting < _MAX_SPLITTING and load.tasks < self._max_tasks
