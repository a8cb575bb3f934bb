"""Selects the spec that an ensemble's pods serve: the desired one, or the last good one in its place. No I/O."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.rollout import Mode, Strategy
from ensemble_operator.api.runtime_releases import CURRENT_RELEASE, OLDEST_SUPPORTED_VERSION
from ensemble_operator.api.signature import list_breaking_changes
from ensemble_operator.api.status import PROMOTE, UNDECIDED_PHASES
from ensemble_operator.controller.decision import Candidate, NodeFault, PendingSpec, Rollback, RolloutDecision
from ensemble_operator.controller.kube.records import EnsembleRecord, SpecRevisionRecord, to_canonical_json
from ensemble_operator.controller.rollout.adoption import AdoptedPod
from ensemble_operator.controller.rollout.candidates import ServedSpec, begin_rollout
from ensemble_operator.controller.rollout.history import find_failed_record, find_last_good, find_valid_record
from ensemble_operator.controller.rollout.runtimes import has_unsupported_runtime, list_unsupported_fields
from ensemble_operator.manifests.objects import hash_json
from ensemble_operator.manifests.revision import (
    UNRECORDED_RUNTIME,
    PodRevision,
    RolloutFailure,
    RolloutId,
    RolloutState,
    SpecRevision,
    VersionId,
    hash_spec_revision,
    hash_version,
    merge_spec,
    restore_spec,
)
from ensemble_operator.manifests.transforms import get_transform_key

_RESTARTED_AT = "restartedAt"


class SpecHashes(NamedTuple):
    """The hashes of a spec whose digests are all known."""

    version: VersionId
    spec_revision: SpecRevision


@dataclass(frozen=True, slots=True)
class Selection:
    """The effective spec, and how it is rolled out."""

    spec: EnsembleSpec
    rollout: RolloutDecision
    has_served: bool = False
    """Whether it is the last good spec."""


@dataclass(frozen=True, slots=True)
class VersionSelector:
    """Selects the effective spec of one ensemble."""

    record: EnsembleRecord
    history: Sequence[SpecRevisionRecord]
    pods: Sequence[AdoptedPod]
    unavailable_nodes: Collection[str]
    """Nodes of its pods that are deleted or NotReady."""
    parse: Callable[[str], EnsembleSpec | None]
    """Parses an earlier spec. It returns None if that is incompatible with this operator, or not allowed."""

    def select(self, spec: EnsembleSpec, digests: Mapping[str, str], hashes: SpecHashes | None) -> Selection:
        """Return the spec to serve for a valid desired spec. `hashes` is None while one of its digests is unknown."""
        if hashes is None:
            return Selection(spec, RolloutDecision(digests))
        version, spec_revision = hashes
        is_applied = spec.mode is not Mode.PLAN_ONLY

        # 1. A failed change stays rolled back, and OnDelete does not begin a change for a lost node.
        if is_applied:
            earlier = self._roll_back(spec, digests, spec_revision) or self._hold_for_on_delete(spec, hashes)
            if earlier is not None:
                return earlier

        # 2. A spec that has been promoted continues with its stored state.
        stored = find_valid_record(self.history, spec_revision, spec)
        if stored is not None and stored.state.phase not in UNDECIDED_PHASES:
            rollout = self._build_rollout(digests, version, stored.state, stored=stored)
            return Selection(spec, rollout, has_served=stored.served)

        # 3. Without running pods to change, there is nothing to decide.
        good = self._restore(find_last_good(self.history, spec_revision), spec) if is_applied else None
        if good is None:
            return Selection(spec, self._build_rollout(digests, version, RolloutState()))
        estimates = _keep_estimates(good.record.state.estimates, spec, digests)
        if version == good.version:
            state = RolloutState(version=good.record.state.version, estimates=estimates)
            return Selection(spec, self._build_rollout(digests, version, state, good=good))

        # 4. The change replaces the pods, or waits as a candidate while the last good spec serves.
        stored = stored or self._find_promoted_record()
        rollout_id = RolloutId(hash_json([spec_revision, self.record.command], 10))
        state = RolloutState(id=rollout_id, estimates=estimates) if stored is None else stored.state
        begun = begin_rollout(PendingSpec(spec, digests, state), good, self.pods, lambda: self._list_served(spec))
        if isinstance(begun, Candidate):
            return self._offer_candidate(begun, good)
        return Selection(spec, self._build_rollout(digests, version, begun, good=good))

    def defer_until_woken(self, selection: Selection, faults: Iterable[NodeFault]) -> Selection:
        """Return the selection with the version to wake with, if the desired one has never served."""
        rollout = selection.rollout
        is_change = not selection.has_served or rollout.candidate is not None
        if not is_change or rollout.pod_revision is None or selection.spec.mode is Mode.PLAN_ONLY:
            return selection
        stored = find_last_good(self.history)
        if stored is None or not self._is_waking(stored, faults):
            return selection
        good = self._restore(stored, selection.spec)
        desired = rollout.pending or PendingSpec(selection.spec, rollout.digests, RolloutState())
        if good is None or hash_version(desired.spec, desired.digests) == good.version:
            return selection
        return replace(selection, rollout=replace(rollout, wakes_with=good.version))

    def _is_waking(self, good: SpecRevisionRecord, faults: Iterable[NodeFault]) -> bool:
        """Return whether the ensemble was scaled to zero, and no pod has become ready or failed since.

        If the last good revision fails, the change may be the remedy, and must not wait.
        """
        if not good.warm_nodes:
            return False
        for fault in faults:
            if fault.pod_revision == good.pod_revision and fault.pods and not fault.is_rejection:
                return False
        for pod in self.pods:
            is_starting = not pod.ready and (pod.healthy or not pod.bound)
            if pod.serving and not (is_starting and pod.pod_revision == good.pod_revision):
                return False
        return True

    def find_breaking_change(self, spec: EnsembleSpec, spec_revision: SpecRevision | None) -> str | None:
        """Return how the desired spec would break the clients of the last good one, or None."""
        stored = find_last_good(self.history)
        if stored is None or stored.spec_revision == spec_revision:
            return None
        good = self._restore(stored, spec)
        if good is None:
            return None
        return next(list_breaking_changes(good.spec.request_signature, spec.request_signature), None)

    def select_fallback(self, desired: Selection | None, autoscaled_replicas: int) -> Selection | None:
        """Return the last good spec for an ensemble whose desired spec is blocked, or None if it has none.

        Args:
            desired: The result of `select`, or None if the desired spec is invalid.
            autoscaled_replicas: The present number of replicas. Autoscaling keeps it until the block ends.
        """
        present = json.loads(self.record.document)
        good = find_last_good(self.history)
        if good is None or present.get("suspend") or present.get("mode") == Mode.PLAN_ONLY:
            return None
        autoscaling = present.get("autoscaling")
        is_at_zero = present.get("replicas") == 0 and autoscaling is not None and autoscaling.get("scaleToZero")
        if autoscaling is not None and not is_at_zero:
            present["replicas"] = autoscaled_replicas
        # The fault of an invalid spec may be in a field that revisions do not store.
        for omitted in ((), ("rollout",), ("autoscaling",), ("rollout", "autoscaling")):
            fields = {name: value for name, value in present.items() if name not in omitted}
            document = merge_spec(json.loads(good.content), fields)
            spec = self.parse(document)
            if spec is not None:
                break
        else:
            return None
        selection = self._keep_serving(ServedSpec(document, spec, good))
        if desired is None:
            return selection
        if desired.rollout.effective_spec is not None:
            return _with_desired(selection, desired.rollout.candidate, desired.rollout.rollback)
        return _with_desired(selection, PendingSpec(desired.spec, desired.rollout.digests, desired.rollout.state))

    def check_pinned_image(self, spec: EnsembleSpec, hashes: SpecHashes | None) -> str | None:
        """Return why the spec's own image cannot serve it, if that is known to have an earlier release's runtime."""
        image = spec.placement.image
        stored = None if image is None else find_last_good(self.history)
        if stored is None or (hashes is not None and hashes.spec_revision == stored.spec_revision):
            return None
        release = (stored.runtime or UNRECORDED_RUNTIME).release
        good = self._restore(stored, spec) if release < CURRENT_RELEASE else None
        if good is None or good.spec.placement.image != image:
            return None
        fields = list_unsupported_fields(spec, good.spec, release)
        return f"spec.{fields[0]}: needs a newer runtime than the one in {image}" if fields else None

    def check_runtime_support(self, selection: Selection) -> str | None:
        """Return why the selection cannot be applied, if it would keep a runtime that is no longer supported."""
        stored = find_last_good(self.history)
        if stored is None or not has_unsupported_runtime(self.history):
            return None
        has_other_pods = any(pod.serving and pod.pod_revision != stored.pod_revision for pod in self.pods)
        is_rolling_back = selection.rollout.rollback is not None and has_other_pods
        if is_rolling_back or selection.spec.mode is Mode.PLAN_ONLY:
            return None

        # New pods get the default image, unless the spec names its own.
        image = selection.spec.placement.image
        keeps_image = image is not None and image == json.loads(stored.content).get("placement", {}).get("image")
        keeps_pods = selection.rollout.pod_revision == stored.pod_revision
        if keeps_image or keeps_pods:
            return f"the runtime is older than {OLDEST_SUPPORTED_VERSION}, so its pods keep serving but get no edits"
        return None

    def _roll_back(
        self, spec: EnsembleSpec, digests: Mapping[str, str], spec_revision: SpecRevision
    ) -> Selection | None:
        """Return the last good spec if the desired change has failed, and has not been promoted by hand."""
        failed = find_failed_record(self.history, spec, digests)
        if failed is None or failed.failure is None or self._find_promoted_record() is not None:
            return None
        good = self._restore(find_last_good(self.history, failed.spec_revision), spec)
        if good is None:
            return None
        selection = self._keep_serving(good)
        is_restarted = spec.restarted_at != json.loads(failed.content).get(_RESTARTED_AT)
        if is_restarted:
            selection = self._restart(good, spec.restarted_at)
            if hash_spec_revision(selection.spec, good.record.digests) == spec_revision:
                return None  # only a restart had failed, and this is another one
        failure = RolloutFailure.of(spec, failed.failure.message)
        return _with_desired(selection, rollback=Rollback(failed.spec_revision, failure))

    def _hold_for_on_delete(self, spec: EnsembleSpec, hashes: SpecHashes) -> Selection | None:
        """Return the last good spec if a replica was lost with its node. OnDelete waits until a user deletes pods."""
        if spec.rollout.strategy is not Strategy.ON_DELETE or not self.unavailable_nodes:
            return None
        version, spec_revision = hashes
        serving = (pod for pod in self.pods if pod.serving)
        replaced = {pod.replica for pod in serving if not self._is_lost(pod)}
        lost_versions = set()
        for pod in self.pods:
            # A pod that Kubernetes evicted from its node stays Terminating, and counts until it has a successor.
            is_counted = pod.serving or pod.replica not in replaced
            if pod.pod_revision and is_counted and self._is_lost(pod):
                lost_versions.add(pod.version)
        good = self._restore(find_last_good(self.history, spec_revision), spec)
        # If pods of the new version were lost, a user has already started the rollout.
        if good is None or good.version == version or lost_versions != {good.version}:
            return None
        return self._keep_serving(good)

    def _offer_candidate(self, candidate: Candidate, good: ServedSpec) -> Selection:
        """Keep the last good spec serving beside a candidate. A restart does not wait for the analysis."""
        # A stored candidate has been through this.
        is_new = candidate.state.phase is None
        is_restarted = candidate.spec.restarted_at not in (None, good.spec.restarted_at)
        if is_new and is_restarted and candidate.analysis is not None:
            pending = PendingSpec(candidate.spec, candidate.digests, RolloutState())
            return _with_desired(self._restart(good, candidate.spec.restarted_at), pending)
        return _with_desired(self._keep_serving(good), candidate)

    def _keep_serving(self, good: ServedSpec) -> Selection:
        rollout = self._build_rollout(good.record.digests, good.version, good.record.state, stored=good.record)
        return Selection(good.spec, replace(rollout, effective_spec=good.document), has_served=True)

    def _restart(self, good: ServedSpec, restarted_at: str | None) -> Selection:
        """Return the last good spec with another `restartedAt`. It gets new pods, and a record of its own."""
        if restarted_at == good.spec.restarted_at:
            return self._keep_serving(good)
        spec = good.spec.model_copy(update={"restarted_at": restarted_at})
        document = to_canonical_json(json.loads(good.document) | {_RESTARTED_AT: restarted_at})
        digests = good.record.digests
        stored = find_valid_record(self.history, hash_spec_revision(spec, digests), spec)
        state = RolloutState(estimates=good.record.state.estimates) if stored is None else stored.state
        rollout = self._build_rollout(digests, hash_version(spec, digests), state, stored=stored, good=good)
        return Selection(spec, replace(rollout, effective_spec=document), has_served=True)

    def _build_rollout(
        self,
        digests: Mapping[str, str],
        version: VersionId,
        state: RolloutState,
        *,
        stored: SpecRevisionRecord | None = None,
        good: ServedSpec | None = None,
    ) -> RolloutDecision:
        pod_revision = _choose_pod_revision(version, stored, good, self.pods)
        return RolloutDecision(digests, pod_revision, state.version or version, state)

    def _restore(self, stored: SpecRevisionRecord | None, present: EnsembleSpec) -> ServedSpec | None:
        if stored is None:
            return None
        document = restore_spec(json.loads(stored.content), present)
        spec = self.parse(document)
        return None if spec is None else ServedSpec(document, spec, stored)

    def _list_served(self, present: EnsembleSpec) -> Iterator[ServedSpec]:
        """Yield the stored specs whose models have served."""
        for stored in self.history:
            served = self._restore(stored, present) if stored.served or stored.state.is_revert else None
            if served is not None:
                yield served

    def _find_promoted_record(self) -> SpecRevisionRecord | None:
        """Return the record that `ensemblectl promote` names, until the promotion is stored."""
        undecided = (stored for stored in self.history if stored.state.phase in UNDECIDED_PHASES)
        return next((stored for stored in undecided if self.record.command == f"{PROMOTE}:{stored.state.id}"), None)

    def _is_lost(self, pod: AdoptedPod) -> bool:
        return any(device.node in self.unavailable_nodes for device in pod.devices)


def _keep_estimates(estimates: Mapping[str, str], spec: EnsembleSpec, digests: Mapping[str, str]) -> dict[str, str]:
    """Return the estimates for the models and the transforms that a spec still has."""
    used = set(digests.values())
    if estimates and spec.transforms:
        used.add(get_transform_key(spec)[0])
    return {new: old for new, old in estimates.items() if new in used}


def _with_desired(
    selection: Selection, pending: PendingSpec | None = None, rollback: Rollback | None = None
) -> Selection:
    """Return the selection of an earlier spec, with what has become of the desired one."""
    return replace(selection, rollout=replace(selection.rollout, pending=pending, rollback=rollback))


def _choose_pod_revision(
    version: VersionId, stored: SpecRevisionRecord | None, good: ServedSpec | None, pods: Sequence[AdoptedPod]
) -> PodRevision:
    """Return the revision of the pods that serve a version. If its record was lost, the pods supply it."""
    taken = {pod.pod_revision for pod in pods if pod.version != version}
    if good is not None and good.version != version:
        taken.add(good.record.pod_revision)
    running = {pod.pod_revision for pod in pods if pod.version == version} - taken
    if stored is not None:
        runs_in_other_pods = bool(running) and stored.pod_revision not in running
        if not (stored.served and runs_in_other_pods):
            return stored.pod_revision
    if running:
        return min(running)
    if good is not None and good.version == version:
        return good.record.pod_revision
    # Pods that started with this version may have been updated since, and must then differ from their successors.
    if PodRevision(version) in taken:
        return PodRevision(hash_json([version, sorted(taken)], 10))
    return PodRevision(version)
