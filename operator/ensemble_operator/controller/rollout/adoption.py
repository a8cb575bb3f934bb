"""Reads the state that a pod's labels and annotations record. No I/O."""

from __future__ import annotations

from dataclasses import dataclass

from ensemble_operator.controller.kube.records import ManagedPod, is_gated
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.revision import SPEC_REVISION_LABEL, PodRevision, SpecRevision, VersionId


@dataclass(frozen=True, slots=True)
class AdoptedPod:
    """The allocation state in a pod's labels and annotations, from which a restarted operator recovers."""

    owner: str | None
    replica: int
    pod_revision: PodRevision
    spec_revision: SpecRevision
    """The spec revision that it was planned for."""
    plan: str
    created: str
    serving: bool
    """Whether it is a serving pod that is not terminating."""
    bound: bool
    """Whether it is bound to a node."""
    ready: bool
    healthy: bool
    """Whether it is ready or starting normally. It then keeps its devices, whatever its node reports."""
    injected: tuple[int, int]
    """Millicores and bytes that admission added to its requests."""
    devices: tuple[Device, ...]
    running: tuple[labels.Cell, ...]
    reached: tuple[float, ...]
    """For a cascade's head pod, the stage ratios that it was planned with."""
    uid: str
    gated: bool
    version: VersionId
    """The version that it is to serve. It differs from `pod_revision` after an in-place update."""
    is_updatable: bool
    transform: labels.TransformCores | None = None
    """For a head pod with transforms, their cores."""
    download_secrets: tuple[tuple[str, str], ...] = ()
    """The files that its sidecars download, each with its Secret."""
    cannot_pull: bool = False
    is_head: bool = True
    is_protected: bool = False

    @property
    def is_available(self) -> bool:
        """Whether it is a ready serving pod that is not terminating."""
        return self.serving and self.ready


def adopt_pod(pod: ManagedPod) -> AdoptedPod | None:
    """Parse a pod's allocation state. Return None if its annotations are malformed."""
    is_starting = pod.problem is None and pod.phase not in ("Succeeded", "Failed")
    try:
        return AdoptedPod(
            owner=pod.owner,
            replica=pod.replica,
            pod_revision=pod.revision,
            spec_revision=SpecRevision(pod.labels.get(SPEC_REVISION_LABEL, "")),
            plan=pod.labels.get(labels.PLAN, ""),
            created=pod.created,
            serving=pod.labels.get(labels.COMPONENT) == labels.SERVING and not pod.deleting,
            bound=bool(pod.node),
            ready=pod.ready,
            healthy=bool(pod.node) and not pod.deleting and (pod.ready or is_starting),
            injected=pod.injected,
            devices=labels.parse_devices(pod.annotations, pod.node),
            running=labels.parse_cells(pod.annotations, pod.node),
            reached=labels.parse_stage_ratios(pod.annotations),
            uid=pod.uid,
            gated=is_gated(pod),
            version=VersionId(pod.annotations.get(labels.VERSION, pod.revision).partition(".")[0]),
            is_updatable=labels.UPDATE in pod.annotations,
            download_secrets=labels.parse_download_secrets(pod.annotations),
            cannot_pull=pod.cannot_pull,
            is_head=pod.is_head,
            is_protected=pod.is_protected,
            transform=labels.parse_transform_cores(pod.annotations),
        )
    except ValueError:
        return None
