"""Updates running pods in place: offers them a candidate, judges their reports, and promotes it. No I/O.

Each decision is first stored in the candidate's ControllerRevision, and the pods' annotations follow from the stored
state in the next cycle. An operator that is killed at any point therefore continues where it was.

The runtime reads its annotation from a downward-API volume. Pods therefore need no credentials and no further listener,
and a restarted container finds the current version.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import cached_property
from typing import NamedTuple

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.api.status import ABORT, IN_PLACE, PROMOTE, RolloutPhase
from ensemble_operator.controller.decision import Candidate, Decision, Outcome
from ensemble_operator.controller.kube.records import EnsembleRecord, ManagedPod, SpecRevisionRecord
from ensemble_operator.controller.rollout.history import (
    HistoryUpdate,
    find_last_good,
    find_valid_record,
    get_next_ordinal,
)
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.objects import Owner, hash_json
from ensemble_operator.manifests.replica import build_pod_configs
from ensemble_operator.manifests.resources import (
    MIB,
    PodPlan,
    compute_worker_set_bytes,
    get_cell_bytes,
    get_incremental_bytes,
    list_summing_gpu_groups,
)
from ensemble_operator.manifests.revision import (
    PodRevision,
    RolloutFailure,
    RolloutId,
    RolloutState,
    SpecRevision,
    VersionId,
    build_controller_revision,
    hash_fitted_fields,
    hash_spec_revision,
    hash_version,
)
from ensemble_operator.planner import Plan
from ensemble_runtime.config import DeviceKind, RuntimeConfig
from ensemble_runtime.config.rollouts.analysis import Analysis, AnalysisState, judge, pool
from ensemble_runtime.config.rollouts.updates import (
    InPlaceChange,
    Update,
    UpdatePhase,
    UpdateState,
    Version,
    check_in_place,
)
from ensemble_runtime.errors import EnsembleError

_KILLED = 137
"""The exit code of a container that the kernel killed, usually for lack of memory."""
_ABORTED = "the rollout was aborted by hand"


class _Place(NamedTuple):
    """A pod's position in its ensemble. Shard 0 is the head."""

    replica: int
    shard: int


class _PodConfig(NamedTuple):
    """A pod's part of the plan, and its runtime's configuration."""

    part: PodPlan
    config: RuntimeConfig


_Configs = Mapping[_Place, _PodConfig]


@dataclass(frozen=True, slots=True)
class PodReport:
    """The result of polling a pod during an update."""

    state: UpdateState = field(default_factory=UpdateState)
    is_silent: bool = False
    """Whether the pod has not reported a state for so long that it is unreachable, or its runtime is too old."""
    late_for: tuple[str, str] | None = None
    """The versions that the pod was given, if its state has not changed since for the progress deadline."""

    def is_late(self, pod: ManagedPod) -> bool:
        """Return whether the pod has had its current update for the progress deadline without making progress."""
        return not self.is_silent and self.late_for == labels.parse_versions(pod.annotations)


@dataclass(frozen=True, slots=True)
class UpdateStep:
    """One step of an in-place update. The next cycle observes its result."""

    state: RolloutState = field(default_factory=RolloutState)
    """The state of the desired spec, with the latest figures."""
    history: HistoryUpdate | None = None
    """The writes that replace those of `update_history`."""
    annotations: Mapping[str, labels.Labels] = field(default_factory=dict)
    """The annotations to set, by pod name."""
    polled: tuple[str, ...] = ()
    """The names of the pods whose reports the update waits for."""
    due: float | None = None
    """Seconds until the analysis times out."""


def next_update_step(
    record: EnsembleRecord,
    ensemble: InferenceEnsemble | None,
    decision: Decision,
    pods: Mapping[str, ManagedPod],
    reports: Mapping[str, PodReport],
    history: Sequence[SpecRevisionRecord],
    now: datetime,
) -> UpdateStep:
    """Return the next step of an ensemble's in-place update.

    `ensemble` has the effective spec, and is None if the spec is invalid. `pods` and `reports` are keyed by pod name.
    """
    if ensemble is None or not decision.rollout.version or decision.outcome is Outcome.PLAN_ONLY:
        return UpdateStep(annotations=_withdraw_candidates(pods))
    return _UpdateBuilder(record, ensemble, decision, pods, reports, history, now.timestamp()).build()


def _withdraw_candidates(pods: Mapping[str, ManagedPod]) -> dict[str, labels.Labels]:
    found = {}
    for name, pod in pods.items():
        if pod.annotations.get(labels.CANDIDATE) and not pod.deleting:
            try:
                current = Update.parse(pod.annotations.get(labels.UPDATE, "").encode()).current
            except EnsembleError:  # the runtime has rejected it too
                continue
            found[name] = labels.annotate_update(Update(current=current))
    return found


def _render(ensemble: InferenceEnsemble, digests: Mapping[str, str], plans: Mapping[int, Plan]) -> _Configs:
    return {
        _Place(replica, part.index): _PodConfig(part, config)
        for replica, plan in plans.items()
        for part, config in build_pod_configs(ensemble, plan, digests)
    }


def _find_superseded(
    history: Sequence[SpecRevisionRecord], current: SpecRevisionRecord | None, spec_revision: SpecRevision
) -> tuple[SpecRevisionRecord | None, tuple[SpecRevisionRecord, ...]]:
    """Return the record of an earlier rollout of this spec revision, and those of others that have never served."""
    others = [stored for stored in history if stored is not current]
    earlier = next((stored for stored in others if stored.spec_revision == spec_revision), None)
    unserved = (stored for stored in others if not stored.served)
    return earlier, tuple(stored for stored in unserved if stored is not earlier)


def _locate(pod: ManagedPod) -> _Place:
    return _Place(pod.replica, int(pod.labels.get(labels.SHARD, 0)))


@dataclass
class _UpdateBuilder:
    """The working state of one step. See `next_update_step` for the fields."""

    record: EnsembleRecord
    ensemble: InferenceEnsemble
    decision: Decision
    all_pods: Mapping[str, ManagedPod]
    reports: Mapping[str, PodReport]
    history: Sequence[SpecRevisionRecord]
    now: float

    @cached_property
    def pods(self) -> dict[str, ManagedPod]:
        """The pods that follow the effective spec."""
        pods = {}
        for name, pod in sorted(self.all_pods.items()):
            is_current = pod.revision == self.decision.rollout.pod_revision
            if is_current and labels.UPDATE in pod.annotations and not pod.deleting:
                pods[name] = pod
        return pods

    @cached_property
    def ready(self) -> dict[str, PodReport]:
        """The report of each ready head among them. Shards combine nothing, and only their head can reach them."""
        reports = {}
        for name, pod in self.pods.items():
            if pod.ready and pod.is_head:
                reports[name] = self.reports.get(name, PodReport())
        return reports

    @cached_property
    def configs(self) -> _Configs:
        return _render(self.ensemble, self.decision.rollout.digests, self.decision.placement.plans)

    @cached_property
    def desired(self) -> tuple[InferenceEnsemble, Mapping[str, str]]:
        """The ensemble and the digests that are being rolled out."""
        pending = self.decision.rollout.pending
        if pending is None:
            return self.ensemble, self.decision.rollout.digests
        return self.ensemble.model_copy(update={"spec": pending.spec}), pending.digests

    @cached_property
    def candidate_configs(self) -> _Configs:
        return _render(*self.desired, self.decision.placement.plans)

    def build(self) -> UpdateStep:
        rollout = self.decision.rollout
        if rollout.candidate is not None:
            return self._advance_candidate(rollout.candidate)
        state = rollout.state if rollout.pending is None else rollout.pending.state
        step = UpdateStep(state, annotations=self._annotate())
        if rollout.effective_spec is not None and rollout.pending is None:
            return step
        if state.phase is RolloutPhase.SWITCHING:
            return self._confirm(replace(step, polled=tuple(self.ready)))
        if state.phase is RolloutPhase.REPLACING and self.record.command == f"{ABORT}:{state.id}":
            latest = find_last_good(self.history)
            desired, digests = self.desired
            if latest is not None and latest.spec_revision != hash_spec_revision(desired.spec, digests):
                return self._store(step, state, failure=_ABORTED)
        return step

    def _annotate(self, candidate: str = "", analysis: Analysis | None = None) -> dict[str, labels.Labels]:
        """Return the annotations that give the pods the effective version, and offer the ready ones a candidate."""
        version = self.decision.rollout.version or ""
        if analysis is not None:  # only the operator's verdict needs this field
            analysis = analysis.model_copy(update={"ignored_keys": None})
        without_candidate = self.all_pods
        if candidate:
            without_candidate = {name: pod for name, pod in self.all_pods.items() if name not in self.pods}
        annotations = _withdraw_candidates(without_candidate)
        for name, pod in self.pods.items():
            pod_version, pod_candidate = labels.parse_versions(pod.annotations)
            offered = candidate if name in self.ready or pod_candidate == candidate else ""
            if (pod_version, pod_candidate) == (version, offered):
                continue  # checked first, because `self.configs` is expensive to build
            place = _locate(pod)
            if place not in self.configs and place.shard == 0:  # all heads have the same settings
                place = min(self.configs, default=place)
            if place not in self.configs:
                continue
            update = Update(
                current=self._build_version(pod, self.configs[place].config, version),
                candidate=self._build_version(pod, self.candidate_configs[place].config, offered) if offered else None,
                analysis=analysis if offered else None,
            )
            annotations[name] = labels.annotate_update(update)
        return annotations

    def _build_version(self, pod: ManagedPod, config: RuntimeConfig, version_id: str) -> Version:
        """Return a version for a pod. It omits the fitted fields that the pod started with, which can be large."""
        version = Version.of(config, version_id)
        is_unchanged = pod.annotations.get(labels.FITTED) == hash_fitted_fields(version)
        return version.without_fitted_fields() if is_unchanged else version

    def _fits_annotations(self, current: RuntimeConfig, candidate: RuntimeConfig, pod: ManagedPod) -> bool:
        update = Update(
            current=self._build_version(pod, current, "a"), candidate=self._build_version(pod, candidate, "b")
        )
        return bool(labels.annotate_update(update))

    def _advance_candidate(self, candidate: Candidate) -> UpdateStep:
        state, command, analysis = candidate.state, self.record.command, candidate.analysis
        version = hash_version(candidate.spec, candidate.digests)
        if analysis is not None:  # the pods' sums depend on these two settings
            version = VersionId(f"{version}.{hash_json([analysis.row_tolerance, analysis.max_slowdown], 4)}")
        if state.version != version:
            state = state.update(version=version, phase=RolloutPhase.LOADING, method=IN_PLACE, verdict=None)
        if command == f"{PROMOTE}:{state.id}":  # a new ID marks the command as done
            state = state.update(approved=True, id=RolloutId(hash_json(command, 10)))
        idle = UpdateStep(annotations=self._annotate())
        failure = _ABORTED if command == f"{ABORT}:{state.id}" else next(self._list_failures(version), None)
        if failure is not None:
            return self._store(idle, state, failure=failure)
        try:
            obstacle, loads = (candidate.obstacle, ()) if candidate.obstacle else self._check_plans(candidate)
        except EnsembleError as error:
            obstacle, loads = str(error), ()
        if obstacle is not None:
            return self._fall_back(idle, state, obstacle)
        state = state.update(method=IN_PLACE, reason=self._explain_in_place(candidate, loads))
        if not loads and analysis is None:
            return self._promote(idle, state)
        is_urgent = state.approved or state.is_revert
        if not is_urgent and self._is_profiling() and not any(map(self._has_candidate, self.pods)):
            return self._store(idle, state.update(phase=RolloutPhase.PROFILING))
        step = UpdateStep(annotations=self._annotate(version, analysis), polled=tuple(self.ready))
        if (obstacle := next(self._list_obstacles(version), None)) is not None:
            return self._fall_back(step, state, obstacle)
        return self._judge(step, state, None if state.approved else analysis)

    def _is_profiling(self) -> bool:
        """Return whether a model of the candidate is being profiled, or is about to be."""
        for profile in self.decision.profiling.background:
            is_healthy = profile.last_error is None and profile.problem is None
            if is_healthy and (profile.device or profile.measuring):
                return True
        return False

    def _has_candidate(self, name: str) -> bool:
        return bool(self.pods[name].annotations.get(labels.CANDIDATE))

    def _judge(self, step: UpdateStep, state: RolloutState, analysis: Analysis | None) -> UpdateStep:
        """Promote the candidate once every ready pod has loaded it and the analysis has passed."""
        states = (report.state for report in self.ready.values())
        loaded = [one for one in states if (one.candidate, one.phase) == (state.version, UpdatePhase.READY)]
        is_loaded = len(loaded) == len(self.ready)
        if analysis is None and is_loaded:
            return self._promote(step, state)
        if analysis is None or not (is_loaded or state.phase is RolloutPhase.ANALYZING):
            return self._store(step, state.update(phase=RolloutPhase.LOADING))
        if state.phase is not RolloutPhase.ANALYZING:
            state = state.update(phase=RolloutPhase.ANALYZING, since=self.now)
        # After a restart of the operator, the deadline must not pass before the sums have been read.
        elapsed = self.now - state.since if self.ready.keys() <= self.reports.keys() else 0.0
        verdict = judge(analysis, pool(one.analysis for one in loaded if one.analysis is not None), elapsed)
        judged = state.update(verdict=verdict)
        if verdict.outcome is AnalysisState.FAILED:
            advice = f"to serve it nevertheless, run `ensemblectl promote {self.record.name}`"
            return self._store(step, judged, failure=f"the analysis failed: {verdict.message}; {advice}")
        if verdict.outcome is AnalysisState.PASSED and is_loaded:
            return self._promote(step, judged)
        return replace(self._store(step, state), state=judged, due=analysis.timeout_seconds - elapsed)

    def _list_failures(self, version: str) -> Iterator[str]:
        for name, pod in self.pods.items():
            if pod.annotations.get(labels.CANDIDATE) != version:
                continue
            report = self.ready.get(name, PodReport())
            phase = report.state.phase if report.state.candidate == version else None
            if not pod.ready and pod.ended is not None and pod.ended.exit_code == _KILLED:
                yield f"pod {name} was killed with both versions loaded; if it lacks memory, set rollout.inPlace: false"
            elif phase is UpdatePhase.FAILED and not report.state.needs_restart:
                yield f"pod {name} cannot load the new version: {report.state.reason[:1024]}"
            elif phase in (None, UpdatePhase.LOADING) and report.is_late(pod):
                yield f"pod {name} did not load the new version within the progress deadline"

    def _list_obstacles(self, version: str) -> Iterator[str]:
        """Yield the reasons why a version that a pod was given needs a new pod."""
        for name, report in self.ready.items():
            if report.is_silent:
                yield f"pod {name} is unreachable, or does not report its version"
            elif (report.state.candidate, report.state.phase) == (version, UpdatePhase.FAILED):
                yield f"pod {name} cannot switch in place: {report.state.reason}"
            elif report.state.phase is UpdatePhase.FAILED and report.state.candidate is None:
                yield f"pod {name} rejects the update, as an earlier runtime does: {report.state.reason}"

    def _check_plans(self, candidate: Candidate) -> tuple[str | None, tuple[str, ...]]:
        """Return why a pod cannot switch to the candidate, or else None and what the pods must load."""
        if not (self.configs and self.ready):
            return "no replica is serving as planned", ()
        loads: dict[str, None] = {}
        pods = {_locate(pod): pod for pod in self.pods.values()}
        for place, (part, config) in self.configs.items():
            change = check_in_place(config, desired := self.candidate_configs[place].config)
            if change.reason:
                return change.reason, ()
            if place in pods and not self._fits_annotations(config, desired, pods[place]):
                return "the two versions are too large for a pod's annotations", ()
            plan = self.decision.placement.plans[place.replica]
            summed = {member for cells in list_summing_gpu_groups(part, plan, config) for _, member, _ in cells}
            if summed.intersection(change.loads):
                return "a fused group with large outputs needs the memory of running requests to load on a GPU", ()
            shortfall = _check_memory(part, plan, change, candidate, pods.get(place))
            if shortfall:
                return shortfall, ()
            loads |= dict.fromkeys(change.loaded_names)
        return None, tuple(loads)

    def _explain_in_place(self, candidate: Candidate, loads: Sequence[str]) -> str:
        if not loads:
            return "only settings changed"
        guess = "; this is a guess from the previous model's profile" if candidate.estimates else ""
        return f"the pods' devices have memory for a second copy of {', '.join(loads)}{guess}"[:1024]

    def _promote(self, step: UpdateStep, state: RolloutState) -> UpdateStep:
        assert self.decision.rollout.candidate is not None
        estimates = {**state.estimates, **self.decision.rollout.candidate.estimates}
        return self._store(step, state.update(phase=RolloutPhase.SWITCHING, estimates=estimates))

    def _fall_back(self, step: UpdateStep, state: RolloutState, reason: str) -> UpdateStep:
        """Replace the pods instead. A candidate that needs an analysis is held until it is promoted by hand."""
        candidate, strategy = self.decision.rollout.candidate, self.ensemble.spec.rollout.strategy
        is_held = candidate is not None and candidate.analysis is not None and not state.approved
        phase = RolloutPhase.HELD if is_held else RolloutPhase.REPLACING
        return self._store(step, state.update(method=strategy.value, phase=phase, reason=reason[:1024]))

    def _confirm(self, step: UpdateStep) -> UpdateStep:
        """Complete the update once every ready pod serves the promoted version."""
        version = self.decision.rollout.version or ""
        waiting = [name for name, report in self.ready.items() if report.state.current != version]
        late = (f"pod {name} did not switch in time" for name in waiting if self.ready[name].is_late(self.pods[name]))
        if problems := [*self._list_obstacles(version), *late]:
            return self._fall_back(step, step.state, problems[0])
        if waiting or step.annotations:
            return step
        return self._store(step, step.state.update(phase=RolloutPhase.COMPLETE))

    def _store(self, step: UpdateStep, state: RolloutState, *, failure: str | None = None) -> UpdateStep:
        """Return the step with the writes that store the desired spec's state, and delete superseded attempts."""
        desired, digests = self.desired
        spec = desired.spec
        spec_revision = hash_spec_revision(spec, digests)
        stored = find_valid_record(self.history, spec_revision, spec)
        earlier, obsolete = _find_superseded(self.history, stored, spec_revision)
        if stored is not None and (stored.state, stored.failure, failure) == (state, None, None):
            return replace(step, state=state, history=HistoryUpdate(delete=obsolete))
        if earlier is not None:
            if not (state.is_revert or state.approved):  # a new attempt starts with a fresh record
                shown = state.update(id="", phase=RolloutPhase.LOADING)
                return replace(step, state=shown, history=HistoryUpdate(delete=(*obsolete, earlier)))
            # Deleting the earlier record would lose the reason to skip the analysis, so it is overwritten.
            state = state.update(since=self.now)
        pod_revision = self.decision.rollout.pod_revision
        if state.phase is RolloutPhase.REPLACING and failure is None:
            pod_revision = PodRevision(hash_json([state.version, pod_revision], 10))
        has_own_pods = state.is_promoted_in_place or self.decision.rollout.pending is None
        body = build_controller_revision(
            Owner.of(self.ensemble, self.record.uid),
            spec,
            digests,
            get_next_ordinal(self.history) if stored is None else stored.ordinal,
            served=state.is_promoted_in_place,
            failure=None if failure is None else RolloutFailure.of(spec, failure),
            accelerated=self.decision.placement.gpu_members,
            pod_revision=pod_revision,
            state=state,
            runtime=self.decision.rollout.runtime if has_own_pods else None,
        )
        return replace(step, state=state, history=HistoryUpdate((body,), obsolete))


def _check_memory(
    part: PodPlan, plan: Plan, change: InPlaceChange, candidate: Candidate, pod: ManagedPod | None
) -> str | None:
    """Return why a pod cannot load a change beside the version that serves, or None if it can.

    Args:
        part: The pod's devices and cells.
        plan: The plan of its replica.
        change: What to load. A member without a new profile is assumed to be as large as before.
        candidate: The version that they belong to.
        pod: The pod, or None if it does not exist yet.
    """
    model_bytes = None if pod is None else labels.parse_model_bytes(pod.annotations)
    host = f"the memory limit of the pod on {part.node}"
    needed = Counter[str]()
    free = {host: model_bytes or 0}
    if change.loads_transforms and pod is not None:
        needed[host] = compute_worker_set_bytes(part, plan)
    for cell in part.cells:
        device, member, size = cell
        on_cpu = device.kind is DeviceKind.CPU
        if on_cpu and model_bytes is None:
            continue
        where = host if on_cpu else f"{device.name} of {device.node}"
        free.setdefault(where, device.memory_bytes)
        free[where] -= get_cell_bytes(cell, plan) if on_cpu else get_incremental_bytes(cell, plan)
        if member not in change.loads:
            continue
        profile = candidate.get_profile(member, device.type)
        if profile is None:
            needed[where] += get_cell_bytes(cell, plan)
        elif (point := profile.at(size)) is not None:
            needed[where] += point.memory_bytes
        else:
            return f"the new profile of member '{member}' lacks the batch size {size}, at which it runs"
    return _describe_shortfall(needed, free, change.loaded_names, candidate)


def _describe_shortfall(
    needed: Mapping[str, int], free: Mapping[str, int], loads: Sequence[str], candidate: Candidate
) -> str | None:
    for where, size in needed.items():
        if size > free[where]:
            amounts = f"{size // MIB} MiB, and {where} has {max(0, free[where]) // MIB} MiB free"
            amounts += "; pods that start with rollout.inPlace: true reserve more" * where.startswith("the memory")
            return f"a second copy of {', '.join(loads)} needs {'an estimated ' * bool(candidate.estimates)}{amounts}"
    return None
