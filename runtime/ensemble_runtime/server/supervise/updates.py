"""Applies the update file to a running runtime: downloads models, waits for the cells, and switches versions.

An update has five steps:

1. Check. `check_in_place`, which the operator calls too, accepts the change or reports why it needs a restart.
2. Download. A child process fetches the new files and verifies their digests; see `preparation`.
3. Load. The version is published in shared memory. Each prediction process that runs a changed member loads, tunes and
   warms up the new model in a thread, while it serves the old one. A fused group is loaded again as a whole.
   New transform files are loaded by a second set of transform workers. Each step checks itself against the samples.
4. Switch. When all of them have acknowledged, the version becomes current, or waits as the candidate. Each request
   carries its version's number, so no process needs to switch at the same moment as another.
5. Unload. When no gateway holds a request of the old version, the processes drop the models that only it used,
   and its transform workers exit.

Postponed autotuning is an update too: a version with the same settings and files, whose members are loaded again.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from ensemble_runtime.config import Cell, DeviceKind, RuntimeConfig
from ensemble_runtime.config.capacity.batch_sizes import Tuning
from ensemble_runtime.config.capacity.sharding import expand_config
from ensemble_runtime.config.fusion import expand_fused_groups
from ensemble_runtime.config.rollouts.updates import (
    MAX_UPDATE_BYTES,
    InPlaceChange,
    RestartRequiredError,
    Update,
    UpdatePhase,
    UpdateState,
    Version,
    check_in_place,
)
from ensemble_runtime.config.verification import SAMPLES_KEY
from ensemble_runtime.data.storage.cache import (
    FetchedModel,
    try_evict,
)
from ensemble_runtime.errors import EnsembleError, ManifestError, OutOfMemoryError, StartupError
from ensemble_runtime.models.devices.resources import available_memory
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.codes import BUSY_NANOSECONDS
from ensemble_runtime.server.shm.doorbells import Doorbells, ring
from ensemble_runtime.server.shm.transform_link import DISCONNECTED_EXIT_CODE
from ensemble_runtime.server.shm.versions import LiveVersion, Versions
from ensemble_runtime.server.supervise.preparation import Preparation, list_new_files, rebuild_error
from ensemble_runtime.server.supervise.processes import describe_status, kill
from ensemble_runtime.server.supervise.training_versions import (
    check_required_versions,
)
from ensemble_runtime.server.supervise.transform_workers import read_load_error

logger = logging.getLogger(__name__)

_MAX_RETIRED = 4
"""While this many retired versions have open requests, the next version waits."""
_MAX_EXITS = 2
"""Exits of the processes that hold a new model, after which its version has failed."""
_LOAD_FACTOR = 2
"""Loading a model needs about this multiple of its file's size."""
_TUNING_DELAY_SECONDS = 1.0
"""Clients that have waited for the start are served before autotuning takes half of their cores."""
_ON_DEMAND_BUSY_SECONDS = 5.0
"""Autotuning takes about this long or longer, so a job that has computed for less cannot have repaid it."""


class UpdateFile:
    """The desired state. If the file is missing, empty or invalid, the last valid `Update` stays in force."""

    def __init__(self, path: Path | None, base: RuntimeConfig) -> None:
        self._path = path
        self._text: bytes | None = None
        self.base = base
        self.update: Update | None = None
        self.error = ""

    def poll(self) -> None:
        """Read the file again, if there is one."""
        if self._path is None:
            return
        try:
            with self._path.open("rb") as file:
                text = file.read(MAX_UPDATE_BYTES + 1)
        except OSError as error:
            self._text = None
            self.error = "" if isinstance(error, FileNotFoundError) else f"{self._path}: {error.strerror}"
            return
        if text != self._text:
            self._text, self.error = text, ""
            try:
                self.update = Update.parse(text) if text.strip() else self.update
            except ManifestError as error:
                self.error = f"{self._path}: {error}"
                logger.error("ignoring an invalid update", extra={"error": self.error})

    def resolve(self, version: Version, running: RuntimeConfig) -> tuple[RuntimeConfig, InPlaceChange]:
        """Return a version's configuration, and what a runtime must load to switch to it.

        Raises:
            ManifestError: The version is invalid, or needs a restart.
        """
        config = version.apply(self.base)
        change = check_in_place(running, config)
        if change.reason:
            raise RestartRequiredError(change.reason)
        return config, change

    def read_initial(self) -> tuple[Version | None, RuntimeConfig]:
        """Return the version to start with. If it cannot be applied, `Updater` reports the reason."""
        self.poll()
        if self.update is not None:
            with suppress(ManifestError):
                config = self.update.current.apply(self.base)
                if not check_in_place(self.base, config, is_starting=True).reason:
                    return self.update.current, config
        return None, self.base


@dataclass(slots=True)
class _Attempt:
    """The progress of the version that is to be loaded next."""

    version: Version | None
    """None if the attempt only tunes the members of the current version."""
    config: RuntimeConfig | None = None
    change: InPlaceChange = field(default_factory=InPlaceChange)
    download: Preparation | None = None
    models: dict[str, FetchedModel] = field(default_factory=dict)
    processes: frozenset[int] = frozenset()
    """The prediction processes that load or check a model for it."""
    started_at: float = 0.0
    exits: int = 0
    exited_workers: set[int] = field(default_factory=set)
    """Each transform worker may die once, because one signal can reach all of them."""
    error: EnsembleError | None = None


class Updater:
    """Moves a runtime towards the state in its update file. The supervisor calls `step` in every iteration."""

    def __init__(self, file: UpdateFile, cache: Path) -> None:
        self._file = file
        self._cache = cache
        self._serving, self.config = file.read_initial()
        """The version that serves clients, and its configuration before `expand_config`."""
        self._attempt: _Attempt | None = None
        self._last_number = 0
        self._leases: dict[Path, FetchedModel] = {}
        """Keeps the files of the live versions in the cache."""
        self._downloaded: set[Path] = set()
        """The files that updates added to the cache. They are deleted after use, as nothing trims a pod's cache."""
        self._postponed: set[str] = set()
        """The members that started on their reference models."""
        self._tuning_due = 0.0

    def attach(
        self, arena: Arena, doorbells: Doorbells, models: Mapping[str, FetchedModel], close_sockets: Callable[[], None]
    ) -> None:
        """Publish the first version. Call this before any process starts."""
        self._arena, self._doorbells, self._close_sockets = arena, doorbells, close_sockets
        first = replace(
            arena.versions.read().current, id=self._serving.id if self._serving else None, models=_unleased(models)
        )
        self._versions = Versions(first)
        self._publish()

    def schedule_tuning(self) -> None:
        """Find the members whose autotuning was postponed. Call this once all cells have loaded."""
        pairs = zip(self._arena.config.cells, self._arena.list_tuning_caches(0), strict=True)
        self._postponed = {cell.member for cell, cache in pairs if cache.is_postponed()}
        delay = 0.0 if self.config.is_in_process else _TUNING_DELAY_SECONDS  # `throttle` protects in-process workers
        self._tuning_due = time.monotonic() + delay
        self._publish()

    @property
    def tuning_worker_set(self) -> int | None:
        """The set of transform workers that loads the postponed engines now, if one does."""
        pending = self._versions.pending
        is_tuning = self._attempt is not None and self._attempt.version is None and self.config.is_in_process
        return pending.worker_set if is_tuning and pending is not None else None

    def step(self) -> None:
        """Read the file, advance the next version, and drop the retired ones that have no open request."""
        table = self._arena.versions
        if self._versions.retired and all(sequence == table.sequence[0] for sequence in table.drained):
            self._versions = replace(self._versions, retired=())
            used = {model.path for version in self._versions.live.values() for model in version.models.values()}
            self._leases = {path: model for path, model in self._leases.items() if path in used}
            if self._attempt is None or self._attempt.download is None:  # a finished download has no lease yet
                self._downloaded = {path for path in self._downloaded if path in used or not try_evict(path)}
        self._file.poll()
        update = self._file.update
        wanted = (update.current, update.candidate) if update else (None, None)
        target = next((version for version in wanted if version not in (None, self._serving)), None)
        self._select_attempt(target)
        if self._attempt is not None and self._attempt.error is None:
            try:
                self._advance(self._attempt, should_serve=target in (None, wanted[0]))
            except EnsembleError as error:
                self._fail(self._attempt, error)
        self._publish()

    def handle_prediction_exit(self, process: int, status: int) -> None:
        """Wait for the process's replacement to load the pending version again, unless that has crashed it before."""
        self._arena.versions.loaded[process] = 0
        attempt = self._attempt
        if attempt is None or self._versions.pending is None or process not in attempt.processes:
            return
        attempt.exits, attempt.started_at = attempt.exits + 1, time.monotonic()
        self._versions = replace(self._versions, is_ready=False)
        if attempt.version is None:  # a second crash could fail the requests that were requeued after the first
            self._fail(attempt, StartupError(f"a process {describe_status(status)} meanwhile"))
        elif attempt.exits >= _MAX_EXITS:
            names = ", ".join(attempt.change.loads)
            change = f"the new model of {names}" if names else "the new samples"
            self._fail(attempt, StartupError(f"a process with {change} {describe_status(status)} again"))
        self._publish()

    def handle_transform_exit(self, worker: int, status: int) -> None:
        """Fail the pending version if one of its own transform workers cannot load it, or crashes again."""
        table = self._arena.transforms
        attempt = self._attempt
        if attempt is None or self._versions.pending is None or not attempt.change.loads_transforms:
            return
        has_lost_gateway = os.waitstatus_to_exitcode(status) == DISCONNECTED_EXIT_CODE
        if has_lost_gateway or table.find_set(worker) != self._versions.pending.worker_set:
            return
        is_repeated = worker in attempt.exited_workers
        attempt.exited_workers.add(worker)
        if not table.was_ready[worker] and (is_repeated or not os.WIFSIGNALED(status)):
            self._fail(attempt, read_load_error(self._arena, worker, status))
        elif is_repeated:
            self._fail(attempt, StartupError(f"a worker with the new transforms {describe_status(status)} again"))
        self._publish()

    def abandon(self) -> None:
        """Stop downloading, and retire the pending version."""
        if self._attempt is not None and self._attempt.download is not None:
            self._attempt.download.cancel()
        if (pending := self._versions.pending) is not None:
            retired = (*self._versions.retired, pending)
            self._versions = replace(self._versions, pending=None, is_ready=False, retired=retired)

    def _select_attempt(self, target: Version | None) -> None:
        """Work on the version that is to be loaded next. Postponed autotuning runs only if there is none."""
        attempted = None if self._attempt is None else self._attempt.version
        if target != attempted:
            self.abandon()
            self._attempt = _Attempt(target) if target else None
        if self._attempt is None:
            self._attempt = self._create_tuning_attempt()

    def _list_untuned(self) -> tuple[str, ...]:
        """Return the postponed members, with their fused groups, that no version has loaded again."""
        pairs = zip(self.config.members, self._versions.current.origins, strict=True)
        names = [member.name for member, origin in pairs if member.name in self._postponed and origin == 0]
        return expand_fused_groups(self.config, names)

    def _create_tuning_attempt(self) -> _Attempt | None:
        members = self._list_untuned()
        if not members or not self._is_tuning_due():
            return None
        return _Attempt(None, self.config, InPlaceChange(loads=members, loads_transforms=self.config.is_in_process))

    def _is_tuning_due(self) -> bool:
        if self._arena.tuning is not Tuning.ON_DEMAND:
            return time.monotonic() >= self._tuning_due
        busy_seconds = int(self._arena.counters[:, BUSY_NANOSECONDS].sum()) / 1e9
        if self.config.is_in_process:
            busy_seconds = sum(self._arena.transforms.cpu_nanoseconds) / 1e9
        return busy_seconds >= _ON_DEMAND_BUSY_SECONDS * len(self.config.devices)

    def _fail(self, attempt: _Attempt, error: EnsembleError) -> None:
        if attempt.version is None:
            remedy = "`ensemblectl up --wait-for-profiles` tunes before it serves"
            logger.warning("autotuning failed, and the reference models keep serving: %s; %s", error, remedy)
        else:
            logger.error("update failed", extra={"version": attempt.version.id, "error": str(error)})
        attempt.error, attempt.models = error, {}
        self.abandon()

    def _advance(self, attempt: _Attempt, *, should_serve: bool) -> None:
        if attempt.config is None:
            assert attempt.version is not None, "a tuning attempt has its configuration from the start"
            attempt.config, attempt.change = self._file.resolve(attempt.version, self.config)
            attempt.download = self._start_download(attempt.config)
        if attempt.download is not None:
            if (models := attempt.download.poll()) is None:
                return
            added = [models[name] for name in attempt.download.uncached]
            self._downloaded |= {model.path for model in added if model.is_cached}
            attempt.models, attempt.download = models, None
        if self._versions.pending is None:
            if not self._can_stage(attempt.change):
                return
            self._stage(attempt, attempt.config)
        versions = self._versions
        assert versions.pending is not None
        is_ready = self._has_loaded(attempt, versions.pending.number) and self._has_workers(attempt, versions.pending)
        self._versions = replace(versions, is_ready=is_ready)
        if is_ready and should_serve:
            current = replace(versions.pending, has_served=True)
            self._versions = Versions(current, retired=(*versions.retired, versions.current))
            self._serving, self.config, self._attempt = attempt.version or self._serving, attempt.config, None
            message = "serving a new version" if attempt.version else "serving on tuned engines"
            logger.info(message, extra={"version": current.id, "loaded": attempt.change.loaded_names})

    def _start_download(self, config: RuntimeConfig) -> Preparation | None:
        """Start fetching the files of a version that are new or have moved, if there are any."""
        sources = list_new_files(self.config, config, self._versions.current.models)
        return Preparation(self._arena, config, sources, self._cache, self._close_sockets) if sources else None

    def _can_stage(self, change: InPlaceChange) -> bool:
        """There is memory for two models of a member and two sets of workers, and not for retired ones besides."""
        if change.loads_transforms and all(self._arena.transforms.is_running):
            return False
        return len(self._versions.retired) < (1 if change.loaded_names else _MAX_RETIRED)

    def _has_workers(self, attempt: _Attempt, pending: LiveVersion) -> bool:
        """Return whether the transform workers of a version have loaded and checked it; raise an error if late."""
        if self._arena.transforms.has_loaded(pending.worker_set):
            return True
        seconds = self.config.serving.startup_timeout_ms / 1000
        if time.monotonic() - attempt.started_at > seconds:
            raise StartupError(
                f"the new transforms were not loaded and checked within {seconds:g} s (startupTimeoutMs)"
            )
        return False

    def _stage(self, attempt: _Attempt, config: RuntimeConfig) -> None:
        """Make a version pending, so that the prediction processes load its models."""
        current, geometry, expanded = self._versions.current, self._arena.geometry, expand_config(config)
        models = {**current.models, **_unleased(attempt.models)}
        check_required_versions(config, models)
        cells = {index: cell for index, cell in enumerate(expanded.cells) if cell.member in attempt.change.loads}
        needed = _estimate_load_bytes(current.config, config, cells.values(), models)
        if needed and needed > (free := available_memory()):
            raise OutOfMemoryError(f"the new models need about {needed >> 20} MiB, and {free >> 20} MiB are available")
        self._last_number = number = self._last_number + 1
        self._leases |= {model.path: model for model in attempt.models.values()}
        pairs = zip(config.members, current.origins, strict=True)
        origins = tuple(number if member.name in attempt.change.loads else origin for member, origin in pairs)
        version_id = attempt.version.id if attempt.version else current.id
        worker_set = 1 - current.worker_set if attempt.change.loads_transforms else current.worker_set
        pending = LiveVersion(number, version_id, expanded, origins, models, has_served=False, worker_set=worker_set)
        self._versions = replace(self._versions, pending=pending)
        has_new_samples = SAMPLES_KEY in attempt.models  # then the other cells check the models that they keep
        affected = _list_local_cells(expanded) if has_new_samples else list(cells)
        if config.is_in_process:
            affected = []
        attempt.processes = frozenset(geometry.hosts[cell] for cell in affected)
        attempt.started_at = time.monotonic()

    def _has_loaded(self, attempt: _Attempt, number: int) -> bool:
        """Return whether all processes have loaded a version; raise the error of one that has failed."""
        table, seconds = self._arena.versions, self.config.serving.startup_timeout_ms / 1000
        waiting = [process for process in attempt.processes if table.loaded[process] != number]
        for text in (table.errors[process].get() for process in waiting):
            if text.startswith(f"{number} "):
                _, code, message = text.split(" ", 2)
                raise rebuild_error(int(code), message)
        # Autotuning has no deadline: it is slow under load, and not worth the end of a process that serves.
        if waiting and attempt.version is not None and time.monotonic() - attempt.started_at > seconds:
            for pid in filter(None, (self._arena.pids[process] for process in waiting)):
                kill(pid)  # nothing else ends the thread that loads the model
            names = ", ".join(attempt.change.loads) or "verification"
            raise StartupError(f"{names} was not ready within {seconds:g} s (startupTimeoutMs)")
        return not waiting

    def _publish(self) -> None:
        table, update = self._arena.versions, self._file.update
        state = self._describe().model_copy(update={"tuning": self._describe_tuning()})
        versions = replace(self._versions, analysis=update.analysis if update else None, state=state)
        if replace(versions, sequence=table.sequence[0]) != table.read():
            table.publish(versions)
            for doorbell in self._doorbells.processes:
                ring(doorbell)

    def _describe_tuning(self) -> tuple[str, ...] | None:
        """Return the members whose engines are about to change, or None. A failed attempt holds them back."""
        has_failed = self._attempt is not None and self._attempt.error is not None
        return None if has_failed else self._list_untuned() or None

    def _describe(self) -> UpdateState:
        current, attempt = self._versions.current.id, self._attempt
        if self._file.error:
            return UpdateState(current=current, phase=UpdatePhase.FAILED, reason=self._file.error)
        if attempt is None or attempt.version is None:
            return UpdateState(current=current)
        phase = UpdatePhase.READY if self._versions.is_ready else UpdatePhase.LOADING
        return UpdateState(
            current=current,
            candidate=attempt.version.id,
            phase=UpdatePhase.FAILED if attempt.error else phase,
            reason=str(attempt.error or ""),
            needs_restart=isinstance(attempt.error, RestartRequiredError | OutOfMemoryError),
        )


def _list_local_cells(config: RuntimeConfig) -> list[int]:
    local = {device.name for device in config.devices}
    return [index for index, cell in enumerate(config.cells) if cell.device in local]


def _unleased(models: Mapping[str, FetchedModel]) -> dict[str, FetchedModel]:
    return {name: model.without_lease() for name, model in models.items()}


def _estimate_load_bytes(
    running: RuntimeConfig, config: RuntimeConfig, cells: Iterable[Cell], models: Mapping[str, FetchedModel]
) -> int:
    """Return the host memory in which cells load their models.

    Of a group that shares layers, only the leader and the new files count. Its plan accounts for the other heads.
    """
    on_cpu = {device.name for device in config.devices if device.kind is DeviceKind.CPU}
    pairs = zip(running.members, config.members, strict=True)
    unchanged = {new.name for old, new in pairs if old.model.sha256 == new.model.sha256}
    shared = unchanged.intersection(config.shared_layers or ()) - {group[0] for group in config.folds}
    counted = [cell.member for cell in cells if cell.device in on_cpu and cell.member not in shared]
    return _LOAD_FACTOR * sum(models[name].size for name in counted)
