"""`ensemblectl up --watch`: applies changes of the manifest and its local files to the running server."""

from __future__ import annotations

import itertools
import math
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble, MemberSpec
from ensemble_operator.manifests.resources import get_cell_bytes
from ensemble_operator.planner import Plan
from ensemble_runtime.config import DeviceKind, RuntimeConfig
from ensemble_runtime.config.rollouts.analysis import Analysis, AnalysisState, AnalysisSums, judge
from ensemble_runtime.config.rollouts.updates import (
    InPlaceChange,
    Update,
    UpdatePhase,
    UpdateState,
    Version,
    check_in_place,
    explain_unavailable_analysis,
)
from ensemble_runtime.errors import DataError, EnsembleError
from ensemblectl.clients.gateway.server import API_KEY_VARIABLE, auth_headers
from ensemblectl.errors import ServerRefusedError, ServerUnreachableError
from ensemblectl.running.local.models import (
    apply_length_limits,
    fetch_digests,
    fetch_missing,
    warn_about_spec,
    warn_once,
)
from ensemblectl.running.local.planning import PlanningInput, pin_digest, pin_transform_files
from ensemblectl.running.local.profile_store import replace_file
from ensemblectl.running.local.serving import RuntimeProcess, local_runtime_config
from ensemblectl.running.up.watched_files import Stamp, WatchedFiles, stat_files
from ensemblectl.util.manifests.files import read_manifest
from ensemblectl.util.messages import format_names, note

_POLL_SECONDS = 0.1
_SETTLE_SECONDS = 0.5
"""Files are read once they have not changed for this long, because a half-written manifest may be valid."""
_PROGRESS_SECONDS = 10.0
_STACKING_FIELD = "combination.model"


class _RestartRequiredError(Exception):
    """A valid change cannot be made in place."""


@dataclass
class _Change:
    """A version that does not serve yet."""

    version: Version
    config: RuntimeConfig
    analysis: Analysis | None
    """None if the version serves as soon as it is loaded."""
    ready_at: float | None = None
    reported_at: float = -math.inf
    progress: str = ""
    """The last message of the undecided analysis."""


class ManifestWatcher:
    """Turns edits into versions of the runtime's configuration, and decides their analyses."""

    def __init__(self, file: Path, prepared: PlanningInput, plan: Plan, config: RuntimeConfig, updates: Path) -> None:
        """Write the first version to `updates`, which the runtime must watch.

        Raises:
            DataError: The server requires an API key, and there is none to read its state with.
        """
        if config.serving.api_keys and config.serving.metrics_port is None and not auth_headers():
            remedy = f"set {API_KEY_VARIABLE}, or `serving.metricsPort`"
            raise DataError(f"--watch: the server requires an API key; {remedy}")
        self._updates = updates
        self._file, self._prepared, self._plan, self._config = file, prepared, plan, config
        self._planned = _list_planning_fields(prepared.ensemble.spec)
        self._ids = map(str, itertools.count(1))
        self._current = Version.of(config, next(self._ids))
        self._change: _Change | None = None
        self._remote_digests = {member.model.uri: str(member.model.sha256) for member in config.members}
        loaded = {name for device, name, _ in plan.cells if device.kind is not DeviceKind.SIMULATED}
        self._files = WatchedFiles(simulated={member.name for member in config.members} - loaded)
        self._stacking_digest = self._files.hash_sources(prepared.ensemble.spec).get(_STACKING_FIELD)
        self._write()

    def run(self, runtime: RuntimeProcess) -> None:
        """Apply changes until the runtime exits."""
        note(f"watching {self._file} and its local files; revision {self._current.id} is serving")
        seen, applied, changed_at = self._stat_files(), None, 0.0
        while not runtime.wait(_POLL_SECONDS):
            if (stats := self._stat_files()) != seen:
                seen, changed_at = stats, time.monotonic()
            # A version that is being promoted may start to serve at any moment, so the next one waits for it.
            is_promoting = self._change is not None and self._change.analysis is None
            if seen != applied and not is_promoting and time.monotonic() >= changed_at + _SETTLE_SECONDS:
                self._files.mark_seen(seen)
                self._reload(is_edited=applied is not None)
                # The manifest may name other files now. Changes since they were read must not be missed.
                applied = self._files.stamps | {self._file: seen[self._file]}
            elif self._change is not None and (state := _read_state(runtime)) is not None:
                self._advance(self._change, state)

    def _stat_files(self) -> dict[Path, Stamp]:
        return stat_files([self._file, *self._files.stamps])

    def _reload(self, *, is_edited: bool) -> None:
        kept = f"revision {self._current.id} keeps serving"
        try:
            ensemble = read_manifest(self._file).ensemble
            config, change = self._build_config(ensemble)
        except _RestartRequiredError as error:
            self._abort()
            note(f"not applied: {error}; restart `ensemblectl up` to apply the manifest; {kept}")
            return
        except EnsembleError as error:
            self._abort()
            note(f"{error}\nnot applied: the manifest or a model is invalid; {kept}")
            return
        is_combined = any(member.name in change.loads and not member.shadow for member in config.members)
        analysis = ensemble.spec.rollout.analysis if is_combined or change.loads_transforms else None
        if self._change is not None and (self._change.config, self._change.analysis) == (config, analysis):
            return
        self._abort()
        obstacle = None if analysis is None else explain_unavailable_analysis(self._config, config)
        if obstacle is not None:
            note(f"not applied: {obstacle}; remove `rollout.analysis` to apply it without one; {kept}")
            return
        if Version.of(config, self._current.id) == self._current:
            if is_edited:
                note(f"nothing to apply; {kept}")
            return
        self._change = _Change(Version.of(config, next(self._ids)), config, analysis)
        self._write()
        if change.loaded_names:
            note(f"revision {self._change.version.id}: loading {format_names(change.loaded_names)}")

    def _build_config(self, ensemble: InferenceEnsemble) -> tuple[RuntimeConfig, InPlaceChange]:
        """Return a manifest's configuration under the running plan, and what it has to load."""
        spec, plan = ensemble.spec, self._plan
        for name, value in _list_planning_fields(spec).items():
            if value != self._planned[name]:
                raise _RestartRequiredError(f"{name} changed, which needs a new plan")
        kinds = {member.name: (*member.device_kinds, DeviceKind.SIMULATED) for member in spec.members}
        if any(device.kind not in kinds[name] for device, name, _ in plan.cells):
            raise _RestartRequiredError("a member's deviceKinds exclude its device, which needs a new plan")
        warn_about_spec(spec)
        members = self._pin_members(spec)
        spec = pin_transform_files(spec)
        digests = {member.name: str(member.digest) for member in members}
        physical = [device for device in plan.devices if device.kind is not DeviceKind.SIMULATED]
        spec = apply_length_limits(spec.model_copy(update={"members": members}), digests, physical)
        prepared = replace(self._prepared, ensemble=ensemble.model_copy(update={"spec": spec}), digests=digests)
        try:
            config = local_runtime_config(prepared, plan, self._config.listen)
        except ValueError as error:  # e.g. a fused group whose members differ now
            raise _RestartRequiredError("the running plan does not fit the members") from error
        change = check_in_place(self._config, config)
        if change.reason:
            raise _RestartRequiredError(change.reason)
        for device in plan.devices:
            cells = [cell for cell in plan.cells if cell[0] == device]
            copies = [cell for cell in cells if cell[1] in change.loads]
            if copies and sum(get_cell_bytes(cell, plan) for cell in (*cells, *copies)) > device.memory_bytes:
                raise _RestartRequiredError(f"{device.name} has no memory for a second model of '{copies[0][1]}'")
        fetch_missing(member for member in config.members if member.name in change.loads and physical)
        return config, change

    def _pin_members(self, spec: EnsembleSpec) -> tuple[MemberSpec, ...]:
        """Return the members with the digests that their files have now."""
        local_digests = self._files.hash_sources(spec)
        if local_digests.get(_STACKING_FIELD) != self._stacking_digest:
            raise _RestartRequiredError(f"the file of {_STACKING_FIELD} changed, which cannot be replaced in place")
        members = []
        for index, member in enumerate(spec.members):
            digest = member.model.sha256 or local_digests.get(f"members[{index}].model")
            members.append(pin_digest(member, digest or self._fetch_remote_digest(member)))
        return tuple(members)

    def _fetch_remote_digest(self, member: MemberSpec) -> str:
        if member.model.uri not in self._remote_digests:
            self._remote_digests[member.model.uri] = fetch_digests([member])[member.name]
        return self._remote_digests[member.model.uri]

    def _advance(self, change: _Change, state: UpdateState) -> None:
        name, now = f"revision {change.version.id}", time.monotonic()
        if state.current == change.version.id:
            self._current, self._config, self._change = change.version, change.config, None
            note(f"{name} is serving")
        elif state.candidate == change.version.id and state.phase is UpdatePhase.FAILED:
            self._reject(state.reason)
        elif state.candidate == change.version.id and state.phase is UpdatePhase.READY and change.analysis:
            if change.ready_at is None:
                change.ready_at = now
                note(f"{name}: analyzing live requests; remove `rollout.analysis` to promote it now")
            verdict = judge(change.analysis, state.analysis or AnalysisSums(), now - change.ready_at)
            if verdict.outcome is AnalysisState.FAILED:
                self._reject(verdict.message)
            elif verdict.outcome is AnalysisState.PASSED:
                change.analysis = None
                self._write()
                note(f"{name}: {verdict.message}")
            elif now >= change.reported_at + _PROGRESS_SECONDS and verdict.message != change.progress:
                change.reported_at = now
                change.progress = verdict.message
                note(f"{name}: {verdict.message}")

    def _abort(self) -> None:
        if self._change is not None:
            self._reject("the manifest has changed again")

    def _reject(self, cause: str) -> None:
        assert self._change is not None
        rejected, self._change = self._change.version.id, None
        self._write()
        note(f"revision {rejected} is rejected: {cause}; revision {self._current.id} keeps serving")

    def _write(self) -> None:
        change = self._change
        if change is not None and change.analysis is not None:
            update = Update(current=self._current, candidate=change.version, analysis=change.analysis)
        else:
            update = Update(current=change.version if change else self._current)
        replace_file(self._updates, update.model_dump_json(by_alias=True))


@contextmanager
def create_update_file() -> Iterator[Path]:
    """Yield a temporary path for a watcher's updates."""
    with tempfile.TemporaryDirectory(prefix="ensemblectl-") as folder:
        yield Path(folder, "update.json")


def _read_state(runtime: RuntimeProcess) -> UpdateState | None:
    try:
        return UpdateState.model_validate(runtime.read_statistics()["update"])
    except ServerUnreachableError:  # the gateway is restarting
        return None
    except ServerRefusedError as error:
        warn_once(f"cannot follow the update: {error}")
        return None


def _list_planning_fields(spec: EnsembleSpec) -> dict[str, Any]:
    """Return the fields that only the planner reads, and the members that it placed."""
    return {
        "the list of members": [member.name for member in spec.members],
        "a member's batchSizes or fuse": [(member.batch_sizes, member.fuse) for member in spec.members],
        "devices": spec.devices,
        "objective": spec.objective,
    }
