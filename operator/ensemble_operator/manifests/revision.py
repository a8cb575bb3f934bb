"""Revisions: whether a pod is up to date follows from the spec and the plan, never from the rendered pod.

So an upgrade of the operator that writes pods otherwise restarts none, and a change of the spec that no pod would
notice (replicas, priority, which devices may be planned with) restarts none either.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.objects import Object, Owner, append_suffix, hash_json
from ensemble_operator.planner.plan import Plan

POD_TEMPLATE_VERSION = 1
"""Raised by hand, and only when pods of an older operator must be replaced: it restarts every ensemble."""

_MEMBER_FIELDS = {"name", "model", "weight", "precision", "shadow", "partition"} | {
    *("inputs", "outputs", "predictions", "classes", "rows_interact", "prepare"),
}
_WHOLE = ("restarted_at", "inputs", "outputs", "combination", "serving")
_PLACEMENT_FIELDS = {
    "tolerations",
    "priority_class_name",
    "runtime_class_name",
    "service_account_name",
    "image_pull_secrets",
    "labels",
    "annotations",
    "scheduler_name",
    "resources",
}


def hash_pod_revision(spec: EnsembleSpec, digests: Mapping[str, str]) -> str:
    """Hash of all in the spec that a pod is made of, 10 hexadecimal digits.

    Fields with their default are left out, so that a field which a newer version adds changes nothing.

    Args:
        spec: The ensemble's.
        digests: Model digest of each member: another file at the same address is another revision.
    """
    # Batch sizes, kinds and objective work through the plan alone.
    fields = spec.model_dump(
        mode="json",
        by_alias=True,
        exclude_defaults=True,
        include={
            "restarted_at": True,
            "inputs": True,
            "outputs": True,
            "combination": True,
            "serving": True,
            "placement": _PLACEMENT_FIELDS,
        },
    )
    # How many rows come as far as each stage works through the plan alone, too.
    fields.get("combination", {}).get("cascade", {}).pop("reached", None)
    members = [
        member.model_dump(mode="json", by_alias=True, exclude_defaults=True, include=_MEMBER_FIELDS)
        for member in spec.members
    ]
    intent: dict[str, Any] = {
        "template": POD_TEMPLATE_VERSION,
        "members": members,
        "digests": {member.name: digests[member.name] for member in spec.members},
        **{name: value for name, value in fields.items() if value != {}},
    }
    return hash_json(intent, 10)


def hash_replica(plan: Plan, revision: str) -> str:
    """What tells one generation of a copy's pods from the next, 8 hexadecimal digits."""
    return hash_json([plan.digest, revision], 8)


# Editions: earlier specs of an ensemble, kept for a rollback.
#
# An edition is all in a spec that copies are made of and planned by. Each is kept in a ControllerRevision, as those of
# StatefulSets are, under a name made from its content. What may change without it (how many copies, which priority, how
# to roll out) always follows the spec as it is now.


SPEC_REVISION_LABEL = f"{labels.GROUP}/edition"
"""Label: the hash in the name."""
SERVED_ANNOTATION = f"{labels.GROUP}/served"
"""Annotation: all copies were ready once."""
FORMAT_ANNOTATION = f"{labels.GROUP}/format"
"""Annotation: the version that the data is written in; without it that of the first release, `v1alpha1`."""
FAILURE_ANNOTATION = f"{labels.GROUP}/failure"
"""Annotation: why it was rolled back."""
ON_GPUS_ANNOTATION = f"{labels.GROUP}/on-gpus"
"""Annotation: members, with commas between, that run on GPUs together or ran there last, and in which copies."""

_UNVERSIONED_FIELDS = {"replicas", "suspend", "mode", "priority", "preemption", "rollout"}


@dataclass(frozen=True, slots=True)
class RolloutFailure:
    """Why an edition was rolled back."""

    asked: str
    """Hash of the spec at the rollback (see `hash_desired_spec`): a changed spec is tried again."""
    message: str


def dump_versioned_fields(spec: EnsembleSpec) -> Object:
    """What of a spec makes an edition; fields with their default are left out."""
    content: Object = spec.model_dump(mode="json", by_alias=True, exclude_defaults=True, exclude=_UNVERSIONED_FIELDS)
    return content


def hash_spec_revision(spec: EnsembleSpec, digests: Mapping[str, str]) -> str:
    """Hash of an edition, 10 hexadecimal digits.

    Args:
        spec: The ensemble's.
        digests: Model digest of each member: another file at the same address is another edition.
    """
    return hash_json([dump_versioned_fields(spec), dict(digests)], 10)


def hash_desired_spec(spec: EnsembleSpec) -> str:
    """Hash of all that a user asks for; not of `replicas`, which autoscalers write."""
    return hash_json(spec.model_dump(mode="json", by_alias=True, exclude_defaults=True, exclude={"replicas"}), 10)


def restore_spec(content: Mapping[str, Any], present: EnsembleSpec) -> str:
    """The spec of an edition, with what always follows the present one; as JSON.

    Args:
        content: As `dump_versioned_fields` gives it.
        present: What is asked for now.
    """
    standing = present.model_dump(mode="json", by_alias=True, exclude_defaults=True, include=_UNVERSIONED_FIELDS)
    return json.dumps({**content, **standing}, sort_keys=True, separators=(",", ":"))


def make_revision_name(ensemble: str, edition: str) -> str:
    """Name of the ControllerRevision that keeps an edition."""
    return append_suffix(ensemble, f"-{edition}")


def build_controller_revision(
    owner: Owner,
    spec: EnsembleSpec,
    digests: Mapping[str, str],
    ordinal: int,
    *,
    served: bool = False,
    failure: RolloutFailure | None = None,
    accelerated: Mapping[int, frozenset[str]] = MappingProxyType({}),
) -> Object:
    """The ControllerRevision that keeps an edition.

    Args:
        owner: The ensemble.
        spec: Its spec.
        digests: Model digest of each member.
        ordinal: Later editions have higher ones.
        served: Whether all its copies were ready once.
        failure: Why it was given up.
        accelerated: By copy, the members that run on GPUs, or ran there last.
    """
    edition = hash_spec_revision(spec, digests)
    marks = {labels.REVISION: hash_pod_revision(spec, digests), SPEC_REVISION_LABEL: edition}
    notes = {FORMAT_ANNOTATION: "v1alpha1"} | ({SERVED_ANNOTATION: "true"} if served else {})
    if failure is not None:
        notes[FAILURE_ANNOTATION] = json.dumps({"asked": failure.asked, "message": failure.message})
    if accelerated:
        notes[ON_GPUS_ANNOTATION] = json.dumps(
            _group_replicas_by_members(accelerated), sort_keys=True, separators=(",", ":")
        )
    return {
        "apiVersion": "apps/v1",
        "kind": "ControllerRevision",
        "metadata": owner.metadata(
            make_revision_name(owner.name, edition), labels.build_common_labels(owner.name) | marks, notes
        ),
        "revision": ordinal,
        "data": {"spec": dump_versioned_fields(spec), "digests": dict(digests)},
    }


def _group_replicas_by_members(accelerated: Mapping[int, frozenset[str]]) -> dict[str, list[int]]:
    """Most copies are alike: so it stays small."""
    found: dict[str, list[int]] = {}
    for copy, members in sorted(accelerated.items()):
        found.setdefault(",".join(sorted(members)), []).append(copy)
    return found
