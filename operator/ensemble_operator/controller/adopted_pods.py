"""Reads the state of pods from their annotations: a new operator adopts what runs."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from ensemble_operator.controller.records import ManagedPod
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.revision import SPEC_REVISION_LABEL


@dataclass(frozen=True, slots=True)
class AdoptedPod:
    """What the annotations of a pod say."""

    owner: str | None
    copy: int
    revision: str
    edition: str
    """What it was planned by; empty where an older operator made it."""
    plan: str
    created: str
    serving: bool
    """A pod that serves and is to stay, not one that profiles or goes away."""
    bound: bool
    """Whether it is bound to a node, and past admission."""
    ready: bool
    well: bool
    """It is ready or starting without trouble: it keeps its devices, whatever its node reports."""
    added: tuple[int, int]
    """Thousandths of a core and bytes that admission added to what it asks for."""
    devices: tuple[Device, ...]
    running: tuple[labels.Cell, ...]
    reached: tuple[float, ...] = ()
    """Of a cascade's head: the share of the rows at each stage that it was planned by."""


def find_scheduled_replicas(pods: Iterable[AdoptedPod], revision: str) -> frozenset[int]:
    """The copies that have pods of this revision, each on its node."""
    there = [pod for pod in pods if pod.serving and pod.revision == revision]
    return frozenset(pod.copy for pod in there) - {pod.copy for pod in there if not pod.bound}


def adopt_pod(pod: ManagedPod) -> AdoptedPod | None:
    """What the annotations of a pod say; None if they are not as we write them."""
    try:
        return AdoptedPod(
            owner=pod.owner,
            copy=int(pod.labels.get(labels.COPY, 0)),
            revision=pod.labels.get(labels.REVISION, ""),
            edition=pod.labels.get(SPEC_REVISION_LABEL, ""),
            plan=pod.labels.get(labels.PLAN, ""),
            created=pod.created,
            serving=pod.labels.get("app.kubernetes.io/component") == labels.SERVING and not pod.deleting,
            bound=bool(pod.node),
            ready=pod.ready,
            well=bool(pod.node)
            and not pod.deleting
            and (pod.ready or (pod.trouble is None and not _has_terminated(pod))),
            added=pod.added,
            devices=labels.parse_devices(pod.annotations, pod.node),
            running=labels.parse_cells(pod.annotations, pod.node),
            reached=labels.parse_stage_ratios(pod.annotations),
        )
    except ValueError:
        return None


def _has_terminated(pod: ManagedPod) -> bool:
    return pod.phase in ("Succeeded", "Failed")
