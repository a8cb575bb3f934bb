"""The identifiers of a rollout, and the ControllerRevisions that store specs for rollbacks.

A version is computed from the spec, never from the rendered pod. An operator upgrade that renders
pods differently therefore restarts nothing, and neither does a change that no pod would notice, such as `replicas`.

A spec revision covers all fields that replicas are planned and built from. Like those of a StatefulSet, it is stored in
a ControllerRevision that is named after its content. The other fields always follow the current spec.

A rollout has five identifiers:

- The version covers the fields that pods are built from, and the model digests. Responses name it as `revision`.
- The pod revision is usually the version that its first pod started with, so only a rolling update changes it. It is
  the label `ensembles.dev/revision`.
- The spec revision also covers fields such as `objective` and `devices`. It is the label `ensembles.dev/edition`.
- The desired-spec hash omits `replicas`, `autoscaling` and `restartedAt`, so that only other edits retry a failure.
- The rollout ID covers the spec revision and the last command, so `promote` and `abort` apply to one attempt.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, NewType, Self

from pydantic import ConfigDict, Field

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.objective import Goal
from ensemble_operator.api.rollout import Strategy
from ensemble_operator.api.runtime_releases import OLDEST_SUPPORTED_RELEASE
from ensemble_operator.api.status import RolloutPhase
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.objects import Object, Owner, append_suffix, dump_without_defaults, hash_json
from ensemble_operator.planner import Plan
from ensemble_runtime.config import Member, Schema
from ensemble_runtime.config.rollouts.analysis import Verdict
from ensemble_runtime.config.rollouts.updates import Version, describe_fixed_change, list_fixed_differences

VersionId = NewType("VersionId", str)
"""Identifies what pods serve: the fields that they are built from, and the model digests."""
PodRevision = NewType("PodRevision", str)
"""Identifies a generation of pods. An in-place update changes their version, and keeps their pod revision."""
SpecRevision = NewType("SpecRevision", str)
"""Identifies a stored spec: the fields that replicas are planned and built from, and the model digests."""
DesiredSpecHash = NewType("DesiredSpecHash", str)
"""Identifies the spec that a failed rollout was for. The rollout is retried when it changes."""
RolloutId = NewType("RolloutId", str)
"""Identifies one attempt to roll out a spec revision, so that a command does not apply to a later one."""

POD_TEMPLATE_VERSION = 1
"""Increase this only if the pods of older operators must be replaced, because it restarts every ensemble."""

_POD_FIELDS = (
    "restarted_at",
    "inputs",
    "outputs",
    "transforms",
    "combination",
    "serving",
    "verification",
    "explanation",
)
LOCATION_FIELDS = {"uri", "sha256", "secret_name"}
_IN_PLACE_FIELDS: dict[str, Any] = {
    "members": {"__all__": {"weight": True, "shadow": True, "calibration": True, "model": LOCATION_FIELDS}},
    "combination": {"cascade"},
    "serving": {"quorum", "timeout_ms", "member_timeout_ms"},
    "verification": True,
}
_PLACEMENT_FIELDS = {
    "tolerations",
    "priority_class_name",
    "runtime_class_name",
    "service_account_name",
    "image",
    "image_variant",
    "image_pull_secrets",
    "labels",
    "annotations",
    "scheduler_name",
    "resources",
    "env",
    "volumes",
    "volume_mounts",
}


def hash_version(spec: EnsembleSpec, digests: Mapping[str, str]) -> VersionId:
    """Hash the spec fields that a pod is built from into 10 hexadecimal digits.

    Fields with their default value are omitted, so that a field added by a later version does not change the hash.

    Args:
        digests: The model digest of each member. A new file at the same URI is a new version.
    """
    # Batch sizes, device kinds and the objective affect pods only through the plan.
    fields = dump_without_defaults(spec, include=dict.fromkeys(_POD_FIELDS, True) | {"placement": _PLACEMENT_FIELDS})
    # The same is true of a cascade's stage ratios.
    fields.get("combination", {}).get("cascade", {}).pop("reached", None)
    intent: dict[str, Any] = {
        "template": POD_TEMPLATE_VERSION,
        "members": [dump_without_defaults(member, include=set(Member.model_fields)) for member in spec.members],
        "digests": {member.name: digests[member.name] for member in spec.members},
        **{name: value for name, value in fields.items() if value != {}},
    }
    return VersionId(hash_json(intent, 10))


def hash_pod_revision(spec: EnsembleSpec, digests: Mapping[str, str]) -> PodRevision:
    """Return the default pod revision of a spec, which is the version that its pods start with."""
    return PodRevision(hash_version(spec, digests))


def hash_fitted_fields(version: Version) -> str:
    """Return the value of `labels.FITTED` for a pod that starts with this version."""
    return hash_json(version.model_dump(mode="json", include={"fitted"}), 16)


def hash_replica(plan: Plan, pod_revision: PodRevision, collisions: int = 0) -> str:
    """Hash a replica's plan and pod revision into the 8 hexadecimal digits in its pods' names.

    Like a Deployment's `collisionCount`, `collisions` gives other names if the usual ones are taken.
    """
    return hash_json([plan.digest, pod_revision, *([collisions] if collisions else [])], 8)


SPEC_REVISION_LABEL = f"{labels.GROUP}/edition"
"""The hash of the spec revision."""
SERVED_ANNOTATION = f"{labels.GROUP}/served"
"""Set once all replicas of the revision have been ready."""
FORMAT_ANNOTATION = f"{labels.GROUP}/format"
"""The format version of the data. It is `v1alpha1` if the annotation is absent."""
FAILURE_ANNOTATION = f"{labels.GROUP}/failure"
"""The reason why the revision was rolled back."""
ON_GPUS_ANNOTATION = f"{labels.GROUP}/on-gpus"
"""Maps comma-separated members that run, or last ran, on GPUs to the replicas in which they do."""
WARM_NODES_ANNOTATION = f"{labels.GROUP}/warm-nodes"
"""The comma-separated nodes on which the ensemble served before it was scaled to zero, until it has woken."""
MODEST_DEFAULT_ANNOTATION = f"{labels.GROUP}/modest-default"
"""Set on the revisions of an ensemble that began with a default limit of CPU devices."""
STATE_ANNOTATION = f"{labels.GROUP}/rollout"
"""The `RolloutState` of the revision."""
RUNTIME_ANNOTATION = f"{labels.GROUP}/runtime"
"""The `Runtime` of a revision or of a pod."""

_UNVERSIONED_FIELDS = {"replicas", "autoscaling", "suspend", "mode", "priority", "preemption", "rollout", "service"}
_UNSTORED_FIELDS = {*_UNVERSIONED_FIELDS, "common_metadata"}
"""A restored spec needs no `commonMetadata`, because every write takes it from the current one."""


@dataclass(frozen=True, slots=True)
class RolloutFailure:
    """The reason why a spec revision was rolled back."""

    desired_spec_hash: DesiredSpecHash
    """The `hash_desired_spec` at the time of the rollback, which earlier releases compare."""
    message: str
    change_hash: DesiredSpecHash | None = None
    """The `hash_change` at the time of the rollback, or None if an earlier release stored the failure."""

    @classmethod
    def of(cls, spec: EnsembleSpec, message: str) -> Self:
        """Return the failure of a desired spec."""
        return cls(hash_desired_spec(spec), message, hash_change(spec))

    def applies_to(self, spec: EnsembleSpec) -> bool:
        """Return whether the spec still has the change that failed."""
        if self.change_hash is None:
            return self.desired_spec_hash == hash_desired_spec(spec)
        return self.change_hash == hash_change(spec)


class Runtime(Schema):
    """The images of a pod revision. They enter no hash."""

    model_config = ConfigDict(extra="ignore")

    release: int = Field(description="The release whose commands and configuration the images accept.")
    images: dict[str, str] = Field(description="By variant, because a replica can move between CPUs and GPUs.")

    @property
    def is_supported(self) -> bool:
        """Whether the operator knows which commands and configuration the images accept."""
        return self.release >= OLDEST_SUPPORTED_RELEASE


UNRECORDED_RUNTIME = Runtime(release=0, images={})
"""Stands for the runtime of a pod or a served revision without `RUNTIME_ANNOTATION`. It is not supported."""


class RolloutState(Schema):
    """The method and the progress of a spec revision's rollout. It is empty if no pod had to change."""

    model_config = ConfigDict(extra="ignore")

    id: RolloutId = Field(
        RolloutId(""), description="A command must name it, so that it does not apply to a later rollout."
    )
    version: VersionId = Field(VersionId(""), description="The version's ID in the pods. Default: `hash_version`.")
    method: str = ""
    reason: str = Field("", description="Why the method is used.")
    phase: RolloutPhase | None = None
    since: float = Field(0.0, description="The Unix time at which the analysis or the revert began.")
    approved: bool = Field(False, description="Whether it was promoted by hand.")
    is_revert: bool = Field(False, description="Whether its models have served before, and so need no analysis.")
    replicas: int = Field(0, description="With autoscaling, the most replicas that had devices during the rollout.")
    waiting_since: float = Field(0.0, description="The Unix time at which the progress deadline began, if it runs.")
    verdict: Verdict | None = None
    estimates: dict[str, str] = Field({}, description="Maps unprofiled digests to those whose profiles stand in.")

    @property
    def is_promoted_in_place(self) -> bool:
        """Whether the pods of the previous spec revision serve this one."""
        return self.phase in (RolloutPhase.SWITCHING, RolloutPhase.COMPLETE)

    def update(self, **fields: Any) -> Self:
        """Return a copy with other values."""
        return self.model_copy(update=fields)


def dump_versioned_fields(spec: EnsembleSpec) -> Object:
    """Return the fields that make up a spec revision, without those that have their default value."""
    return dump_without_defaults(spec, exclude=_UNSTORED_FIELDS)


def hash_spec_revision(spec: EnsembleSpec, digests: Mapping[str, str]) -> SpecRevision:
    """Hash a spec revision into 10 hexadecimal digits. See `hash_version` for `digests`."""
    return SpecRevision(hash_json([dump_versioned_fields(spec), dict(digests)], 10))


def hash_desired_spec(spec: EnsembleSpec) -> DesiredSpecHash:
    """Hash the whole spec except `replicas`, which autoscalers write."""
    return DesiredSpecHash(hash_json(dump_without_defaults(spec, exclude={"replicas"}), 10))


def hash_change(spec: EnsembleSpec) -> DesiredSpecHash:
    """Hash the spec without its capacity and `restartedAt`. Editing those must not resume a rejected change."""
    return hash_desired_spec(spec.model_copy(update={"autoscaling": None, "restarted_at": None}))


def check_rollout_settings(spec: EnsembleSpec) -> str | None:
    """Return why a change needs new pods, if `spec.rollout` rules out updates in place."""
    rollout = spec.rollout
    if rollout.in_place is False:
        return "rollout.inPlace is false"
    if rollout.strategy is not Strategy.ROLLING_UPDATE:
        return f"rollout.strategy is {rollout.strategy}"
    if rollout.mix_revisions is False and (spec.replicas > 1 or spec.autoscaling is not None):
        return "rollout.mixRevisions is false, and pods do not switch at the same instant"
    return None


def check_fixed_fields(running: EnsembleSpec, desired: EnsembleSpec) -> str | None:
    """Return why a change needs new pods, if it is to a field that cannot change in place."""
    excluded = _IN_PLACE_FIELDS | dict.fromkeys(_UNSTORED_FIELDS, True)
    before, after = (spec.model_dump(by_alias=True, exclude=excluded) for spec in (running, desired))
    paths = [("spec", *path) for path in list_fixed_differences(before, after)]
    if not paths:
        return None
    fields = dict.fromkeys(f"spec.{path[1]}" for path in paths)
    return describe_fixed_change(paths) or f"the change to {', '.join(fields)} cannot be made in place"


def restore_spec(content: Mapping[str, Any], present: EnsembleSpec) -> str:
    """Return, as JSON, the spec of a stored revision with the unversioned fields of the current spec.

    Args:
        content: The result of `dump_versioned_fields`.
    """
    return merge_spec(content, dump_without_defaults(present, include=_UNVERSIONED_FIELDS))


def merge_spec(content: Mapping[str, Any], present: Mapping[str, Any]) -> str:
    """Like `restore_spec`, for a current spec that has not been validated."""
    unversioned = {name: value for name, value in present.items() if name in _UNVERSIONED_FIELDS}
    if content.get("objective", {}).get("goal") != Goal.GOODPUT:  # that revision has no latency target to scale by
        unversioned.pop("autoscaling", None)
    return json.dumps({**content, **unversioned}, sort_keys=True, separators=(",", ":"))


def build_controller_revision(
    owner: Owner,
    spec: EnsembleSpec,
    digests: Mapping[str, str],
    ordinal: int,
    *,
    served: bool = False,
    failure: RolloutFailure | None = None,
    accelerated: Mapping[int, frozenset[str]] = MappingProxyType({}),
    pod_revision: PodRevision | None = None,
    state: RolloutState | None = None,
    runtime: Runtime | None = None,
) -> Object:
    """Build the ControllerRevision that stores a spec revision.

    Args:
        digests: The model digest of each member.
        ordinal: The sequence number of the revision.
        served: Whether all replicas of the revision have been ready.
        failure: The reason why it was rolled back.
        accelerated: The members that run, or last ran, on GPUs, by replica.
        pod_revision: The revision of its pods, if that is not the spec's hash.
        state: The state of its rollout.
        runtime: The runtime of its pods.
    """
    spec_revision = hash_spec_revision(spec, digests)
    hashes = {labels.REVISION: pod_revision or hash_pod_revision(spec, digests), SPEC_REVISION_LABEL: spec_revision}
    notes = annotate_revision(served=served, failure=failure, accelerated=accelerated, state=state, runtime=runtime)
    data = {"spec": dump_versioned_fields(spec), "digests": dict(digests)}
    return build_revision_object(owner, hashes, notes, ordinal, data)


def annotate_revision(
    *,
    served: bool,
    failure: RolloutFailure | None,
    accelerated: Mapping[int, frozenset[str]],
    state: RolloutState | None,
    runtime: Runtime | None,
) -> labels.Labels:
    """Return the annotations of a ControllerRevision. See `build_controller_revision` for the arguments."""
    notes = {FORMAT_ANNOTATION: "v1alpha1"} | ({SERVED_ANNOTATION: "true"} if served else {})
    if failure is not None:
        change = {} if failure.change_hash is None else {"change": failure.change_hash}
        stored = {"asked": failure.desired_spec_hash, "message": failure.message, **change}
        notes[FAILURE_ANNOTATION] = json.dumps(stored)
    if state is not None and state != RolloutState():
        notes[STATE_ANNOTATION] = state.model_dump_json(by_alias=True, exclude_defaults=True)
    if accelerated:
        replicas: dict[str, list[int]] = {}  # by members: most replicas are alike, so this keeps the annotation small
        for replica, members in sorted(accelerated.items()):
            replicas.setdefault(",".join(sorted(members)), []).append(replica)
        notes[ON_GPUS_ANNOTATION] = json.dumps(replicas, sort_keys=True, separators=(",", ":"))
    if runtime is not None:
        notes[RUNTIME_ANNOTATION] = runtime.model_dump_json()
    return notes


def build_revision_object(
    owner: Owner, hashes: labels.Labels, notes: labels.Labels, ordinal: int, data: Object
) -> Object:
    """Build a ControllerRevision from its own labels, its annotations and its data."""
    spec_revision = hashes[SPEC_REVISION_LABEL]
    return {
        "apiVersion": "apps/v1",
        "kind": "ControllerRevision",
        "metadata": owner.metadata(
            append_suffix(owner.name, f"-{spec_revision}"), labels.build_common_labels(owner.name) | hashes, notes
        ),
        "revision": ordinal,
        "data": data,
    }
