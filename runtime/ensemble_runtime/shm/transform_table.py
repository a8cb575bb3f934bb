"""The state and counters of the transform workers, in anonymous memory that forked processes share."""

from __future__ import annotations

import mmap

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.shm.rings import BumpAllocator, SharedText

_ERROR_BYTES = 1024
_PATH_BYTES = 4096
_WORKER_BYTES = 4096


class TransformTable:
    """One entry for each transform worker. Comments name each array's writer."""

    def __init__(self, config: RuntimeConfig) -> None:
        self.count = count = config.transform_worker_count
        self._gateways = config.serving.gateway_count
        allocator = BumpAllocator(mmap.mmap(-1, (count + 1) * _WORKER_BYTES + _PATH_BYTES + _ERROR_BYTES))
        # The supervisor.
        self.pids = allocator.words(count)
        self.restarts = allocator.words(count)
        self.results_path = SharedText(allocator.bytes(_PATH_BYTES))
        """The file with the results of `save`, from the moment at which the first gateway can check them."""
        # The worker, and the supervisor after it has exited.
        self.ready = allocator.words(count)
        self.exits_since_ready = allocator.words(count)
        # The worker.
        self.was_ready = allocator.words(count)
        self.items = allocator.words(count)
        self.rows = allocator.words(count)
        self.cpu_nanoseconds = allocator.words(count)
        self.errors = allocator.words(count)
        self.load_errors = [SharedText(allocator.bytes(_ERROR_BYTES)) for _ in range(count)]
        # The gateway.
        self.requests = allocator.words(self._gateways)
        """By gateway: the requests whose items it holds."""
        self.hung_pids = allocator.words(count)
        """The pid of a worker that ignores a cancellation, for the supervisor to kill."""
        self.has_checked_results = allocator.words(1)
        self.results_error = SharedText(allocator.bytes(_ERROR_BYTES))

    def find_gateway(self, worker: int) -> int:
        """Return the gateway that a worker serves."""
        return worker % self._gateways

    def list_workers(self, gateway: int) -> range:
        """Return the workers that serve a gateway."""
        return range(gateway, self.count, self._gateways)


def format_transform_role(worker: int) -> str:
    """Return the name of a transform worker in logs and metrics."""
    return f"transform-{worker + 1}"
