"""The supervisor: starts, monitors and restarts the processes of an ensemble, and cleans up after them.

It is the parent of all of them, and they exit when it does. It imports no model library, so that a GPU process can be
forked from it before torch has initialised a device.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import secrets
import select
import signal
import socket
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from ensemble_runtime.config import DeviceKind, Member, ModelSource, RuntimeConfig
from ensemble_runtime.config.capacity.batch_sizes import PROVISIONAL_VARIABLE, Tuning
from ensemble_runtime.config.capacity.sharding import expand_config
from ensemble_runtime.config.explanation import BACKGROUND_KEY
from ensemble_runtime.config.runtime_config import PRIVATE_VARIABLE
from ensemble_runtime.config.serving import EXIT_SECONDS
from ensemble_runtime.config.transforms.apps import count_app_workers, get_graceful_seconds
from ensemble_runtime.config.transforms.functions import REPLICA_VARIABLE
from ensemble_runtime.config.transforms.spec import (
    find_functions_options,
    format_file_key,
    list_transform_files,
    runs_records,
)
from ensemble_runtime.config.verification import SAMPLES_KEY
from ensemble_runtime.data.storage.cache import FetchedModel, fetch, fetch_member
from ensemble_runtime.data.storage.named_libraries import list_named_libraries
from ensemble_runtime.data.versions.installed import REMEDY, REPORTED_VARIABLE
from ensemble_runtime.errors import StartupError
from ensemble_runtime.models.combine.rules.registry import COMBINATION_MODEL, check_rules
from ensemble_runtime.models.devices.resources import retain_freed_memory
from ensemble_runtime.models.devices.threads import limit_threads
from ensemble_runtime.models.members.loader import list_needless_modules, preload_modules
from ensemble_runtime.server.cells.modules.process import run_module_cells
from ensemble_runtime.server.cells.prediction_process import run_prediction
from ensemble_runtime.server.cells.remote.process import run_remote
from ensemble_runtime.server.cells.remote.wire import read_authorization
from ensemble_runtime.server.combiner import run_combination
from ensemble_runtime.server.shm.arena import SERVICES, Arena, fit_default_queue, gateway_roles
from ensemble_runtime.server.shm.codes import FAILED, READY, STARTING
from ensemble_runtime.server.shm.doorbells import Doorbells
from ensemble_runtime.server.shm.transform_table import WORKER_SETS, format_transform_role
from ensemble_runtime.server.supervise import fork_server, recovery
from ensemble_runtime.server.supervise.listeners import Listeners
from ensemble_runtime.server.supervise.preparation import fetch_background, fetch_samples
from ensemble_runtime.server.supervise.processes import (
    COMBINER,
    FORK_SERVER,
    SPARE_FORK_SERVER,
    ProcessRecord,
    UnannouncedExits,
    demote_crashed_engines,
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
from ensemble_runtime.server.supervise.program_server import ProgramServer
from ensemble_runtime.server.supervise.throttle import LoadThrottle
from ensemble_runtime.server.supervise.training_versions import (
    add_file_versions,
    check_required_versions,
    list_mismatches,
    list_model_sources,
)
from ensemble_runtime.server.supervise.transform_workers import (
    choose_min_backoff,
    demote_crashed_engine,
    find_hung_transform_workers,
    is_worker_needed,
    kill_children,
    list_ending_pids,
    list_loading_pids,
    read_load_error,
    reconcile_worker_sets,
    record_transform_exit,
)
from ensemble_runtime.server.supervise.updates import UpdateFile, Updater
from ensemble_runtime.util.processes.lifetime import adopt_orphans
from ensemble_runtime.util.processes.variables import apply_variables

logger = logging.getLogger(__name__)
GatewayMain = Callable[[Arena, Doorbells, Listeners, int], int]
"""Entry point of a gateway: serves on the sockets until SIGTERM, given its number, and returns an exit code."""
_TICK = 0.2
_SHORT_TICK = 0.005
_MAX_EARLY_EXITS = 5
"""Early exits of a service after which the first start fails."""
_REGISTRATION_SECONDS = 5.0
"""Seconds that a prediction process waits until the supervisor has registered its pid."""
_REGISTRATION_POLL_SECONDS = 0.001


def fetch_models(config: RuntimeConfig, cache: Path) -> dict[str, FetchedModel]:
    """Fetch and check every model that a real device will load, and the samples that they must reproduce."""
    real = {device.name for device in config.devices if device.kind is not DeviceKind.SIMULATED}
    needed = {cell.member for cell in config.cells if cell.device in real}
    models = {m.name: fetch_member(m, cache) for m in config.members if m.name in needed}
    if config.combination.model is not None:
        models[COMBINATION_MODEL] = fetch(config.combination.model, cache)
    if config.verification is not None and needed:
        models[SAMPLES_KEY] = fetch_samples(config.verification, cache)
    if config.explanation is not None:
        models[BACKGROUND_KEY] = fetch_background(config.explanation.background.source, config, cache)
    for key, source in list_transform_files(config.transforms).items():
        models[key] = fetch(source, cache)
    _check_versions(config, models)
    return models


def _check_versions(config: RuntimeConfig, models: dict[str, FetchedModel]) -> None:
    """Add the versions of training to `models`, and reject or log each unsupported difference."""
    unreported = {}
    for name, source in list_model_sources(config).items():
        is_known_to_parent = source.trained_with is not None or source.uri.startswith("file://")
        is_reported = REPORTED_VARIABLE in os.environ and is_known_to_parent
        if name in models and (source.require_versions or not is_reported):
            models[name] = add_file_versions(models[name])
            unreported[name] = source
    check_required_versions(config, models)
    for mismatch in list_mismatches(unreported, models):
        logger.warning("%s, so the predictions may be wrong; %s", mismatch, REMEDY)


def run(
    config: RuntimeConfig,
    cache: Path,
    gateway: GatewayMain,
    updates: Path | None = None,
    prepare_gateway: Callable[[], None] | None = None,
) -> int:
    """Serve an ensemble until SIGTERM or SIGINT.

    Args:
        cache: Folder for fetched models.
        gateway: Entry point of the gateway processes.
        updates: A file to watch for in-place updates; see `config.rollouts.updates`.
        prepare_gateway: Called before the first gateway is forked, while the first children load their libraries.

    Returns:
        0 after a graceful shutdown.

    Raises:
        EnsembleError: The runtime could not start; no process is left behind.
    """
    os.environ[REPLICA_VARIABLE] = secrets.token_hex(8)
    config = fit_default_queue(config)
    tuning = Tuning(os.environ.get(PROVISIONAL_VARIABLE))
    changes_in_place = updates is not None or tuning is not Tuning.BEFORE_SERVING
    updater = Updater(UpdateFile(updates, config), cache) if changes_in_place else None
    config = expand_config(config if updater is None else updater.config)
    check_rules(config)
    if functions := find_functions_options(config):  # the processes of Python members inherit the variables
        apply_variables(functions.variables, functions.required_variables)
    for peer in (*config.remotes, config.shard):
        if peer is not None:
            read_authorization(peer.token_file)  # fail at startup, rather than on first use
    listeners = Listeners.of(config)
    models = fetch_models(config, cache)  # kept until the end: a restarted process loads its model again
    arena = Arena.create(config, tuning)
    retain_freed_memory()
    supervisor = Supervisor(arena, models, listeners, gateway, updater, prepare_gateway)
    try:
        return supervisor.run()
    finally:
        supervisor.kill_all()


def _await_registration(pids: memoryview, index: int) -> None:
    """Wait until the supervisor has recorded this process's pid.

    A process forked by a dying fork server is never registered; another one replaces it.
    """
    deadline = time.monotonic() + _REGISTRATION_SECONDS
    while pids[index] != os.getpid():
        if time.monotonic() > deadline:
            raise StartupError("the supervisor does not know of this process")
        time.sleep(_REGISTRATION_POLL_SECONDS)


class Supervisor:
    """Starts, monitors and restarts all processes of one ensemble."""

    def __init__(
        self,
        arena: Arena,
        models: Mapping[str, FetchedModel],
        listeners: Listeners,
        gateway: GatewayMain,
        updater: Updater | None = None,
        prepare_gateway: Callable[[], None] | None = None,
    ) -> None:
        config, geometry = arena.config, arena.geometry
        self.arena, self.models, self.listeners, self.gateway, self.updater = arena, models, listeners, gateway, updater
        self._prepare_gateway = prepare_gateway
        self.doorbells = Doorbells.create(
            len(geometry.processes), geometry.gateways, geometry.polling(config), arena.transforms.count
        )
        self._port = listeners.main.getsockname()[1]
        kinds = {device.name: device.kind for device in config.devices}
        self._kinds = [kinds.get(config.cells[cells[0]].device) for cells in geometry.processes]
        """Device kind of each prediction process; None for a remote."""
        self._gateways = gateway_roles(geometry.gateways)
        self._dead_gateways: set[str] = set()
        """Their part of the request table must not be used until the combiner has exited too."""
        processes = range(len(geometry.processes))
        self._transform_workers = {format_transform_role(worker): worker for worker in arena.transforms.workers}
        forks_workers = runs_records(config) and not config.has_gpu_workers  # CUDA does not survive a fork
        self._program_servers = list(map(ProgramServer, range(WORKER_SETS))) if forks_workers else []
        self._forks_replacements = count_app_workers(config) is None
        """An app may have replaced its files, so a worker that replaces another imports it again, as in gunicorn."""
        programs = [server.role for server in self._program_servers]
        roles = [*programs, COMBINER, *map(str, processes), *self._transform_workers, *self._gateways]
        self._uses_fork_server = any(map(self._from_fork_server, processes)) and not config.is_in_process
        if self._uses_fork_server:
            roles = [FORK_SERVER, *roles, SPARE_FORK_SERVER]
        self._records = {role: ProcessRecord() for role in roles}
        if config.is_in_process:  # the transform workers compute the members, and no row enters the arena
            for role in (COMBINER, *map(str, processes)):
                self._records[role].due = None
        self._channel: socket.socket | None = None
        self._spare_channel: socket.socket | None = None
        self._fork_server_ready = False
        self._unannounced = UnannouncedExits()
        self._throttle = LoadThrottle()
        self._unserved = False
        """Whether some member has no cell now."""
        self._stopping, self._kill_at = False, 0.0
        self._kill_workers_at = math.inf
        arena.starting[0] = 1
        if updater is None:
            arena.versions.set_first_models(models)
        else:
            updater.attach(arena, self.doorbells, models, listeners.close)

    @property
    def _started(self) -> bool:
        return not self.arena.starting[0]

    # -- the loop -----------------------------------------------------------------------------------------------------

    def run(self) -> int:
        """Start all processes and supervise them until a signal to stop."""
        if not adopt_orphans():
            # The fork server's children could not be supervised, so each process imports its libraries itself.
            self._uses_fork_server = False
            self._records.pop(FORK_SERVER, None)
            self._records.pop(SPARE_FORK_SERVER, None)
            while self._program_servers:
                del self._records[self._program_servers.pop().role]
        wakeup, signals = socket.socketpair()
        wakeup.setblocking(False)
        signals.setblocking(False)
        signal.set_wakeup_fd(signals.fileno(), warn_on_full_buffer=False)
        for number in (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGUSR1):
            signal.signal(number, lambda *_: None)
        self.arena.service_pids[SERVICES.index("supervisor")] = os.getpid()
        while True:
            reconcile_worker_sets(self.arena, self._records, self._program_servers)
            self._start_due_processes()
            self._wait(wakeup)
            # Before exits are handled: a process that was ready once is started again.
            self._watch()
            self._reap()
            if self.updater is not None and self._started and not self._stopping:
                self.updater.step()
                self._throttle_tuning(self.updater.tuning_worker_set)
            if self._dead_gateways and not self._records[COMBINER].pid and not self._list_orphaned_pids():
                self._recover_dead_gateways()
            if self._stopping and self._has_stopped():
                return 0

    def _throttle_tuning(self, worker_set: int | None) -> None:
        """The only client of a private server keeps it busy, and waits for the end of all its requests."""
        pids = []
        if worker_set is not None and PRIVATE_VARIABLE not in os.environ:
            pids = list_loading_pids(self.arena, worker_set, self._records, self._program_servers)
        table = self.arena.transforms
        self._throttle.step(pids, time.monotonic(), has_waiting_requests=sum(table.requests) > table.count)

    def _has_stopped(self) -> bool:
        """Return whether the gateways have drained, and the saved functions have ended, or their time is over."""
        now = time.monotonic()
        if self._gateway_pids() and now <= self._kill_at:
            return False
        self._signal_gateways(signal.SIGKILL)  # a worker ends when its connection closes
        graceful_end = self.arena.transforms.stopping_since[0] / 1e9 + get_graceful_seconds(self.arena.config)
        self._kill_workers_at = min(self._kill_workers_at, max(now, graceful_end) + EXIT_SECONDS)
        return not list_ending_pids(self.arena, self.arena.transforms.workers) or now > self._kill_workers_at

    def _wait(self, wakeup: socket.socket) -> None:
        sources = select.poll()  # `select` supports only the first 1,024 descriptors
        channels = [server.channel for server in self._program_servers]
        for source in filter(None, (wakeup, self._channel, *channels)):
            sources.register(source, select.POLLIN)
        tick = _SHORT_TICK if self._unserved or not self._started else _TICK
        readable = {descriptor for descriptor, _ in sources.poll(tick * 1e3)}
        if wakeup.fileno() in readable:
            numbers = wakeup.recv(4096)
            if signal.SIGTERM in numbers or signal.SIGINT in numbers:
                self._stop()
            elif signal.SIGUSR1 in numbers:
                self._signal_gateways(signal.SIGUSR1)  # they make their clients reconnect elsewhere
        if self._channel and self._channel.fileno() in readable:
            self._read_fork_server()
        for server in self._program_servers:
            if server.channel.fileno() in readable:
                self._read_program_server(server)

    def _stop(self) -> None:
        if self._stopping:
            self._kill_at = 0.0
            self._kill_workers_at = 0.0
            return
        logger.info("stopping")
        self._stopping = True
        self.arena.transforms.stopping_since[0] = time.monotonic_ns()
        self._kill_at = time.monotonic() + self.arena.config.serving.drain_ms / 1000 + 2
        self.listeners.close()
        self._signal_gateways(signal.SIGTERM)

    def _gateway_pids(self) -> list[int]:
        return [pid for role in self._gateways if (pid := self._records[role].pid)]

    def _list_orphaned_pids(self) -> list[int]:
        """Return the transform workers of dead gateways. They may still write rows that a new gateway would lease."""
        return [record.pid for role, record in self._records.items() if record.pid and self._has_dead_gateway(role)]

    def _has_dead_gateway(self, role: str) -> bool:
        if role not in self._transform_workers:
            return False
        return self._gateways[self.arena.transforms.find_gateway(self._transform_workers[role])] in self._dead_gateways

    def _signal_gateways(self, number: int) -> None:
        for pid in self._gateway_pids():
            os.kill(pid, number)

    def kill_all(self) -> None:
        """Kill every process and wait until it has exited."""
        signal.set_wakeup_fd(-1)
        if self.updater is not None:
            self.updater.abandon()
        for record in self._records.values():
            if record.pid:
                kill(record.pid)
        for role in self._transform_workers:
            if self._records[role].pid:
                kill_children(self._records[role].pid)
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
        """Return whether the fork server forks this process: only for CPU devices, as CUDA does not survive a fork."""
        return self._kinds[process] is DeviceKind.CPU

    def _needs_fork_server(self, role: str) -> bool:
        if not self._uses_fork_server:
            return False
        runs_transforms = role in self._transform_workers or self._find_program_server(role) is not None
        if runs_transforms or role == SPARE_FORK_SERVER:  # they share its libraries
            return True
        return role.isdigit() and self._from_fork_server(int(role))

    def _find_program_server(self, role: str) -> ProgramServer | None:
        return next((server for server in self._program_servers if server.role == role), None)

    def _find_forking_server(self, role: str) -> ProgramServer | None:
        """Return the program server that forks a role's process, if there is one."""
        if role not in self._transform_workers or not self._program_servers:
            return None
        worker = self._transform_workers[role]
        server = self._program_servers[self.arena.transforms.find_set(worker)]
        imports_again = self.arena.transforms.was_ready[worker] and not self._forks_replacements
        return None if server.has_declined or imports_again else server

    def _start_due_processes(self) -> None:
        if self._stopping:
            return
        now = time.monotonic()
        for role, record in self._records.items():
            if record.pid or record.due is None or record.due > now:
                continue
            if self._dead_gateways and (
                role == COMBINER or role in self._dead_gateways or self._has_dead_gateway(role)
            ):
                continue
            if role == COMBINER:
                for gateway, completions in zip(self._gateways, self.arena.completions, strict=True):
                    if not self._records[gateway].pid:  # the new combiner publishes everything again
                        completions.head = completions.tail
            self._start_process(role, record)

    def _start_process(self, role: str, record: ProcessRecord) -> None:
        server = self._find_forking_server(role)
        if server is not None:
            record.fork_requested = record.fork_requested or server.request_fork(role)
        elif self._needs_fork_server(role):
            self._request_fork(role, record)
        else:
            self._register(role, self._fork(role))

    def _request_fork(self, role: str, record: ProcessRecord) -> None:
        """Ask the fork server for a process. If it is dead or its channel is full, the request is repeated later."""
        if not self._fork_server_ready or not self._channel or record.fork_requested:
            return
        with contextlib.suppress(OSError):
            if role == SPARE_FORK_SERVER:
                self._spare_channel = fork_server.request_spare(self._channel)
            else:
                self._channel.send(role.encode(), socket.MSG_DONTWAIT)
            record.fork_requested = True

    def _register(self, role: str, pid: int) -> None:
        self._records[role].begin(pid)
        if role.isdigit():
            self.arena.pids[int(role)] = pid
        elif role in self._transform_workers:
            self.arena.transforms.pids[self._transform_workers[role]] = pid
        elif role in self.arena.services and role != COMBINER:  # the combiner writes its pid itself when it is ready
            self.arena.service_pids[self.arena.services.index(role)] = pid

    def _fork(self, role: str) -> int:
        if role in self._gateways and self._prepare_gateway is not None:
            self._prepare_gateway()
            self._prepare_gateway = None
        theirs: socket.socket | None = None
        if role == FORK_SERVER:
            self._channel, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        parent = os.getpid()
        pid = os.fork()
        if pid == 0:
            run_child(parent, partial(self._run_role, role, parent, theirs), is_gateway=role in self._gateways)
        if theirs is not None:
            theirs.close()
        return pid

    def _run_role(self, role: str, parent: int, channel: socket.socket | None) -> int:
        """Run a forked child. Only the fork server has a `channel`."""
        if role in self._gateways:
            return self.gateway(self.arena, self.doorbells, self.listeners, self._gateways.index(role))
        self.listeners.close()
        if role == COMBINER:
            limit_threads(1)  # for a stacking model, or the user's rule
            return run_combination(self.arena, self.doorbells.only(()), self.models)
        if channel is None:
            return self._run_model_process(role)
        return self._run_fork_server(parent, channel)

    def _run_fork_server(self, parent: int, channel: socket.socket) -> int:
        config = self.arena.config
        cpu_devices = {device.name for device in config.devices if device.kind is DeviceKind.CPU}
        names = {cell.member for cell in config.cells if cell.device in cpu_devices}
        members = [member for member in config.members if member.name in names]
        modules = preload_modules(members)
        modules += tuple(module for spec in config.transforms or () for module in spec.parse_options().preload)
        runs_only_members = not config.transforms and config.combination.model is None
        hidden = list_needless_modules(config.members) if runs_only_members else ()
        libraries = list_named_libraries(self._list_files(members))
        return fork_server.run_fork_server(channel, modules, parent, self._run_model_process, hidden, libraries)

    def _list_files(self, members: Sequence[Member]) -> Iterator[tuple[ModelSource, Path]]:
        """Yield the files of these members and of the transforms."""
        for member in members:
            model = self.models[member.name]
            yield member.model, model.path
            if member.prepare is not None and model.prepare is not None:
                yield member.prepare, model.prepare.path
        for index, transform in enumerate(self.arena.config.transforms or ()):
            for role, source in transform.sources.items():
                yield source, self.models[format_file_key(index, role)].path

    def _run_model_process(self, role: str) -> int:
        for model in self.models.values():
            model.release()
        if role in self._transform_workers:
            return self._run_transform_worker(role)
        server = self._find_program_server(role)
        if server is not None:
            return self._run_program_server(server)
        process = int(role)
        _await_registration(self.arena.pids, process)
        doorbells = self.doorbells.only(self.arena.geometry.siblings(process))
        if self._kinds[process] is None:
            return run_remote(self.arena, doorbells, process)
        if process in self.arena.module_links:
            return run_module_cells(self.arena, process)
        return run_prediction(self.arena, doorbells, process, self.models)

    def _run_transform_worker(self, role: str) -> int:
        from ensemble_runtime.server.workers.process import run_transform_worker  # imported on demand

        return run_transform_worker(self.arena, self.doorbells.only(()), self._await_worker(role))

    def _run_program_server(self, server: ProgramServer) -> int:
        return server.run(self.arena, self.doorbells.only(()), os.getppid(), self._await_worker)

    def _await_worker(self, role: str) -> int:
        """Return the number of this transform worker, once the supervisor has registered it."""
        worker = self._transform_workers[role]
        _await_registration(self.arena.transforms.pids, worker)
        return worker

    def _read_fork_server(self) -> None:
        """Read all pending messages: hundreds of processes may be waiting to be registered."""
        while self._channel is not None:
            try:
                message = self._channel.recv(64, socket.MSG_DONTWAIT)
            except BlockingIOError:
                return
            except OSError:  # it died with a request unread
                message = b""
            if message == fork_server.READY:
                self._fork_server_ready = True
            elif message:
                role, pid = message.decode().split()
                self._register_announced(role, int(pid))
            else:
                self._channel.close()
                self._channel = None

    def _read_program_server(self, server: ProgramServer) -> None:
        for role, pid in server.read_forks():
            self._register_announced(role, pid)

    def _register_announced(self, role: str, pid: int) -> None:
        self._register(role, pid)
        status = self._unannounced.of(pid, self._records)
        if status is not None:
            self._handle_exit(role, status)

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
                if role is not None and pid not in self._throttle.stopped_pids:
                    self._records[role].stopped = time.monotonic() if os.WIFSTOPPED(status) else None
            elif role is None:
                self._unannounced.record(pid, status, self._records)
            else:
                self._handle_exit(role, status)

    def _handle_exit(self, role: str, status: int) -> None:
        record = self._records[role]
        if role in self._transform_workers:
            kill_children(record.pid)
        record.pid = 0
        server = self._find_program_server(role)
        if server is not None:
            self._handle_program_exit(server, status)
        elif role not in self._transform_workers or is_worker_needed(self.arena, self._transform_workers[role]):
            self._schedule_restart(role, record, status)

    def _handle_program_exit(self, server: ProgramServer, status: int) -> None:
        """Start a program server again, unless it has declined. An exit before its set has loaded fails that load."""
        self._read_program_server(server)
        server.record_exit()
        table = self.arena.transforms
        workers = table.list_set(server.worker_set)
        for worker in workers:
            self._records[format_transform_role(worker)].fork_requested = False
        if server.has_declined or self._stopping or not is_worker_needed(self.arena, workers[0]):
            return

        pause = self._records[server.role].end()
        fields = {"role": server.role, "status": describe_status(status), "restart_in": pause}
        logger.warning("process ended", extra=fields)
        self._count_restart(server.role, status)
        for worker in workers:
            table.exits_since_ready[worker] += not table.ready[worker]
        if table.has_loaded(server.worker_set) or demote_crashed_engine(self.arena, server.worker_set, status):
            return
        if not self._started:
            raise read_load_error(self.arena, workers[0], status)
        if self.updater is not None:
            self.updater.handle_transform_exit(workers[0], status)

    def _schedule_restart(self, role: str, record: ProcessRecord, status: int) -> None:
        self._update_arena_after_exit(role, status)
        if self._stopping:
            return
        is_irreplaceable = role == COMBINER or self._gateways == (role,)
        min_backoff = choose_min_backoff(status) if role in self._transform_workers else 0.0
        pause = record.end(irreplaceable=is_irreplaceable, min_backoff=min_backoff)
        fields = failure_log_fields(self.arena, self.arena.geometry.processes[int(role)]) if role.isdigit() else {}
        logger.warning(
            "process ended", extra={"role": role, "status": describe_status(status), "restart_in": pause, **fields}
        )
        self._count_restart(role, status)
        if role == FORK_SERVER:
            self._handle_fork_server_exit()
        elif role in self._gateways:
            self._dead_gateways.add(role)
            if combiner := self._records[COMBINER].pid:
                kill(combiner)  # its replacement rebuilds the in-flight state from the arena
            for pid in self._list_orphaned_pids():
                kill(pid)
        if role == COMBINER and not self._started and (message := self.arena.combiner_error.get()):
            raise error_from_exit_code(os.waitstatus_to_exitcode(status), message)
        if record.early_exits >= _MAX_EARLY_EXITS and not self._started:
            raise StartupError(f"the {role} process {describe_status(status)} {record.early_exits} times in a row")

    def _count_restart(self, role: str, status: int) -> None:
        """Record a restart for the web UI. The role of a prediction process is only a number, so name its members."""
        if role.isdigit():
            cells = self.arena.geometry.processes[int(role)]
            members = dict.fromkeys(self.arena.config.cells[cell].member for cell in cells)
            role = f"the process of {', '.join(members)}"
        self.arena.gateway_tables.restarts.record(f"{role} {describe_status(status)}")

    def _update_arena_after_exit(self, role: str, status: int) -> None:
        if role.isdigit():
            self._handle_prediction_exit(int(role), status)
        elif role in self._transform_workers:
            is_expected = self._stopping or self._has_dead_gateway(role)
            worker = self._transform_workers[role]
            record_transform_exit(self.arena, worker, self._records[role], status, is_expected=is_expected)
            if self.updater is not None and not is_expected:
                self.updater.handle_transform_exit(worker, status)
        elif role != SPARE_FORK_SERVER:
            self.arena.service_pids[self.arena.services.index(role)] = 0
        if role == COMBINER:
            self.arena.combiner_busy_since[0] = 0
            self.arena.exits_since_ready[-1] += 1

    def _handle_prediction_exit(self, process: int, status: int) -> None:
        """Requeue the process's in-flight work. An exit during the first start ends the runtime.

        If an engine caused the exit, the process restarts without that engine.
        """
        self.arena.pids[process] = 0
        if self.updater is not None:
            self.updater.handle_prediction_exit(process, status)
        self.arena.idle[process] = self.arena.waits_for_device[process] = self.arena.asleep_since[process] = 0
        cells = self.arena.geometry.processes[process]
        if demote_crashed_engines(self.arena, cells, status):
            self._records[str(process)].early_exits = 0
        elif not self._started:
            raise startup_error(self.arena, cells, status)
        else:
            record_load_crash(self.arena, cells, status)
        for cell in cells:
            if self.arena.state[cell] != FAILED:
                self.arena.state[cell] = STARTING
            self.arena.batch_started[cell] = 0
            self.arena.restarts[cell] += 1
            self.arena.exits_since_ready[cell] += 1
            recovery.requeue_in_flight(self.arena, self.doorbells, cell)

    def _recover_dead_gateways(self) -> None:
        """Cancel the requests of dead gateways, and end the backoff of their transform workers and the combiner."""
        while self._dead_gateways:
            gateway = self._gateways.index(self._dead_gateways.pop())
            recovery.cancel_orphaned_requests(self.arena, self.doorbells, gateway)
            for worker in self.arena.transforms.list_workers(gateway):
                self._records[format_transform_role(worker)].due = 0.0
        if not self.arena.config.is_in_process:
            self._records[COMBINER].due = 0.0

    def _handle_fork_server_exit(self) -> None:
        self._fork_server_ready = False
        if self._channel:
            self._channel.close()
            self._channel = None
        self._unannounced.clear()
        for role, record in self._records.items():
            if self._find_forking_server(role) is None:
                record.fork_requested = False
        spare_pid = self._records[SPARE_FORK_SERVER].pid
        if spare_pid:
            self._register(FORK_SERVER, spare_pid)
            self._channel = self._spare_channel
            self._records[SPARE_FORK_SERVER].pid = 0
            self._records[SPARE_FORK_SERVER].due = 0.0
        elif self._spare_channel is not None:  # a spare that was never announced ends with its channel
            self._spare_channel.close()
        self._spare_channel = None

    # -- supervision --------------------------------------------------------------------------------------------------

    def _watch(self) -> None:
        """Kill hung processes, skip abandoned entries of members without a cell, and detect the first readiness."""
        for pid in find_hung_processes(self.arena, self._records, started=self._started):
            kill(pid)
        hung_workers = find_hung_transform_workers(self.arena, self._records, self._program_servers)
        for pid in (*hung_workers, *self._list_orphaned_pids()):
            kill(pid)
        if self.arena.config.is_in_process and not self._started and self.arena.transforms.has_loaded(0):
            for cell in range(len(self.arena.config.cells)):  # the workers stand for them
                self.arena.state[cell] = READY
        members = range(self.arena.geometry.members)
        self._unserved = sum(recovery.skip_abandoned(self.arena, self.doorbells, member) for member in members) > 0
        if not self._started and has_started(self.arena):
            if self.updater is not None:
                self.updater.schedule_tuning()  # first, so that a ready server reports it
            self.arena.starting[0] = 0
            logger.info("ready", extra={"port": self._port})
