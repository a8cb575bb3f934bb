"""Chooses the spec that an ensemble's pods serve during a change, and the revision that they are labelled with.

A version is the `hash_pod_revision` of a spec. Pods are named and selected by their revision, which is the version that
the first of them started with. An in-place update changes the version and keeps the revision. No I/O.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from ensemble_operator.api.ensemble import EnsembleSpec, MemberSpec
from ensemble_operator.api.rollout import Strategy
from ensemble_operator.api.status import RolloutPhase
from ensemble_operator.controller.decision import Candidate
from ensemble_operator.controller.kube.records import EnsembleRecord, SpecRevisionRecord
from ensemble_operator.controller.scheduler.demand import AdoptedPod
from ensemble_operator.manifests.model_volumes import list_claims, list_ensemble_claims
from ensemble_operator.manifests.objects import hash_json
from ensemble_operator.manifests.revision import RolloutState, hash_pod_revision, hash_spec_revision
from ensemble_operator.profiles.table import ProfileTable

_LOCATION = {"uri", "sha256", "secret_name"}
_IN_PLACE_FIELDS: dict[str, Any] = {
    "members": {"__all__": {"weight": True, "shadow": True, "calibration": True, "model": _LOCATION}},
    "combination": {"cascade"},
    "serving": {"quorum", "timeout_ms", "member_timeout_ms"},
    "verification": True,
}
_SCHEDULING_FIELDS: dict[str, Any] = dict.fromkeys(("weight", "shadow", "batch_sizes", "device_kinds", "fuse"), True)
"""The fields of a member that do not affect its output."""


@dataclass(frozen=True, slots=True)
class ServedSpec:
    """An earlier spec that has served."""

    document: str
    """The spec as canonical JSON."""
    spec: EnsembleSpec
    record: SpecRevisionRecord

    @property
    def version(self) -> str:
        """The version of the spec."""
        return hash_pod_revision(self.spec, self.record.digests)


def begin_rollout(
    record: EnsembleRecord,
    spec: EnsembleSpec,
    digests: Mapping[str, str],
    stored: SpecRevisionRecord | None,
    good: ServedSpec | None,
    pods: Sequence[AdoptedPod],
) -> Candidate | RolloutState:
    """Return the desired spec as a candidate while `good` keeps serving, or else the state with which it rolls out.

    Args:
        spec: Its desired spec, which has not been promoted.
        digests: The model digest of each member.
        stored: The record of that spec, if it has one.
        good: The last spec that has served.
    """
    if good is None:
        return RolloutState()
    estimates = {new: old for new, old in good.record.state.estimates.items() if new in digests.values()}
    if hash_pod_revision(spec, digests) == good.version:
        return RolloutState(version=good.record.state.version, estimates=estimates)
    rollout_id = hash_json([hash_spec_revision(spec, digests), record.command], 10)
    state = stored.state if stored is not None else RolloutState(id=rollout_id, estimates=estimates)
    old = {m.name: _identify_member(m, good.record.digests) for m in good.spec.members}
    changed = (m for m in spec.members if not m.shadow and old.get(m.name) != _identify_member(m, digests))
    analysis = spec.rollout.analysis if any(changed) else None
    obstacle = _check_specs(good, spec, digests) or _check_pods(good.record.revision, pods)
    if obstacle is not None and analysis is None and stored is None:
        return state.update(method=spec.rollout.strategy.value, phase=RolloutPhase.REPLACING, reason=obstacle)
    return Candidate(spec, digests, state, analysis, obstacle)


def _identify_member(member: MemberSpec, digests: Mapping[str, str]) -> object:
    return digests[member.name], member.model_dump(exclude={**_SCHEDULING_FIELDS, "model": _LOCATION})


def _check_specs(good: ServedSpec, spec: EnsembleSpec, digests: Mapping[str, str]) -> str | None:
    """Return why the change needs new pods, as far as the two specs show it."""
    rollout = spec.rollout
    if rollout.in_place is False:
        return "rollout.inPlace is false"
    if rollout.strategy is not Strategy.ROLLING_UPDATE:
        return f"rollout.strategy is {rollout.strategy}"
    if rollout.mix_revisions is False and (spec.replicas > 1 or spec.autoscaling is not None):
        return "rollout.mixRevisions is false, and pods do not switch at the same instant"
    before, after = (one.model_dump(by_alias=True, exclude=_IN_PLACE_FIELDS) for one in (good.spec, spec))
    if fields := [f"spec.{name}" for name in before | after if before.get(name) != after.get(name)]:
        return f"the change to {', '.join(fields)} cannot be made in place"
    for old, new in zip(good.spec.members, spec.members, strict=True):
        if digests[new.name] == good.record.digests[new.name]:
            if (old.model.uri, old.model.secret_name) != (new.model.uri, new.model.secret_name):
                return f"the file of member '{new.name}' has moved, and only a new pod checks its location"
        elif new.model.secret_name is not None:
            return f"member '{new.name}' needs Secret {new.model.secret_name}, which only init containers get"
        elif claims := set(list_claims([new.model])) - set(list_ensemble_claims(good.spec)):
            return f"member '{new.name}' is on claim {min(claims)}, which the pods do not mount"
    return _check_verification(good.spec, spec)


def _check_verification(running: EnsembleSpec, desired: EnsembleSpec) -> str | None:
    """Return why the running pods cannot use the desired samples file."""
    if desired.verification is None or desired.verification == running.verification:
        return None
    if running.verification is None:  # the pods may run a release that does not know the field
        return "spec.verification cannot be added in place"
    if desired.verification.secret_name is not None:
        return f"spec.verification needs Secret {desired.verification.secret_name}, which only init containers get"
    claims = set(list_claims([desired.verification.source])) - set(list_ensemble_claims(running))
    return f"spec.verification is on claim {min(claims)}, which the pods do not mount" if claims else None


def _check_pods(revision: str, pods: Sequence[AdoptedPod]) -> str | None:
    own = [pod for pod in pods if pod.serving and pod.revision == revision]
    if not all(pod.is_updatable for pod in own):
        return "the pods were created without support for in-place updates"
    return None if any(pod.ready for pod in own) else "no pod is ready"


def choose_revision(
    version: str, stored: SpecRevisionRecord | None, good: ServedSpec | None, pods: Sequence[AdoptedPod]
) -> str:
    """Return the revision of the pods that serve a version. If its record was lost, the pods supply it."""
    taken = {pod.revision for pod in pods if pod.version != version}
    if good is not None and good.version != version:
        taken.add(good.record.revision)
    running = {pod.revision for pod in pods if pod.version == version} - taken
    if stored is not None and (stored.revision in running or not (running and stored.served)):
        return stored.revision
    if good is not None and good.version == version and not running:
        return good.record.revision
    # Pods that started with this version may have been updated since, and must then differ from their successors.
    return min(running, default=hash_json([version, sorted(taken)], 10) if version in taken else version)


def add_estimates(table: ProfileTable, estimates: Mapping[str, str]) -> ProfileTable:
    """Fill in the missing profiles of each digest in `estimates` from those of the digest that it maps to."""
    guessed = {
        (new, *key[1:]): replace(profile, digest=new)
        for new, old in estimates.items()
        for key, profile in table.profiles.items()
        if key[0] == old and (new, *key[1:]) not in table.profiles
    }
    return replace(table, profiles={**table.profiles, **guessed}) if guessed else table
