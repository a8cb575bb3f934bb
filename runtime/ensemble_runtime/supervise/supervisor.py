"""The supervisor: starts the processes of an ensemble, watches them, restarts them, and cleans up after them.

It is the parent of them all, and they end when it does, however it ends. It imports no model library, so that a GPU's
process can be forked from it before torch has seen a device.
"""

from __future__ import annotations

import contextlib
import logging
import os
import select
import signal
import socket
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from ensemble_runtime.combine.combiner import run_combination
from ensemble_runtime.combine.rules.stacking import COMBINATION_MODEL
from ensemble_runtime.config import DeviceKind, Rule, RuntimeConfig
from ensemble_runtime.config.sharding import expand_config
from ensemble_runtime.devices.resources import retain_freed_memory
from ensemble_runtime.errors import StartupError
from ensemble_runtime.shm.arena import SERVICES, Arena
from ensemble_runtime.shm.codes import FAILED, STARTING
from ensemble_runtime.shm.doorbells import Doorbells
from ensemble_runtime.storage.cache import FetchedModel, fetch, fetch_member
from ensemble_runtime.supervise import fork_server, recovery
from ensemble_runtime.supervise.fork_server import SPARE
from ensemble_runtime.supervise.listeners import Listeners
from ensemble_runtime.supervise.processes import (
    COMBINER,
    FORK_SERVER,
    ProcessRecord,
    UnannouncedExits,
    describe_status,
    error_from_exit_code,
    failure_log_fields,
    find_hung_processes,
    has_started,
    kill,
    record_load_crash,
    run_child,
    startup_error,
)
from ensemble_runtime.supervise.recovery import GatewayGroup
from ensemble_runtime.util.process import adopt_orphans
from ensemble_runtime.workers.prediction_process import run_prediction
from ensemble_runtime.workers.remote.process import run_remote
from ensemble_runtime.workers.remote.wire import read_authorization

# What is made sure of before any process is started: the tokens, the model files.


def check_tokens(config: RuntimeConfig) -> None:
    """Find out now that the shards' token cannot be read, and not when it is needed."""
    for file in [remote.token_file for remote in config.remotes] + ([config.shard.token_file] if config.shard else []):
        read_authorization(file)


def fetch_models(config: RuntimeConfig, cache: Path) -> dict[str, FetchedModel]:
    """Fetch and check every model that a real device will load."""
    real = {device.name for device in config.devices if device.kind is not DeviceKind.SIMULATED}
    needed = {cell.member for cell in config.cells if cell.device in real}
    models = {m.name: fetch_member(m, cache) for m in config.members if m.name in needed}
    if config.combination.rule is Rule.STACKING and config.combination.model is not None:
        models[COMBINATION_MODEL] = fetch(config.combination.model, cache)
    return models


log = logging.getLogger(__name__)

GatewayMain = Callable[[Arena, Doorbells, Listeners, int], int]
"""Serves on these sockets until SIGTERM, as the gateway of this number; returns an exit code."""

_TICK = 0.2
_SHORT_TICK = 0.005
_MAX_EARLY_EXITS = 5
"""After so many early exits of a service before the first readiness the runtime gives up."""
_REGISTRATION_SECONDS = 5.0
"""Seconds that a prediction process waits until the supervisor has registered its pid."""
_REGISTRATION_POLL_SECONDS = 0.001


def run(config: RuntimeConfig, cache: Path, gateway: GatewayMain) -> int:
    """Serve an ensemble until SIGTERM or SIGINT.

    Args:
        config: The ensemble.
        cache: Folder for fetched models.
        gateway: What the gateway's process runs.

    Returns:
        0 after an orderly stop.

    Raises:
        EnsembleError: it could not start; nothing is left behind.
    """
    config = expand_config(config)
    check_tokens(config)
    listeners = Listeners.of(config)
    models = fetch_models(config, cache)  # held until the end: a process that is replaced loads its model again
    arena = Arena.create(config)
    retain_freed_memory()
    supervisor = Supervisor(arena, models, listeners, gateway)
    try:
        return supervisor.run()
    finally:
        supervisor.kill_all()


@dataclass(slots=True)
class Supervisor:
    """All processes of one ensemble."""

    arena: Arena
    models: Mapping[str, FetchedModel]
    listeners: Listeners
    gateway: GatewayMain
    doorbells: Doorbells = field(init=False)
    _records: dict[str, ProcessRecord] = field(init=False)
    _channel: socket.socket | None = None
    _spare_channel: socket.socket | None = None
    _fork_server_ready: bool = False
    _unannounced: UnannouncedExits = field(default_factory=UnannouncedExits)
    _port: int = field(init=False)
    _kinds: tuple[DeviceKind | None, ...] = field(init=False)
    """Of each prediction process's device; None: a remote."""
    _gateways: GatewayGroup = field(init=False)
    _unserved: bool = False
    """Whether some member has no worker now."""
    _stopping: bool = False
    _kill_at: float = 0.0

    def __post_init__(self) -> None:
        geometry = self.arena.geometry
        polling = geometry.polling(self.arena.config)
        self.doorbells = Doorbells.create(len(geometry.processes), geometry.gateways, polling)
        self._gateways = GatewayGroup(self.arena)
        self._port = self.listeners.main.getsockname()[1]
        kinds = {device.name: device.kind for device in self.arena.config.devices}
        self._kinds = tuple(kinds.get(self.arena.config.cells[cells[0]].device) for cells in geometry.processes)
        processes = range(len(geometry.processes))
        roles = [COMBINER, *self._gateways.roles, *map(str, processes)]
        if any(map(self._from_fork_server, processes)):
            roles = [FORK_SERVER, *roles, SPARE]
        self._records = {role: ProcessRecord() for role in roles}
        self.arena.starting[0] = 1

    @property
    def _started(self) -> bool:
        return not self.arena.starting[0]

    # -- the loop -----------------------------------------------------------------------------------------------------

    def run(self) -> int:
        """Start all processes and supervise them until a signal to stop."""
        adopt_orphans()
        wakeup, signals = socket.socketpair()
        wakeup.setblocking(False)
        signals.setblocking(False)
        signal.set_wakeup_fd(signals.fileno(), warn_on_full_buffer=False)
        for number in (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGUSR1):
            signal.signal(number, lambda *_: None)
        self.arena.service_pids[SERVICES.index("supervisor")] = os.getpid()
        while True:
            self._start_what_is_due()
            self._wait(wakeup)
            # Before exits are handled: a process that was ready once is started again.
            self._watch()
            self._reap()
            if self._gateways.died and not self._records[COMBINER].pid:
                self._gateways.orphan_requests(self.doorbells)
                self._records[COMBINER].due = 0.0
            if self._stopping and (not self._gateways.pids(self._records) or time.monotonic() > self._kill_at):
                return 0

    def _wait(self, wakeup: socket.socket) -> None:
        sources = select.poll()  # `select` knows only the first 1,024 descriptors
        for source in filter(None, (wakeup, self._channel)):
            sources.register(source, select.POLLIN)
        tick = _SHORT_TICK if self._unserved or not self._started else _TICK
        readable = {descriptor for descriptor, _ in sources.poll(tick * 1e3)}
        if wakeup.fileno() in readable:
            numbers = wakeup.recv(4096)
            if signal.SIGTERM in numbers or signal.SIGINT in numbers:
                self._stop()
            elif signal.SIGUSR1 in numbers:
                self._gateways.tell(self._records, signal.SIGUSR1)  # they ask their clients to reconnect elsewhere
        if self._channel and self._channel.fileno() in readable:
            self._read_fork_server()

    def _stop(self) -> None:
        if self._stopping:
            self._kill_at = 0.0
            return
        log.info("stopping")
        self._stopping = True
        self._kill_at = time.monotonic() + self.arena.config.serving.drain_ms / 1000 + 2
        self.listeners.close()
        self._gateways.tell(self._records, signal.SIGTERM)

    def kill_all(self) -> None:
        """End every process and wait until it is gone."""
        signal.set_wakeup_fd(-1)
        for record in self._records.values():
            if record.pid:
                kill(record.pid)
        deadline = time.monotonic() + 10
        while time.monotonic() < deadline:
            try:
                pid, _ = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if pid == 0:
                time.sleep(0.002)

    # -- starting -----------------------------------------------------------------------------------------------------

    def _from_fork_server(self, process: int) -> bool:
        """Whether the fork server forks a process: only on cores, as CUDA does not survive a fork."""
        return self._kinds[process] is DeviceKind.CPU

    def _start_what_is_due(self) -> None:
        if self._stopping:
            return
        now = time.monotonic()
        for role, record in self._records.items():
            if record.pid or record.due is None or record.due > now:
                continue
            if self._gateways.died and (role == COMBINER or role in self._gateways.died):
                continue
            if role == COMBINER:
                self._gateways.forget_unread(self._records)
            if role.isdigit() and self._from_fork_server(int(role)):
                if self._fork_server_ready and self._channel and not record.asked:
                    # It has died, and the next one is asked; or so many wait already that it is asked later.
                    with contextlib.suppress(OSError):
                        self._channel.send(role.encode(), socket.MSG_DONTWAIT)
                        record.asked = True
                continue
            if role == SPARE:
                # Not before: it would only delay the start.
                if self._started and self._fork_server_ready and self._channel and not record.asked:
                    with contextlib.suppress(OSError):
                        self._spare_channel = fork_server.request_spare(self._channel)
                        record.asked = True
                continue
            self._register(role, self._fork(role))

    def _register(self, role: str, pid: int) -> None:
        self._records[role].begin(pid)
        if role.isdigit():
            self.arena.pids[int(role)] = pid
        elif role not in (COMBINER, SPARE):  # the combiner writes its pid itself when it is ready
            self.arena.service_pids[self.arena.services.index(role)] = pid

    def _fork(self, role: str) -> int:
        theirs: socket.socket | None = None
        if role == FORK_SERVER:
            self._channel, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        parent = os.getpid()
        pid = os.fork()
        if pid == 0:
            if role not in self._gateways.roles:
                self.listeners.close()
            if role == FORK_SERVER and theirs is not None:
                run_child(
                    parent,
                    lambda: fork_server.run_fork_server(theirs, self._modules(), parent, self._become_worker(parent)),
                )
            if role == COMBINER:
                run_child(parent, lambda: run_combination(self.arena, self.doorbells.only(()), self.models))
            if role in self._gateways.roles:
                number = self._gateways.roles.index(role)
                serve = partial(self.gateway, self.arena, self.doorbells, self.listeners, number)
                run_child(parent, serve, is_gateway=True)
            self._become_worker(parent)(int(role))
        if theirs is not None:
            theirs.close()
        return pid

    def _become_worker(self, parent: int) -> Callable[[int], None]:
        def become(process: int) -> None:
            run_child(parent, lambda: self._predict(process))

        return become

    def _predict(self, process: int) -> int:
        # A process that a dying fork server left behind is never registered: another is started in its place.
        deadline = time.monotonic() + _REGISTRATION_SECONDS
        while self.arena.pids[process] != os.getpid():
            if time.monotonic() > deadline:
                raise StartupError("the supervisor does not know of this process")
            time.sleep(_REGISTRATION_POLL_SECONDS)
        doorbells = self.doorbells.only(self.arena.geometry.siblings(process))
        for model in self.models.values():
            model.release()
        if self._kinds[process] is None:
            return run_remote(self.arena, doorbells, process)
        return run_prediction(self.arena, doorbells, process, self.models)

    def _modules(self) -> tuple[str, ...]:
        config = self.arena.config
        on_cores = {device.name for device in config.devices if device.kind is DeviceKind.CPU}
        return fork_server.list_preload_modules(
            config, [cell.member for cell in config.cells if cell.device in on_cores]
        )

    def _read_fork_server(self) -> None:
        """All that it has to say: of hundreds of processes each waits to be registered."""
        while self._channel is not None:
            try:
                message = self._channel.recv(64, socket.MSG_DONTWAIT)
            except BlockingIOError:
                return
            except OSError:  # it died with a number unread
                message = b""
            if message == fork_server.READY:
                self._fork_server_ready = True
            elif message:
                role, pid = message.decode().split()
                self._register(role, int(pid))
                if (status := self._unannounced.of(int(pid), self._records)) is not None:
                    self._handle_exit(role, status)
            else:
                self._channel.close()
                self._channel = None

    # -- exits --------------------------------------------------------------------------------------------------------

    def _reap(self) -> None:
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED | os.WCONTINUED)
            except ChildProcessError:
                return
            if pid == 0:
                return
            role = next((role for role, record in self._records.items() if record.pid == pid), None)
            if os.WIFSTOPPED(status) or os.WIFCONTINUED(status):
                if role is not None:
                    self._records[role].stopped = time.monotonic() if os.WIFSTOPPED(status) else None
            elif role is None:
                self._unannounced.note(pid, status, self._records)
            else:
                self._handle_exit(role, status)

    def _handle_exit(self, role: str, status: int) -> None:
        record = self._records[role]
        record.pid = 0
        if role.isdigit():
            self._handle_worker_exit(int(role), status)
        elif role != SPARE:
            self.arena.service_pids[self.arena.services.index(role)] = 0
        if role == COMBINER:
            self.arena.combiner_busy_since[0] = 0
        if self._stopping:
            return
        pause = record.end(irreplaceable=role == COMBINER or self._gateways.roles == (role,))
        why = failure_log_fields(self.arena, self.arena.geometry.processes[int(role)]) if role.isdigit() else {}
        log.warning(
            "process ended", extra={"role": role, "status": describe_status(status), "restart_in": pause, **why}
        )
        if role == FORK_SERVER:
            self._handle_fork_server_exit()
        elif role in self._gateways.roles:
            self._handle_gateway_exit(role)
        if role == COMBINER and not self._started and (message := self.arena.combiner_error.get()):
            raise error_from_exit_code(os.waitstatus_to_exitcode(status), message)
        if record.early_exits >= _MAX_EARLY_EXITS and not self._started:
            raise StartupError(f"the {role} process {describe_status(status)} {record.early_exits} times in a row")

    def _handle_worker_exit(self, process: int, status: int) -> None:
        """Queue again what the process had in flight; before the first readiness an exit ends the runtime."""
        self.arena.pids[process] = 0
        self.arena.idle[process] = 0
        cells = self.arena.geometry.processes[process]
        if not self._started:
            raise startup_error(self.arena, cells, status)
        record_load_crash(self.arena, cells, status)
        for cell in cells:
            if self.arena.state[cell] != FAILED:
                self.arena.state[cell] = STARTING
            self.arena.batch_started[cell] = 0
            self.arena.restarts[cell] += 1
            recovery.requeue_in_flight(self.arena, self.doorbells, cell)

    def _handle_fork_server_exit(self) -> None:
        self._fork_server_ready = False
        if self._channel:
            self._channel.close()
            self._channel = None
        self._unannounced.forget()
        for record in self._records.values():
            record.asked = False
        spare = self._records[SPARE]
        if spare.pid:
            self._channel, self._fork_server_ready = self._spare_channel, True
            self._register(FORK_SERVER, spare.pid)
            spare.pid, spare.due = 0, 0.0
        elif self._spare_channel:  # its process, if there is one, is nobody's and ends
            self._spare_channel.close()
        self._spare_channel = None

    def _handle_gateway_exit(self, role: str) -> None:
        """End the combiner as well: a new one finds in the arena which rows are still in flight."""
        self._gateways.died.add(role)
        combiner = self._records[COMBINER]
        if combiner.pid:
            kill(combiner.pid)

    # -- supervision --------------------------------------------------------------------------------------------------

    def _watch(self) -> None:
        """Kill what hangs; skip abandoned entries of members without a worker; notice the first readiness."""
        for pid in find_hung_processes(self.arena, self._records, started=self._started):
            kill(pid)
        members = range(self.arena.geometry.members)
        self._unserved = sum(recovery.skip_abandoned(self.arena, self.doorbells, member) for member in members) > 0
        if not self._started and has_started(self.arena):
            self.arena.starting[0] = 0
            log.info("ready", extra={"port": self._port})
