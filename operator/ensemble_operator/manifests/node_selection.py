"""Builds the fields of a pod that select its node: the selector, the node affinity and the tolerations."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from itertools import product

from ensemble_operator.api.cpu_types import get_instruction_set_label
from ensemble_operator.api.placement import Placement, Spot
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.gpu_labels import GPU
from ensemble_operator.inventory.node import GPU_TYPE_LABELS
from ensemble_operator.inventory.static import SPOT_LABELS
from ensemble_operator.inventory.unpinned import ANY_NODE
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.objects import Object, dump_without_defaults
from ensemble_runtime.config import DeviceKind

_GPU_SHARING_LABELS = (f"{GPU}.sharing-strategy", "cloud.google.com/gke-gpu-sharing-strategy")
_GPU_SHARING_STRATEGIES = ("time-slicing", "time-sharing", "mps")

Terms = list[Object]
"""Node selector terms, of which a node must match one. An empty list restricts nothing."""


def build_node_selection(
    node: str | None, devices: Sequence[Device], placement: Placement, platforms: Sequence[str]
) -> Object:
    """Return the `nodeSelector` and the `affinity` of a pod, as far as it needs them.

    Args:
        node: The node that the plan names, or None to let kube-scheduler choose.
        devices: The pod's devices. If their node is only planned, the pod selects its pool, which an autoscaler grows.
        platforms: The platforms of the images, such as linux/amd64.
    """
    pool = dict(devices[0].awaits)
    if pool:
        requirements = [_select_platforms(platforms)]
    elif node is not None:
        requirements = [_pin_to_node(node, devices), _avoid_spot_nodes(placement)]
    else:
        requirements = [
            _avoid_shared_gpus(devices),
            _select_instruction_set(devices[0]),
            _avoid_spot_nodes(placement),
            _select_spot_nodes(placement),
            _select_platforms(platforms),
        ]
    requirements.append([dump_without_defaults(term) for term in placement.required_terms])

    affinity: Object = {}
    if terms := _intersect_terms(requirements):
        affinity["requiredDuringSchedulingIgnoredDuringExecution"] = {"nodeSelectorTerms": terms}
    if preferred := [dump_without_defaults(term) for term in placement.preferred_terms]:
        affinity["preferredDuringSchedulingIgnoredDuringExecution"] = preferred
    fields: Object = {}
    if selector := pool | placement.node_selector:
        fields["nodeSelector"] = selector
    if affinity:
        fields["affinity"] = {"nodeAffinity": affinity}
    return fields


def is_pinned_to_node(pod: Object) -> bool:
    """Return whether a pod's affinity names its node."""
    affinity = pod["spec"].get("affinity", {}).get("nodeAffinity", {})
    terms = affinity.get("requiredDuringSchedulingIgnoredDuringExecution", {}).get("nodeSelectorTerms", ())
    return any("matchFields" in term for term in terms)


def list_selecting_labels(devices: Sequence[Device], placement: Placement) -> set[str]:
    """Return the node labels by which `build_node_selection` may have restricted a pod with these devices."""
    keys = {*GPU_TYPE_LABELS, *_GPU_SHARING_LABELS, "kubernetes.io/os", "kubernetes.io/arch"}
    keys.update(placement.node_selector, dict(devices[0].awaits))
    if instruction_set := get_instruction_set_label(devices[0].type):
        keys.add(instruction_set)
    if placement.spot is not Spot.ALLOWED:
        keys.update(key for key, _ in SPOT_LABELS)
    for term in placement.required_terms:
        keys.update(rule.key for rule in term.match_expressions or ())
    return keys


def spread_replicas(spec: Object, sibling_labels: Mapping[str, str], replica: int) -> None:
    """Make an unpinned pod prefer the zones and the nodes that have the fewest of its siblings.

    The pod that it replaces does not count, because it would drive its successor into the zone of a sibling.
    """
    preferences = []
    for key in ("topology.kubernetes.io/zone", "kubernetes.io/hostname"):
        is_other_replica = _build_expression(labels.COPY, "NotIn", str(replica))
        selector = {"matchLabels": dict(sibling_labels), "matchExpressions": [is_other_replica]}
        term = {"topologyKey": key, "labelSelector": selector}
        preferences.append({"weight": 100, "podAffinityTerm": term})
    affinity = spec.setdefault("affinity", {})
    affinity["podAntiAffinity"] = {"preferredDuringSchedulingIgnoredDuringExecution": preferences}


def avoid_gpu_nodes(spec: Object) -> None:
    """Make a CPU pod prefer nodes without GPUs, so that it keeps no expensive node from being removed."""
    keys = (f"{GPU}.present", *GPU_TYPE_LABELS)
    expressions = [{"key": key, "operator": "DoesNotExist"} for key in keys]
    node_affinity = spec.setdefault("affinity", {}).setdefault("nodeAffinity", {})
    preferences = node_affinity.setdefault("preferredDuringSchedulingIgnoredDuringExecution", [])
    # kube-scheduler normalizes the weights, so the lowest one counts fully unless the spec has preferences of its own.
    preferences.append({"weight": 1, "preference": {"matchExpressions": expressions}})


def build_tolerations(placement: Placement, *, on_gpu_nodes: bool) -> list[Object]:
    """Return the tolerations of the spec, preceded by that of the GPU taint if the pod may run on GPU nodes."""
    stated = [each.model_dump(mode="json", by_alias=True, exclude_none=True) for each in placement.tolerations]
    return [{"key": GPU, "operator": "Exists"}, *stated] if on_gpu_nodes else stated


def _intersect_terms(requirements: Sequence[Terms]) -> Terms:
    """Return the terms of the nodes that meet all requirements. Kubernetes has no AND between lists of terms."""
    intersection = []
    for combination in product(*filter(None, requirements)):
        merged: Object = {}
        for term in combination:
            for field, expressions in term.items():
                if expressions:
                    merged.setdefault(field, []).extend(deepcopy(expressions))  # YAML would show aliases
        if merged:
            intersection.append(merged)
    return intersection


def _pin_to_node(node: str, devices: Sequence[Device]) -> Terms:
    """Pin by affinity instead of `nodeName`, so that a pod that does not fit stays pending instead of failing.

    Karpenter and Kueue ignore `matchFields`, so the term also states the GPU type as labels.
    """
    type_labels = sorted({label for device in devices for label in device.type_labels})
    expressions = [_build_expression(key, "In", value) for key, value in type_labels]
    return [{"matchFields": [_build_expression("metadata.name", "In", node)], "matchExpressions": expressions}]


def _select_instruction_set(device: Device) -> Terms:
    """Require what the plan was profiled on, unless no node has capacity. Autoscalers do not know these labels."""
    label = get_instruction_set_label(device.type)
    if label is None or device.node == ANY_NODE:
        return []
    return [{"matchExpressions": [_build_expression(label, "In", "true")]}]


def _select_platforms(platforms: Sequence[str]) -> Terms:
    terms = []
    for platform in platforms:
        system, architecture = platform.split("/")
        expressions = [
            _build_expression("kubernetes.io/os", "In", system),
            _build_expression("kubernetes.io/arch", "In", architecture),
        ]
        terms.append({"matchExpressions": expressions})
    return terms


def _avoid_spot_nodes(placement: Placement) -> Terms:
    if placement.spot is not Spot.NEVER:
        return []
    return [{"matchExpressions": [_build_expression(key, "NotIn", value) for key, value in sorted(SPOT_LABELS)]}]


def _select_spot_nodes(placement: Placement) -> Terms:
    if placement.spot is not Spot.ONLY:
        return []
    return [{"matchExpressions": [_build_expression(key, "In", value)]} for key, value in sorted(SPOT_LABELS)]


def _avoid_shared_gpus(devices: Sequence[Device]) -> Terms:
    """Avoid time-sliced GPUs, on which an unplanned request does not exclude serving ensembles."""
    if devices[0].kind is not DeviceKind.GPU:
        return []
    expressions = [_build_expression(key, "NotIn", *_GPU_SHARING_STRATEGIES) for key in _GPU_SHARING_LABELS]
    return [{"matchExpressions": expressions}]


def _build_expression(key: str, operator: str, *values: str) -> Object:
    return {"key": key, "operator": operator, "values": list(values)}
