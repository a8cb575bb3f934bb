"""Decides how a change begins: in place or with new pods, and with or without an analysis. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ensemble_operator.api.ensemble import EnsembleSpec, MemberSpec
from ensemble_operator.api.status import RolloutPhase
from ensemble_operator.controller.decision import Candidate, PendingSpec
from ensemble_operator.controller.kube.records import SpecRevisionRecord
from ensemble_operator.controller.rollout.adoption import AdoptedPod
from ensemble_operator.manifests.model_volumes import list_claims, list_ensemble_claims
from ensemble_operator.manifests.revision import (
    LOCATION_FIELDS,
    RolloutState,
    VersionId,
    check_fixed_fields,
    check_rollout_settings,
    hash_version,
)
from ensemble_runtime.config.rollouts.updates import (
    explain_unavailable_analysis,
    has_new_transform_files,
    list_fitted_files,
)
from ensemble_runtime.config.verification import SAMPLES_KEY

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
    def version(self) -> VersionId:
        """The version of the spec."""
        return hash_version(self.spec, self.record.digests)


def begin_rollout(
    desired: PendingSpec,
    good: ServedSpec,
    pods: Sequence[AdoptedPod],
    list_served: Callable[[], Iterable[ServedSpec]],
) -> Candidate | RolloutState:
    """Return the desired spec as a candidate while `good` keeps serving, or else the state with which it rolls out.

    Args:
        desired: The desired spec, which has not been promoted. Its state has no phase until it is stored.
        good: The last spec that has served.
        pods: The ensemble's pods.
        list_served: Returns all stored specs that have served.
    """
    spec = desired.spec
    state = desired.state
    analysis = spec.rollout.analysis
    if analysis is not None and not _has_new_steps(desired, good, good.spec.members):
        analysis = None
    if analysis is not None and (state.is_revert or _has_served(desired, list_served())):
        analysis = None
        state = state.update(is_revert=True)
    obstacle = None if analysis is None else explain_unavailable_analysis(good.spec, spec)
    obstacle = obstacle or _check_specs(good, spec, desired.digests) or _check_pods(good, desired, pods)
    # A revert must be stored as one before it proceeds, because that overwrites the evidence that it has served.
    if obstacle is not None and analysis is None and state.phase is None and not state.is_revert:
        return state.update(method=spec.rollout.strategy.value, phase=RolloutPhase.REPLACING, reason=obstacle)
    return Candidate(spec, desired.digests, state, analysis, obstacle)


def _has_served(desired: PendingSpec, served_specs: Iterable[ServedSpec]) -> bool:
    """Return whether clients have already had the outputs of all the desired members and transforms, in one version."""
    for served in served_specs:
        members = [member for member in served.spec.members if not member.shadow]
        if not _has_new_steps(desired, served, members):
            return True
    return False


def _has_new_steps(desired: PendingSpec, served: ServedSpec, members: Iterable[MemberSpec]) -> bool:
    """Return whether the desired spec has other transform files, or a combined member that differs from these."""
    if has_new_transform_files(served.spec, desired.spec):
        return True
    before = {member.name: _identify_member(member, served.record.digests) for member in members}
    serving = (member for member in desired.spec.members if not member.shadow)
    return any(before.get(member.name) != _identify_member(member, desired.digests) for member in serving)


def _identify_member(member: MemberSpec, digests: Mapping[str, str]) -> object:
    return digests[member.name], member.model_dump(exclude={**_SCHEDULING_FIELDS, "model": LOCATION_FIELDS})


def _check_specs(good: ServedSpec, spec: EnsembleSpec, digests: Mapping[str, str]) -> str | None:
    """Return why the change needs new pods, as far as the two specs show it."""
    return (
        check_rollout_settings(spec)
        or check_fixed_fields(good.spec, spec)
        or _check_members(good, spec, digests)
        or _check_fitted_files(good.spec, spec)
        or _check_verification(good.spec, spec)
    )


def _check_members(good: ServedSpec, spec: EnsembleSpec, digests: Mapping[str, str]) -> str | None:
    for old, new in zip(good.spec.members, spec.members, strict=True):
        if digests[new.name] == good.record.digests[new.name]:
            if (old.model.uri, old.model.secret_name) != (new.model.uri, new.model.secret_name):
                return f"the file of member '{new.name}' has moved, and only a new pod checks its location"
        elif claims := set(list_claims([new.model])) - set(list_ensemble_claims(good.spec)):
            return f"member '{new.name}' is on claim {min(claims)}, which the pods do not mount"
    return None


def _check_fitted_files(running: EnsembleSpec, desired: EnsembleSpec) -> str | None:
    """Return why the running pods cannot use the desired files of the transforms and the explanations."""
    before = list_fitted_files(running)
    for key, source in list_fitted_files(desired).items():
        # The digests of such files come from the transforms' profile, and are part of the pods' names.
        if running.transforms != desired.transforms and None in (source.sha256, before[key].sha256):
            return f"{key} needs a `sha256` in both versions"
        if source.sha256 == before[key].sha256 and source.uri != before[key].uri:
            return f"{key} has moved, and only a new pod checks its location"
        claims = set(list_claims([source])) - set(list_ensemble_claims(running))
        if claims:
            return f"{key} is on claim {min(claims)}, which the pods do not mount"
    return None


def _check_verification(running: EnsembleSpec, desired: EnsembleSpec) -> str | None:
    """Return why the running pods cannot use the desired samples file."""
    if desired.verification is None or desired.verification == running.verification:
        return None
    if running.verification is None:  # the pods may run a release that does not know the field
        return "spec.verification cannot be added in place"
    claims = set(list_claims([desired.verification.source])) - set(list_ensemble_claims(running))
    return f"spec.verification is on claim {min(claims)}, which the pods do not mount" if claims else None


def _list_running_pods(good: ServedSpec, pods: Sequence[AdoptedPod]) -> list[AdoptedPod]:
    serving = (pod for pod in pods if pod.serving)
    return [pod for pod in serving if pod.pod_revision == good.record.pod_revision]


def _check_pods(good: ServedSpec, desired: PendingSpec, pods: Sequence[AdoptedPod]) -> str | None:
    own = _list_running_pods(good, pods)
    if not all(pod.is_updatable for pod in own):
        return "the pods were created without support for in-place updates"
    for pod in own:
        if obstacle := _check_secrets(good, desired, pod):
            return obstacle
    return None if any(pod.ready for pod in own) else "no pod is ready"


def _check_secrets(good: ServedSpec, desired: PendingSpec, pod: AdoptedPod) -> str | None:
    """Return why a pod's sidecars cannot download the new files with the Secrets that they have."""
    available = dict(pod.download_secrets)
    spec = desired.spec
    replaced = (member for member in spec.members if desired.digests[member.name] != good.record.digests[member.name])
    needed = {member.name: member.model.secret_name for member in replaced}
    if spec.verification is not None and spec.verification != good.spec.verification:
        needed[SAMPLES_KEY] = spec.verification.secret_name
    before = list_fitted_files(good.spec)
    for key, source in list_fitted_files(spec).items():
        if pod.is_head and source != before[key]:
            needed[key] = source.secret_name
    for file, secret in needed.items():
        if secret == available.get(file):
            continue
        if secret is None:
            return f"'{file}' no longer uses Secret {available[file]}, with which the pods would download it"
        return f"'{file}' needs Secret {secret}, and the pods have no sidecar that downloads it"
    return None
