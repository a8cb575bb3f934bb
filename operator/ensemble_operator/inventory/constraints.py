"""Decides on which nodes an ensemble's pods may run, by selectors, affinity, taints, volumes and admission."""

from __future__ import annotations

from collections.abc import Container, Hashable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from pydantic import ValidationError

from ensemble_operator.api.placement import NodeSelectorTerm, PreferredNodes, Spot, Toleration, TolerationOperator
from ensemble_operator.inventory.gpu_labels import GPU
from ensemble_operator.inventory.gpu_platforms import explain_unsupported_gpu
from ensemble_operator.inventory.node import Node, Occupant, Taint
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.config.capacity.gpu_support import CudaBuild

Expression = tuple[str, str, tuple[str, ...]]
"""The key, operator and values of a node selector requirement."""
_HOSTNAME = "kubernetes.io/hostname"
_AUTOSCALER_LABELS = (
    *("kubernetes.io/os", "kubernetes.io/arch", "node.kubernetes.io/instance-type"),
    *("topology.kubernetes.io/region", "topology.kubernetes.io/zone"),
)
"""Labels that a new node gets even if its pool does not declare them. The autoscaler matches them with the pod."""
_REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
_SINGLE_NODE_MODES = {"ReadWriteOnce", "ReadWriteOncePod"}


@dataclass(frozen=True, slots=True)
class NodeAffinity:
    """The nodes that a volume or an admitted pod is restricted to: those that match all expressions of any term."""

    name: str
    """The volume's name, or a description of the terms."""
    terms: tuple[tuple[tuple[Expression, ...], tuple[Expression, ...]], ...]
    """The `matchExpressions` and `matchFields` of each term."""

    def includes(self, name: str, labels: Mapping[str, str], *, to_come: bool = False) -> bool:
        """Return whether a node matches.

        Args:
            labels: The node's labels. For a planned node, labels that are unknown are assumed to match.
            to_come: Whether the node is planned and does not exist yet.
        """
        fields = {"metadata.name": name}
        for by_label, by_field in self.terms:
            if not by_label and not by_field:
                continue  # in Kubernetes, an empty term matches no node
            requirements = _select_decidable(by_label, labels) if to_come else by_label
            if _matches_all(requirements, labels) and _matches_all(by_field, fields):
                return True
        return False


def restrict_to_nodes(volume: str, nodes: Iterable[str]) -> NodeAffinity:
    """Return the affinity of a volume that only the given nodes can access."""
    return NodeAffinity(volume, (((), (("metadata.name", "In", tuple(nodes)),)),))


@dataclass(frozen=True, slots=True)
class VolumeRecord:
    """A bound PersistentVolume that restricts the nodes of the pods that mount it."""

    namespace: str
    claim: str
    name: str
    reach: NodeAffinity | None
    """None if all nodes can access the volume."""
    one_node: bool
    """Whether it can be attached to only one node at a time."""


def parse_volume(body: Mapping[str, Any]) -> VolumeRecord | None:
    """Parse a PersistentVolume. Return None if it does not restrict any pod's node."""
    spec = body.get("spec") or {}
    claim, required = spec.get("claimRef"), (spec.get("nodeAffinity") or {}).get("required")
    one_node = bool(spec.get("accessModes")) and {*spec["accessModes"]} <= _SINGLE_NODE_MODES
    if not claim or not (required or one_node):
        return None
    name = body["metadata"]["name"]
    reach = _parse_node_selector(name, required) if required else None
    return VolumeRecord(claim.get("namespace") or "", claim["name"], name, reach, one_node)


@dataclass(frozen=True, slots=True)
class AdmittedPod:
    """What decides the nodes of a pod besides its ensemble's spec, once the API server has admitted it."""

    affinities: tuple[NodeAffinity, ...] = ()
    """The node selector and the required node affinity that admission has added."""
    tolerations: tuple[Toleration, ...] = ()


@dataclass(frozen=True, slots=True)
class Admission:
    """The result of admission for an ensemble's pods. Policies often treat pods with GPUs differently."""

    cpu: AdmittedPod = AdmittedPod()
    gpu: AdmittedPod = AdmittedPod()


def parse_admitted_pod(sent: Mapping[str, Any], admitted: Mapping[str, Any]) -> AdmittedPod:
    """Compare the spec of a pod with the spec that the API server has returned for it."""
    affinities = []
    added_labels = (admitted.get("nodeSelector") or {}).items() - (sent.get("nodeSelector") or {}).items()
    if added_labels:
        selector = sorted(added_labels)
        description = ",".join(f"{key}={value}" for key, value in selector)
        expressions = tuple((key, "In", (value,)) for key, value in selector)
        affinities.append(NodeAffinity(f"the node selector {description}", ((expressions, ()),)))
    required = _get_required_affinity(admitted)
    if required and required != _get_required_affinity(sent):
        affinities.append(_parse_node_selector(f"the node affinity {_describe_terms(required)}", required))

    tolerations = []
    for toleration in admitted.get("tolerations") or ():
        with suppress(ValidationError):  # an operator that only a later Kubernetes has
            tolerations.append(Toleration.model_validate({key: x for key, x in toleration.items() if x != ""}))
    return AdmittedPod(tuple(affinities), tuple(tolerations))


def select_node_rules(pod_spec: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a pod's spec that decide on which kinds of nodes it may run, without a node's name."""
    terms = _get_required_affinity(pod_spec).get("nodeSelectorTerms") or ()
    rules = {name: pod_spec.get(name) for name in ("nodeSelector", "tolerations", "runtimeClassName")}
    return rules | {"terms": [term.get("matchExpressions") or [] for term in terms]}


def parse_running_pod(rules: Mapping[str, Any], own_labels: Container[str]) -> AdmittedPod:
    """Return what admission has added to the result of `select_node_rules`: the rules on other than `own_labels`."""
    selector = rules["nodeSelector"] or {}
    added: dict[str, Any] = {
        "nodeSelector": {key: value for key, value in selector.items() if key not in own_labels},
        "tolerations": rules["tolerations"],
    }
    terms = []
    for term in rules["terms"]:
        expressions = [rule for rule in term if rule["key"] not in own_labels]
        terms.append({"matchExpressions": expressions})
    if terms and all(term["matchExpressions"] for term in terms):  # otherwise one of them allows every node
        added["affinity"] = {"nodeAffinity": {_REQUIRED: {"nodeSelectorTerms": terms}}}
    return parse_admitted_pod({}, added)


def _get_required_affinity(pod_spec: Mapping[str, Any]) -> Mapping[str, Any]:
    node_affinity = (pod_spec.get("affinity") or {}).get("nodeAffinity") or {}
    return node_affinity.get(_REQUIRED) or {}


def _describe_terms(selector: Mapping[str, Any]) -> str:
    terms = []
    for by_label, by_field in _parse_node_selector("", selector).terms:
        rules = (" ".join((key, operator, *values)) for key, operator, values in (*by_label, *by_field))
        terms.append(" and ".join(rules))
    return ", or ".join(terms)


def _parse_node_selector(name: str, selector: Mapping[str, Any]) -> NodeAffinity:
    terms = tuple(
        (_parse_expressions(term.get("matchExpressions")), _parse_expressions(term.get("matchFields")))
        for term in selector.get("nodeSelectorTerms") or ()
    )
    return NodeAffinity(name, terms)


def _parse_expressions(found: Iterable[Mapping[str, Any]] | None) -> tuple[Expression, ...]:
    return tuple((one["key"], one["operator"], tuple(one.get("values") or ())) for one in found or ())


def _select_decidable(expressions: Iterable[Expression], labels: Mapping[str, str]) -> list[Expression]:
    """Return the expressions that the known labels can decide. A node-local volume never matches a planned node."""
    return [one for one in expressions if one[0] in labels or one[0] == _HOSTNAME]


def _matches_all(expressions: Iterable[Expression], labels: Mapping[str, str]) -> bool:
    return all(_matches_expression(labels.get(key), operator, values) for key, operator, values in expressions)


def _matches_expression(value: str | None, operator: str, values: tuple[str, ...]) -> bool:
    match operator:
        case "In":
            return value in values
        case "NotIn":
            return value not in values
        case "Exists":
            return value is not None
        case "DoesNotExist":
            return value is None
        case "Gt":
            return value is not None and value.isdecimal() and int(value) > int(values[0])
        case "Lt":
            return value is not None and value.isdecimal() and int(value) < int(values[0])
        case _:
            return False  # as in the scheduler: an unknown operator selects nothing


_BLOCKING_EFFECTS = ("NoSchedule", "NoExecute")
_READINESS_TAINTS = ("node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable")


@dataclass(frozen=True, slots=True)
class NodeConstraints:
    """An ensemble's requirements for nodes and devices."""

    kinds: frozenset[DeviceKind] = frozenset({DeviceKind.GPU, DeviceKind.CPU})
    cores_per_device: int = 1
    tolerations: tuple[Toleration, ...] = ()
    """In addition to the toleration of nvidia.com/gpu, which pods with GPUs have."""
    node_selector: Mapping[str, str] = field(default_factory=dict)
    pinned: bool = False
    """Whether only GPUs that can be claimed by UUID qualify."""
    spot: Spot = Spot.ALLOWED
    volumes: tuple[NodeAffinity, ...] = ()
    """The node affinities of the volumes that its pods mount."""
    gpu_quotas: Mapping[str, int] = field(default_factory=dict)
    """The namespace's remaining GPU quota by device plugin resource, DRA driver or DeviceClass, if it has one."""
    millis: int | None = None
    """The namespace's remaining CPU quota in millicores, or None if it is unlimited."""
    priority: int | None = None
    """The GPUs of occupants below this pod priority count as free. With None, no occupant is preempted."""
    frameworks: frozenset[str] = frozenset()
    """The frameworks of the members that may run on GPUs."""
    gpu_images: tuple[CudaBuild, ...] = ()
    """The available images. GPUs that none of them supports are skipped, unless this is empty."""
    sharing: bool = False
    """Whether it may share a GPU with other ensembles of its namespace."""
    required: tuple[NodeSelectorTerm, ...] = ()
    """The terms of its node affinity, of which a node must match one."""
    preferred: tuple[PreferredNodes, ...] = ()
    can_use_gpus: bool = True
    """Whether any member may run on a GPU. Otherwise the taint nvidia.com/gpu counts like any other."""
    has_cuda: bool = True
    """Whether its image can use any GPU."""
    admission: Admission = Admission()

    @property
    def key(self) -> Hashable:
        """A hashable value that is equal for constraints that allow the same devices."""
        selector = tuple(sorted(self.node_selector.items()))
        asked = self.kinds, self.cores_per_device, self.tolerations, selector, self.pinned, self.spot, self.sharing
        quotas = tuple(sorted(self.gpu_quotas.items())), self.millis
        nodes = self.required, self.can_use_gpus, self.has_cuda, self.admission
        return *asked, self.volumes, quotas, self.priority, self.frameworks, self.gpu_images, nodes

    def matches_affinity(self, node: Node) -> bool:
        """Return whether a node meets the required node affinity."""
        return not self.required or any(_matches_term(node, term) for term in self.required)

    def score_preference(self, node: Node) -> int:
        """Return the sum of the weights of the preferred terms that a node matches."""
        return sum(term.weight for term in self.preferred if _matches_term(node, term.preference))

    def requires_gpu(self, node: Node) -> bool:
        """Return whether a node accepts only those of the ensemble's pods that have a GPU."""
        rejects_cpu_pods = self.explain_rejection(node, has_gpu=False) is not None
        return rejects_cpu_pods and self.explain_rejection(node, has_gpu=True) is None

    def explain_rejection(self, node: Node, *, has_gpu: bool) -> str | None:
        """Return why admission or a taint keeps a pod with or without a GPU off a node, or None."""
        pod = self.admission.gpu if has_gpu else self.admission.cpu
        for affinity in pod.affinities:
            if not affinity.includes(node.name, node.labels, to_come=node.pool is not None):
                return f"NotAdmitted: admission gives its pods {affinity.name}"
        for taint in node.taints:
            if not (taint.key == GPU and has_gpu) and _is_blocking(taint, self.tolerations + pod.tolerations):
                return f"Tainted: {taint}"
        return None

    def explain_unsupported_gpus(self, node: Node) -> dict[str, str]:
        """Return the reason for each GPU type of a node that no image supports, or that admission rules out."""
        if DeviceKind.GPU in self.kinds and self.can_use_gpus and not self.has_cuda:
            return {kind: f"placement.imageVariant 'onnx' has no CUDA for its {kind}" for kind in node.gpu_platforms}
        if DeviceKind.GPU not in self.kinds:
            return {}
        if self.can_use_gpus and (rejection := self.explain_rejection(node, has_gpu=True)):
            is_only_for_gpus = self.explain_rejection(node, has_gpu=False) is None
            if is_only_for_gpus:
                return dict.fromkeys(node.gpu_platforms, rejection)
        reasons = {}
        for gpu_type, platform in node.gpu_platforms.items():
            if reason := explain_unsupported_gpu(gpu_type, platform, self.frameworks, self.gpu_images):
                reasons[gpu_type] = reason
        return reasons

    def can_preempt(self, occupant: Occupant) -> bool:
        """Return whether kube-scheduler would preempt the occupant for the ensemble's pods."""
        return self.priority is not None and occupant.priority < self.priority


def _matches_term(node: Node, term: NodeSelectorTerm) -> bool:
    by_label = [(rule.key, rule.operator, rule.values or ()) for rule in term.match_expressions or ()]
    by_field = [(rule.key, rule.operator, rule.values) for rule in term.match_fields or ()]
    if node.pool is not None:
        by_label = [rule for rule in by_label if rule[0] in node.labels or rule[0] not in _AUTOSCALER_LABELS]
    return _matches_all(by_label, node.labels) and _matches_all(by_field, {"metadata.name": node.name})


def explain_unschedulable(node: Node, terms: NodeConstraints) -> str | None:
    """Return why the ensemble cannot start a pod on a node, or None if it can."""
    if node.excluded is not None:
        return node.excluded
    for label, value in terms.node_selector.items():
        if node.labels.get(label) != value:
            return f"NotSelected: {label} is not {value}"
    if not terms.matches_affinity(node):
        return "NotSelected: spec.placement.affinity does not match"
    if terms.spot is not Spot.ALLOWED and node.spot is not (terms.spot is Spot.ONLY):
        return f"Spot: spec.placement.spot is {terms.spot}, and it is {'a' if node.spot else 'not a'} spot node"
    for reach in terms.volumes:
        if not reach.includes(node.name, node.labels, to_come=node.pool is not None):
            return f"VolumeElsewhere: volume {reach.name} is not accessible from it"
    rejection = terms.explain_rejection(node, has_gpu=terms.can_use_gpus)
    if rejection is None or DeviceKind.CPU not in terms.kinds:
        return rejection
    accepts_cpu_pods = terms.explain_rejection(node, has_gpu=False) is None
    return None if accepts_cpu_pods else rejection


def must_leave(node: Node, terms: NodeConstraints, *, chosen: bool = False, running: bool = False) -> bool:
    """Return whether pods must leave a node because it is not ready, evicts them, or does not match the selector.

    Args:
        chosen: Whether the node was selected under these constraints. As in Kubernetes, losing a label later does not
            move pods. GPU feature discovery, for example, removes its labels when it stops.
        running: Whether the pod exists. It then stays on a NotReady node, or under a taint that it tolerates for a
            limited time, until Kubernetes evicts it.
    """
    if not (node.ready or running):
        return True
    if not chosen and not (terms.node_selector.items() <= node.labels.items() and terms.matches_affinity(node)):
        return True
    # All pods of earlier releases tolerate the GPU taint. Kubernetes evicts the others.
    ignored = (GPU, *_READINESS_TAINTS) if running else (GPU,)
    evicting = (taint for taint in node.taints if taint.effect == "NoExecute" and taint.key not in ignored)
    tolerations = terms.tolerations + terms.admission.gpu.tolerations + terms.admission.cpu.tolerations
    return any(not _is_tolerated(taint, tolerations, temporarily=running) for taint in evicting)


_REMOVAL_TAINTS = frozenset(
    {
        "karpenter.sh/disrupted",
        "karpenter.sh/disruption",
        "ToBeDeletedByClusterAutoscaler",
        "cloud.google.com/impending-node-termination",
    }
)


def is_draining(node: Node) -> bool:
    """Return whether a node is cordoned or tainted for removal, so that its pods will soon be evicted."""
    return node.excluded == "Cordoned" or any(taint.key in _REMOVAL_TAINTS for taint in node.taints)


def _is_blocking(taint: Taint, tolerations: Iterable[Toleration]) -> bool:
    return taint.effect in _BLOCKING_EFFECTS and not _is_tolerated(taint, tolerations)


def _is_tolerated(taint: Taint, tolerations: Iterable[Toleration], *, temporarily: bool = False) -> bool:
    """Return whether a taint is tolerated. A toleration with a time limit counts only with `temporarily`."""
    first = next((toleration for toleration in tolerations if _matches_taint(toleration, taint)), None)
    return first is not None and (temporarily or first.toleration_seconds is None)


def _matches_taint(toleration: Toleration, taint: Taint) -> bool:
    if toleration.effect is not None and toleration.effect.value != taint.effect:
        return False
    if toleration.key is not None and toleration.key != taint.key:
        return False
    return toleration.operator is TolerationOperator.EXISTS or (toleration.value or "") == taint.value
