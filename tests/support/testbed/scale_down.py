"""The rules by which Cluster Autoscaler and Karpenter choose a node to empty, with their default settings.

Cluster Autoscaler 1.36.1, from these files in `cluster-autoscaler/` of kubernetes/autoscaler:

- `simulator/drainability/rules/rules.go` orders the rules, and the first verdict wins. Those that apply to our pods are
  `safetoevict`, `replicated`, `notsafetoevict`, `localstorage` and `pdb`, each in a `rule.go` of its own.
- `utils/drain/drain.go` defines local storage.
- `core/scaledown/eligibility/eligibility.go` and `simulator/utilization/info.go` have the utilization threshold.
- `core/scaledown/planner/planner.go` only ranks a node last if a budget protects a pod that is safe to evict.
- `core/scaledown/actuation/drain.go` retries an eviction after any error, and `config/flags/flags.go` has the delays.

Karpenter 1.14.1, from these files in `pkg/` of kubernetes-sigs/karpenter:

- `controllers/state/statenode.go`, `utils/pod/scheduling.go` and `utils/pdb/pdb.go` decide which pods block a node.
- `controllers/disruption/consolidation.go` deletes a node whose pods fit on the others, whatever its utilization.
- `controllers/disruption/queue.go` taints it, and `controllers/node/termination/terminator/eviction.go` retries
  evictions without a limit.
- `controllers/nodeclaim/expiration/controller.go` deletes an expired node whatever its budgets.
  `controllers/node/termination/controller.go` then taints and drains it in one step.

The stand-ins omit the time for which a node must be unneeded, and Karpenter's replacement by a cheaper node.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from ensemble_operator.inventory.node import parse_resource_list
from support.testbed.autoscaler import refusal
from support.testbed.client import Manifest

_SAFE_TO_EVICT = "cluster-autoscaler.kubernetes.io/safe-to-evict"
_KNOWN_CONTROLLERS = {"ReplicationController", "Job", "ReplicaSet", "StatefulSet"}

HasBudget = Callable[[Manifest], bool]
"""Returns whether the PodDisruptionBudgets allow the eviction of a pod."""


def _has_local_storage(pod: Manifest) -> bool:
    disposable = pod["metadata"].get("annotations", {}).get(f"{_SAFE_TO_EVICT}-local-volumes", "").split(",")
    for volume in pod["spec"].get("volumes", ()):
        is_on_disk = "emptyDir" in volume and volume["emptyDir"].get("medium") != "Memory"
        if (is_on_disk or "hostPath" in volume) and volume["name"] not in disposable:
            return True
    return False


def _blocks_cluster_autoscaler(pod: Manifest, has_budget: HasBudget) -> bool:
    mark = pod["metadata"].get("annotations", {}).get(_SAFE_TO_EVICT)
    if mark == "true":
        return False
    controllers = {owner["kind"] for owner in pod["metadata"].get("ownerReferences", ()) if owner.get("controller")}
    if controllers.isdisjoint(_KNOWN_CONTROLLERS) or mark == "false":
        return True
    return _has_local_storage(pod) or not has_budget(pod)


def _blocks_karpenter(pod: Manifest, has_budget: HasBudget) -> bool:
    is_protected = pod["metadata"].get("annotations", {}).get("karpenter.sh/do-not-disrupt") == "true"
    return is_protected or not has_budget(pod)


@dataclass(frozen=True)
class ScaleDownRules:
    """How one autoscaler removes nodes."""

    name: str
    node_labels: dict[str, str]
    is_blocking: Callable[[Manifest, HasBudget], bool]
    max_utilization: float
    taint: str
    delay_seconds: float
    """The time between the taint and the first eviction."""
    eviction_seconds: float
    """The time for which it retries an eviction."""

    def choose_node(self, nodes: Sequence[Manifest], pods: Sequence[Manifest], has_budget: HasBudget) -> str | None:
        """Return the least used node that it would remove, or None."""
        for node in sorted(nodes, key=lambda node: _compute_utilization(node, pods)):
            own = _select_pods(node, pods)
            is_blocked = any(self.is_blocking(pod, has_budget) for pod in own)
            if is_blocked or _compute_utilization(node, pods) > self.max_utilization:
                continue
            if _fit_on_nodes(own, [other for other in nodes if other is not node], pods):
                return node["metadata"]["name"]
        return None


CLUSTER_AUTOSCALER = ScaleDownRules(
    name="Cluster Autoscaler",
    node_labels={},
    is_blocking=_blocks_cluster_autoscaler,
    max_utilization=0.5,
    taint="ToBeDeletedByClusterAutoscaler",
    delay_seconds=5,
    eviction_seconds=120,
)
KARPENTER = ScaleDownRules(
    name="Karpenter",
    node_labels={"karpenter.sh/nodepool": "general"},
    is_blocking=_blocks_karpenter,
    max_utilization=1.0,
    taint="karpenter.sh/disrupted",
    delay_seconds=0,
    eviction_seconds=math.inf,
)


def _select_pods(node: Manifest, pods: Sequence[Manifest]) -> list[Manifest]:
    return [pod for pod in pods if pod["spec"].get("nodeName") == node["metadata"]["name"]]


def _sum_requests(pods: Sequence[Manifest]) -> Counter[str]:
    requests: Counter[str] = Counter()
    for pod in pods:
        for container in pod["spec"]["containers"]:
            requests.update(parse_resource_list(container["resources"].get("requests", {})))
    return requests


def _compute_utilization(node: Manifest, pods: Sequence[Manifest]) -> float:
    allocatable = parse_resource_list(node["status"]["allocatable"])
    requests = _sum_requests(_select_pods(node, pods))
    return max(requests[resource] / allocatable[resource] for resource in ("cpu", "memory"))


def _fit_on_nodes(moved: Sequence[Manifest], nodes: Sequence[Manifest], pods: Sequence[Manifest]) -> bool:
    """Return whether the `moved` pods fit on these nodes, beside the `pods` that are there."""
    free = []
    for node in nodes:
        allocatable = Counter(parse_resource_list(node["status"]["allocatable"]))
        free.append((node, allocatable - _sum_requests(_select_pods(node, pods))))
    for pod in moved:
        requests = _sum_requests([pod])
        target = next((left for node, left in free if requests <= left and refusal(pod, node) is None), None)
        if target is None:
            return False
        target.subtract(requests)
    return True
