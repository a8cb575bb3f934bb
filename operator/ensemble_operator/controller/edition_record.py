"""What is kept of a ControllerRevision that keeps an edition."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from ensemble_operator.manifests.revision import (
    FAILURE_ANNOTATION,
    ON_GPUS_ANNOTATION,
    SERVED_ANNOTATION,
    SPEC_REVISION_LABEL,
    RolloutFailure,
)


@dataclass(frozen=True, slots=True)
class SpecRevisionRecord:
    """An edition as it is kept."""

    owner: str | None
    """Uid of its ensemble."""
    name: str
    edition: str
    ordinal: int
    created: str
    content: str
    """What of the spec makes it, as JSON."""
    digests: Mapping[str, str]
    served: bool
    failure: RolloutFailure | None
    accelerated: Mapping[int, frozenset[str]] = field(default_factory=dict)
    """By copy, the members that run on GPUs, or ran there last."""


def parse_spec_revision(body: Mapping[str, Any], owner: str | None) -> SpecRevisionRecord | None:
    """What is kept of a ControllerRevision; None where it is not as we write it, or goes away."""
    meta, data = body["metadata"], body.get("data") or {}
    notes = meta.get("annotations") or {}
    edition = (meta.get("labels") or {}).get(SPEC_REVISION_LABEL)
    if edition is None or "deletionTimestamp" in meta:
        return None
    try:
        told = json.loads(notes.get(FAILURE_ANNOTATION, "null"))  # a later release may tell more
        failure = RolloutFailure(told["asked"], told["message"]) if told else None
        content = json.dumps(data["spec"], sort_keys=True, separators=(",", ":"))
        digests = {str(member): str(value) for member, value in data["digests"].items()}
        together = json.loads(notes.get(ON_GPUS_ANNOTATION, "{}")).items()
        accelerated = {int(copy): frozenset(members.split(",")) for members, copies in together for copy in copies}
    except (LookupError, TypeError, ValueError, AttributeError):
        return None
    ordinal, served = int(body.get("revision", 0)), notes.get(SERVED_ANNOTATION) == "true"
    created = meta["creationTimestamp"]
    return SpecRevisionRecord(
        owner, meta["name"], edition, ordinal, created, content, digests, served, failure, accelerated
    )
