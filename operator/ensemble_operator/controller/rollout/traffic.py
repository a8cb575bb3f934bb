"""Decides which head pods the Service selects. No I/O.

The selector is constant, and pods join or leave it through the label `labels.IN_SERVICE`. The EndpointSlice controller
watches Services and pods separately, so it may see a new selector before it sees that the new pods are ready. Changes
of pods reach it in the order of their writes, so it never sees an old pod leave before the new one has joined.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from ensemble_operator.controller.kube.records import ManagedPod
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.objects import Object


@dataclass(frozen=True, slots=True)
class TrafficChanges:
    """The names of the pods that join and leave the Service. No pod may leave before all have joined."""

    add: tuple[str, ...] = ()
    remove: tuple[str, ...] = ()


def choose_exclusive_revision(pods: Mapping[str, ManagedPod], serving: str | None, *, may_mix: bool) -> str | None:
    """Return the only revision that gets traffic, or None if all do.

    While no pod of the serving revision is available, all are selected, so that the first to become ready serves.
    """
    is_available = any(pod.is_head and pod.is_available and pod.revision == serving for pod in pods.values())
    return serving if is_available and not may_mix else None


def route_traffic(pods: Mapping[str, ManagedPod], exclusive: str | None) -> TrafficChanges:
    """Return the changes after which the Service selects the heads of the `exclusive` revision, or with None all."""
    add = []
    remove = []
    for name, pod in sorted(pods.items()):
        if not pod.is_head or pod.deleting:
            continue
        gets_traffic = exclusive in (None, pod.revision)
        if gets_traffic and not pod.is_in_service:
            add.append(name)
        elif pod.is_in_service and not gets_traffic:
            remove.append(name)
    return TrafficChanges(tuple(add), tuple(remove))


def keep_an_endpoint(pods: Mapping[str, ManagedPod]) -> TrafficChanges:
    """Return the changes for a rollout that cannot proceed: held-back pods join only if no other pod serves."""
    has_endpoint = any(pod.is_in_service and pod.is_available for pod in pods.values())
    return TrafficChanges() if has_endpoint else route_traffic(pods, None)


def hold_back(pod: Object) -> Object:
    """Return the manifest of a new pod such that the Service does not select it yet."""
    metadata = pod["metadata"]
    if metadata["labels"][labels.ROLE] != labels.HEAD:
        return pod
    kept = {key: value for key, value in metadata["labels"].items() if key not in labels.IN_SERVICE}
    return {**pod, "metadata": {**metadata, "labels": kept}}
