"""Pod revisions, which decide whether a pod is up to date, and spec revisions, which are kept for rollbacks.

A pod revision is computed from the spec and the plan, never from the rendered pod. An operator upgrade that renders
pods differently therefore restarts nothing, and neither does a change that no pod would notice, such as `replicas`.

A spec revision covers all fields that replicas are planned and built from. Like those of a StatefulSet, it is stored in
a ControllerRevision that is named after its content. The other fields always follow the current spec.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, Self

from pydantic import ConfigDict, Field

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.objective import Goal
from ensemble_operator.api.status import RolloutPhase
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.objects import Object, Owner, append_suffix, dump_without_defaults, hash_json
from ensemble_operator.planner.plan import Plan
from ensemble_runtime.config import Member, Schema
from ensemble_runtime.config.analysis import Verdict

POD_TEMPLATE_VERSION = 1
"""Increase this only if the pods of older operators must be replaced, because it restarts every ensemble."""

_POD_FIELDS = ("restarted_at", "inputs", "outputs", "combination", "serving", "verification")
_PLACEMENT_FIELDS = {
    "tolerations",
    "priority_class_name",
    "runtime_class_name",
    "service_account_name",
    "image",
    "image_pull_secrets",
    "labels",
    "annotations",
    "scheduler_name",
    "resources",
}


def hash_pod_revision(spec: EnsembleSpec, digests: Mapping[str, str]) -> str:
    """Hash the spec fields that a pod is built from into 10 hexadecimal digits.

    Fields with their default value are omitted, so that a field added by a later version does not change the hash.

    Args:
        digests: The model digest of each member. A new file at the same URI is a new revision.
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
    return hash_json(intent, 10)


def hash_replica(plan: Plan, revision: str) -> str:
    """Hash a replica's plan and pod revision into the 8 hexadecimal digits in its pods' names."""
    return hash_json([plan.digest, revision], 8)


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
STATE_ANNOTATION = f"{labels.GROUP}/rollout"
"""The `RolloutState` of the revision."""

_UNVERSIONED_FIELDS = {"replicas", "autoscaling", "suspend", "mode", "priority", "preemption", "rollout", "service"}


@dataclass(frozen=True, slots=True)
class RolloutFailure:
    """The reason why a spec revision was rolled back."""

    asked: str
    """The `hash_desired_spec` at the time of the rollback. The rollout is retried when it changes."""
    message: str


class RolloutState(Schema):
    """The method and the progress of a spec revision's rollout. It is empty if no pod had to change."""

    model_config = ConfigDict(extra="ignore")

    id: str = Field("", description="A command must name it, so that it does not apply to a later rollout.")
    version: str = Field("", description="The version's ID in the pods. Default: the `hash_pod_revision`.")
    method: str = ""
    reason: str = Field("", description="Why the method is used.")
    phase: RolloutPhase | None = None
    since: float = Field(0.0, description="The Unix time at which the analysis began.")
    approved: bool = Field(False, description="Whether it was promoted by hand.")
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
    return dump_without_defaults(spec, exclude=_UNVERSIONED_FIELDS)


def hash_spec_revision(spec: EnsembleSpec, digests: Mapping[str, str]) -> str:
    """Hash a spec revision into 10 hexadecimal digits. See `hash_pod_revision` for `digests`."""
    return hash_json([dump_versioned_fields(spec), dict(digests)], 10)


def hash_desired_spec(spec: EnsembleSpec) -> str:
    """Hash the whole spec except `replicas`, which autoscalers write."""
    return hash_json(dump_without_defaults(spec, exclude={"replicas"}), 10)


def restore_spec(content: Mapping[str, Any], present: EnsembleSpec) -> str:
    """Return, as JSON, the spec of a stored revision with the unversioned fields of the current spec.

    Args:
        content: The result of `dump_versioned_fields`.
    """
    unversioned = dump_without_defaults(present, include=_UNVERSIONED_FIELDS)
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
    revision: str | None = None,
    state: RolloutState | None = None,
) -> Object:
    """Build the ControllerRevision that stores a spec revision.

    Args:
        digests: The model digest of each member.
        ordinal: The sequence number of the revision.
        served: Whether all replicas of the revision have been ready.
        failure: The reason why it was rolled back.
        accelerated: The members that run, or last ran, on GPUs, by replica.
        revision: The revision of its pods, if that is not the spec's hash.
        state: The state of its rollout.
    """
    spec_hash = hash_spec_revision(spec, digests)
    hashes = {labels.REVISION: revision or hash_pod_revision(spec, digests), SPEC_REVISION_LABEL: spec_hash}
    notes = {FORMAT_ANNOTATION: "v1alpha1"} | ({SERVED_ANNOTATION: "true"} if served else {})
    if failure is not None:
        notes[FAILURE_ANNOTATION] = json.dumps({"asked": failure.asked, "message": failure.message})
    if state is not None and state != RolloutState():
        notes[STATE_ANNOTATION] = state.model_dump_json(by_alias=True, exclude_defaults=True)
    if accelerated:
        replicas: dict[str, list[int]] = {}  # by members: most replicas are alike, so this keeps the annotation small
        for replica, members in sorted(accelerated.items()):
            replicas.setdefault(",".join(sorted(members)), []).append(replica)
        notes[ON_GPUS_ANNOTATION] = json.dumps(replicas, sort_keys=True, separators=(",", ":"))
    return {
        "apiVersion": "apps/v1",
        "kind": "ControllerRevision",
        "metadata": owner.metadata(
            append_suffix(owner.name, f"-{spec_hash}"), labels.build_common_labels(owner.name) | hashes, notes
        ),
        "revision": ordinal,
        "data": {"spec": dump_versioned_fields(spec), "digests": dict(digests)},
    }
