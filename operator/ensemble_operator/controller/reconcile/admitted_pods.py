"""Reads from running pods what admission has added to them, where a dry run is impossible or needless. No I/O.

The pod that the operator sent is not stored. Its stored spec shows which of the pod's rules are the operator's own.
"""

from __future__ import annotations

import json
from collections.abc import Iterable

from ensemble_operator.api.placement import Placement
from ensemble_operator.controller.kube.records import ManagedPod, SpecRevisionRecord
from ensemble_operator.inventory.constraints import AdmittedPod, parse_running_pod
from ensemble_operator.inventory.gpu_labels import GPU
from ensemble_operator.manifests.labels import parse_devices
from ensemble_operator.manifests.node_selection import list_selecting_labels
from ensemble_operator.manifests.objects import Object, dump_without_defaults
from ensemble_operator.manifests.revision import SPEC_REVISION_LABEL
from ensemble_runtime.config import DeviceKind

_CONTAINER_FIELDS = {"image", "imageVariant", "imagePullSecrets", "resources", "env", "volumes", "volumeMounts"}
"""The fields of a placement by which policies rarely choose nodes."""
_USUAL_TAINTS = (GPU, "node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable")
"""The planner already knows how pods tolerate these."""


def find_witnesses(
    placement: Placement, pods: Iterable[ManagedPod], history: Iterable[SpecRevisionRecord]
) -> dict[bool, ManagedPod]:
    """Return an ensemble's newest pods with a like placement, by whether they have a GPU."""
    wanted = _drop_container_fields(dump_without_defaults(placement))
    revisions = set()
    for stored in history:
        if _drop_container_fields(json.loads(stored.content).get("placement", {})) == wanted:
            revisions.add(stored.spec_revision)

    witnesses = {}
    for pod in sorted(pods, key=lambda pod: pod.created):
        kinds = {device.kind for device in pod.devices}
        if kinds and pod.labels.get(SPEC_REVISION_LABEL) in revisions:
            witnesses[DeviceKind.GPU in kinds] = pod
    return witnesses


def _drop_container_fields(placement: Object) -> Object:
    return {name: value for name, value in placement.items() if name not in _CONTAINER_FIELDS}


def read_admitted_pod(pod: ManagedPod, placement: Placement) -> AdmittedPod:
    """Return the result of admission for a pod that was created with this placement."""
    planned_devices = parse_devices(pod.annotations)  # unlike `pod.devices`, these name the labels of an awaited pool
    return parse_running_pod(json.loads(pod.node_rules), list_selecting_labels(planned_devices, placement))


def is_unchanged_by_admission(pod: ManagedPod, placement: Placement) -> bool:
    """Return whether a pod has no other rules for its node than those of a placement with today's defaults."""
    admitted = read_admitted_pod(pod, placement)
    added = (toleration for toleration in admitted.tolerations if toleration not in placement.tolerations)
    has_added_toleration = any(toleration.key not in _USUAL_TAINTS for toleration in added)
    has_same_class = json.loads(pod.node_rules)["runtimeClassName"] == placement.runtime_class_name
    return has_same_class and not admitted.affinities and not has_added_toleration
