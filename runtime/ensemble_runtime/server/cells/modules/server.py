"""Passes the calls of all workers to the executor of one GPU, and replies to each."""

from __future__ import annotations

import logging
import pickle
import select
import time
from collections.abc import Mapping
from contextlib import suppress

from ensemble_runtime.config.verification import VerificationState
from ensemble_runtime.errors import DeviceUnavailableError, EnsembleError
from ensemble_runtime.models.backends.checks import classify_errors, summarize_error
from ensemble_runtime.models.devices.resources import limit_torch, trim_heap
from ensemble_runtime.models.modules.batches import Batch, Call
from ensemble_runtime.models.modules.executor import ModuleExecutor
from ensemble_runtime.models.modules.trees import Tree
from ensemble_runtime.programs.calls.module_loading import GPU, load_modules
from ensemble_runtime.server.cells.modules.channel import Channel, Reply, Request
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.codes import BATCHES, BUSY_NANOSECONDS, ERRORS, READY, ROWS, WARMING
from ensemble_runtime.util.logs import release_root_logger

logger = logging.getLogger(__name__)

_BUSY_POLL_SECONDS = 1e-4
"""No descriptor shows that a CUDA event has completed."""
_IDLE_POLL_MS = 200


class ModuleServer:
    """The loop of a GPU's process."""

    def __init__(self, arena: Arena, process: int) -> None:
        """Load and warm up the modules.

        Raises:
            EnsembleError: The program cannot be loaded, or a module fails on the program's own call.
        """
        self._arena = arena
        self._process = process
        self._link = arena.module_links[process]
        self._cells = {arena.config.cells[cell].member: cell for cell in arena.geometry.processes[process]}
        self._executor = ModuleExecutor(GPU, returns_to_host=True)
        self._channels: dict[int, Channel] = {}
        self._poll = select.poll()
        self._poll.register(self._link.listener, select.POLLIN)
        self._last_end_ns = 0
        self._link.backlog[0] = 0
        self._load()
        self._executor.on_batch = self._count_batch

    def _load(self) -> None:
        arena = self._arena
        version = arena.versions.read().current
        config = version.config
        with release_root_logger():
            modules = load_modules(config, version.models, self._cells)
        limit_torch(config, [config.cells[cell] for cell in self._cells.values()])
        for name, cell in self._cells.items():
            arena.state[cell] = WARMING
            member = config.members[arena.geometry.member_of[cell]]
            runner = modules[name].create_runner(member, config.cells[cell].batch_size)
            self._executor.add_runner(runner)
            with classify_errors(f"member '{name}'", EnsembleError):
                self._executor.warm_up((name,), modules[name].list_examples())
            self._publish_engines(name)
        trim_heap()

    def serve(self) -> None:
        """Serve until the process is killed.

        Raises:
            DeviceUnavailableError: A call has broken the CUDA context.
        """
        self._mark_ready()
        try:
            while True:
                self._read_requests()
                for call in self._executor.step():
                    self._reply(call, _make_picklable(call.results))
                self._acknowledge_version()
        except DeviceUnavailableError:
            for call in self._executor.list_started_calls():
                self._reply(call, None)
            raise

    def _mark_ready(self) -> None:
        arena = self._arena
        for name, cell in self._cells.items():
            if arena.config.verification is not None:  # the module is its own reference
                arena.tuning_caches[cell].set_verification(VerificationState.VERIFIED)
            arena.errors[cell].set("")
            arena.state[cell] = READY
            arena.was_ready[cell] = 1
            arena.exits_since_ready[cell] = 0
            logger.info("cell ready", extra={"member": name, "device": arena.config.cells[cell].device})

    def _read_requests(self) -> None:
        is_busy = self._executor.is_busy
        events = self._poll.poll(0 if is_busy else _IDLE_POLL_MS)
        if is_busy and not events:
            time.sleep(_BUSY_POLL_SECONDS)
        for descriptor, _ in events:
            if descriptor in self._channels:
                self._read_request(self._channels[descriptor])
            else:
                channel = Channel(self._link.accept())
                self._channels[channel.connection.fileno()] = channel
                self._poll.register(channel.connection, select.POLLIN)

    def _read_request(self, channel: Channel) -> None:
        try:
            request: Request = channel.receive()
        except OSError:
            self._poll.unregister(channel.connection)
            del self._channels[channel.connection.fileno()]
            channel.connection.close()
            return
        if not self._executor.is_busy:
            self._restart_hang_timer()
        self._link.backlog[0] += len(request.members)
        self._executor.submit(Call(*request, owner=channel))

    def _reply(self, call: Call, reply: Reply) -> None:
        self._link.backlog[0] -= len(call.members)
        with suppress(OSError):  # the worker has gone
            call.owner.send(reply)
        if not self._executor.is_busy:
            self._arena.batch_started[next(iter(self._cells.values()))] = 0

    def _restart_hang_timer(self) -> None:
        """The supervisor ends the whole process, so one cell's timer stands for all."""
        self._arena.batch_started[next(iter(self._cells.values()))] = time.monotonic_ns()

    def _count_batch(self, batch: Batch) -> None:
        now = time.monotonic_ns()
        nanoseconds = (now - max(batch.started_ns, self._last_end_ns)) // len(batch.outputs)
        self._last_end_ns = now
        self._restart_hang_timer()
        for name in batch.outputs:
            counters = self._arena.counters[self._cells[name]].data
            counters[BATCHES] += 1
            counters[ROWS] += batch.rows
            counters[BUSY_NANOSECONDS] += nanoseconds
            counters[ERRORS] += sum(isinstance(job.call.results[name], Exception) for job in batch.jobs)

    def _publish_engines(self, name: str) -> None:
        graphs = self._executor.runners[name].graphs
        if graphs is not None and graphs.used_bytes:
            self._arena.tuning_caches[self._cells[name]]["stream"] = "torch.stream.cuda-graph"

    def _acknowledge_version(self) -> None:
        """A version that changes in place has the same program; see `check_in_place`."""
        pending = self._arena.versions.read().pending
        if pending is not None:
            self._arena.versions.loaded[self._process] = pending.number


def _make_picklable(results: Mapping[str, Tree | Exception]) -> Reply:
    return {
        member: _copy_error(result) if isinstance(result, Exception) else result for member, result in results.items()
    }


def _copy_error(error: Exception) -> Exception:
    """Keep the class of an error, which the program may catch, unless it cannot travel."""
    try:
        copy: Exception = pickle.loads(pickle.dumps(error))  # noqa: S301  # this process has just written it
    except Exception:  # an exception's own methods may raise anything
        return RuntimeError(summarize_error(error))
    return copy
