"""The state and counters of the transform workers, in anonymous memory that forked processes share.

There are two sets of workers. The runtime starts with set 0. A version with other transform files starts the idle set,
and the previous one exits after its last request. No process ever loads the code of two versions.
"""

from __future__ import annotations

import mmap

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.call_outcomes import CallOutcome
from ensemble_runtime.models.engines.tuning_cache import CACHE_BYTES, TuningCache
from ensemble_runtime.server.shm.rings import BumpAllocator, SharedText

WORKER_SETS = 2
MEMBER_COUNTERS = 4
"""Batches, rows, nanoseconds and errors, as for a cell."""
CALL_COUNTERS = len(CallOutcome)
MAX_ESTIMATORS = 32
"""The classes of estimators without a member whose calls a worker counts."""

_ERROR_BYTES = 1024
_WORKER_BYTES = 4096


class TransformTable:
    """One entry for each transform worker. Comments name each array's writer."""

    def __init__(self, config: RuntimeConfig) -> None:
        self.count = config.transform_worker_count
        """The workers of one set."""
        self.workers = range(WORKER_SETS * self.count)
        count = len(self.workers)
        self._gateways = config.serving.gateway_count
        members = len(config.members)
        member_bytes = WORKER_SETS * (CACHE_BYTES + _WORKER_BYTES) + count * (MEMBER_COUNTERS + CALL_COUNTERS) * 8
        estimator_bytes = _WORKER_BYTES + MAX_ESTIMATORS * CALL_COUNTERS * 8
        size = (count + 2) * _WORKER_BYTES + members * member_bytes + count * estimator_bytes
        allocator = BumpAllocator(mmap.mmap(-1, size))
        # The supervisor.
        self.is_running = allocator.words(WORKER_SETS)
        """By set: 1 from its start until all its processes have exited."""
        self.stopping_since = allocator.words(1)
        """Since when the runtime stops regularly, so that the gateways' exit is no crash. Otherwise 0."""
        self.retired_since = allocator.words(WORKER_SETS)
        """By set: since when no version needs it, in CLOCK_MONOTONIC nanoseconds. Otherwise 0."""
        self.pids = allocator.words(count)
        self.restarts = allocator.words(count)
        self.killed_pids = allocator.words(count)
        """The last pid that SIGKILL or SIGTERM has ended. It is written before `pids` is cleared."""
        # The worker, and the supervisor after it has exited.
        self.ready = allocator.words(count)
        self.exits_since_ready = allocator.words(count)
        self.has_stopped_merging = allocator.words(WORKER_SETS)
        """By set: 1 after one of its workers has found that an item depends on the other items of its batch."""
        self.has_stopped_padding = allocator.words(WORKER_SETS)
        """By set: whether padding has changed the output of a live call."""
        self.switched_off = [allocator.words(members) for _ in range(WORKER_SETS)]
        """By set and member: 1 once all its calls run on the model's own method."""
        self.call_nanoseconds = [allocator.words(2 * members) for _ in range(WORKER_SETS)]
        """By set, in-process: for each member, the time of its own method and then its own, in the latest samples."""
        self.tuning_caches = [_allocate_caches(allocator, members) for _ in range(WORKER_SETS)]
        """By set and member: the engines of an ensemble that runs in-process."""
        self.group_since = allocator.words(count)
        """While several tasks run together: since when, in CLOCK_MONOTONIC nanoseconds. Otherwise 0."""
        # The worker.
        self.was_ready = allocator.words(count)
        self.items = allocator.words(count)
        self.rows = allocator.words(count)
        self.cpu_nanoseconds = allocator.words(count)
        self.errors = allocator.words(count)
        self.original_calls = allocator.words(count)
        self.call_counters = [allocator.words((members + MAX_ESTIMATORS) * CALL_COUNTERS) for _ in range(count)]
        """The calls with each `CallOutcome`, for one member after the other, and then for `estimator_names`."""
        self.estimator_names = [SharedText(allocator.bytes(_WORKER_BYTES)) for _ in range(count)]
        """The called classes of estimators without a member, separated by spaces. A worker only appends to them."""
        self.member_counters = [allocator.words(members * MEMBER_COUNTERS) for _ in range(count)]
        """In-process: the counters of each member, one after the other."""
        self.shares_calls = allocator.words(count)
        """Whether the tasks of saved record functions in one message run together."""
        self.has_only_models = allocator.words(count)
        """Whether a record runs no function of the user, so that it may run again after a crash."""
        self.held_tasks = allocator.words(count)
        self.task_records = allocator.words(count)
        """The most such tasks that the worker should hold, and the most records in one; see `Pace`."""
        self.task_nanoseconds = allocator.words(count)
        """The recent time of such a task."""
        self.wsgi_threads = allocator.words(count)
        """The threads that serve a WSGI app. It is 0 for any other program."""
        self.started_task = allocator.words(count)
        """The number of the latest such task that it has begun."""
        self.load_errors = [SharedText(allocator.bytes(_ERROR_BYTES)) for _ in range(count)]
        # The gateway.
        self.requests = allocator.words(self._gateways)
        """By gateway: the requests whose items it holds."""
        self.revoked_task = allocator.words(count)
        """The worker must not begin the tasks up to this number."""
        self.hung_pids = allocator.words(count)
        """The pid of a worker that ignores a cancellation, for the supervisor to kill."""

    def find_gateway(self, worker: int) -> int:
        """Return the gateway that a worker serves."""
        return worker % self.count % self._gateways

    def list_workers(self, gateway: int) -> list[int]:
        """Return the workers of both sets that serve a gateway."""
        return [worker for worker in self.workers if self.find_gateway(worker) == gateway]

    def find_set(self, worker: int) -> int:
        """Return the set to which a worker belongs."""
        return worker // self.count

    def list_set(self, worker_set: int) -> range:
        """Return the workers of a set."""
        return range(worker_set * self.count, (worker_set + 1) * self.count)

    def find_stop_time(self, worker_set: int) -> float | None:
        """Return the `time.monotonic` at which the regular stop of a set has begun, or None if it has not."""
        times = filter(None, (self.stopping_since[0], self.retired_since[worker_set]))
        return min((nanoseconds / 1e9 for nanoseconds in times), default=None)

    def has_loaded(self, worker_set: int) -> bool:
        """Return whether each worker of a set has been ready since the set was started."""
        return all(self.was_ready[worker] for worker in self.list_set(worker_set))


def _allocate_caches(allocator: BumpAllocator, count: int) -> list[TuningCache]:
    return [TuningCache(SharedText(allocator.bytes(CACHE_BYTES))) for _ in range(count)]


def format_transform_role(worker: int) -> str:
    """Return the name of a transform worker in logs and metrics."""
    return f"transform-{worker + 1}"
