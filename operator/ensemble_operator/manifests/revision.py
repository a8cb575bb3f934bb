"""Revisions: whether a pod is up to date follows from the spec and the plan, never from the rendered pod.

So an upgrade of the operator that writes pods otherwise restarts none, and a change of the spec that no pod would
notice (replicas, priority, which devices may be planned with) restarts none either.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.manifests.names import hash_json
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
