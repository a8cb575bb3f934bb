"""Keeps nodes that do not accept a pod although there should be room for it.

Not all that decides is known beforehand: the topology of a node's cores and devices, pods that came meanwhile, a volume
that is made where the pod is. What the scheduler or a kubelet says of one pod counts for its ensemble and that node, as
long as the pod is there and for a while after.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from ensemble_operator.controller.backoff import Backoff
from ensemble_operator.controller.kube.records import ManagedPod, awaited_pool
from ensemble_operator.inventory.pools import make_pool_wildcard
from ensemble_operator.manifests import labels

_GRACE_SECONDS = 5.0
"""Seconds before a refusal counts: what blocks a new pod is often about to end."""
_INITIAL_BACKOFF, _MAX_BACKOFF = 120.0, 3600.0
_ADMISSION_REASONS = frozenset({"UnexpectedAdmissionError", "TopologyAffinityError", "AdmissionError", "NodeAffinity"})
"""Reasons of kubelets, besides OutOfcpu, OutOfpods and their like."""

NO_SURGE = ""
"""Instead of a node: nothing is to start beside what the ensemble has, wherever that be."""

RejectionKey = tuple[str, str]
"""Uid of an ensemble, and a node."""


class NodeRejections:
    """Refusals by pod and node. Times are in seconds of a monotonic clock."""

    def __init__(self, pool_seconds: float = 600.0) -> None:
        """`pool_seconds`: how long pods wait for a node of a pool before others are tried."""
        self._pool_seconds = pool_seconds
        self._backoff = Backoff(_INITIAL_BACKOFF, _MAX_BACKOFF)
        self._since: dict[str, float] = {}
        """By the uid of a pod, when it was first seen refused."""
        self._dues: dict[str, float] = {}
        """The same of when that counts."""
        self._told: set[str] = set()

    def seen(self, pods: Iterable[ManagedPod], now: float) -> dict[RejectionKey, str]:
        """Who is not to be planned where, and why.

        Args:
            pods: Those of ours that are there.
            now: Seconds of a monotonic clock.
        """
        self._backoff.look(now)
        pods = tuple(pods)
        served = {(pod.owner, pod.labels.get(labels.COPY)) for pod in pods if pod.ready and not pod.deleting}
        refused = {
            pod.uid: pod for pod in pods if pod.owner is not None and (is_rejected(pod) or is_awaiting_node(pod))
        }
        self._since = {uid: self._since.get(uid, now) for uid in refused}
        self._dues = {uid: self._due(uid, pod) for uid, pod in refused.items()}
        self._told &= refused.keys()
        found: dict[RejectionKey, str] = {}
        for uid, pod in refused.items():
            if now < self._dues[uid]:
                continue
            # An edit that no node comes for takes the place of what serves, as where there is no room beside it.
            replaces = is_awaiting_node(pod) and (pod.owner, pod.labels.get(labels.COPY)) in served
            for node in _target_nodes(pod) | ({NO_SURGE} if replaces else set()):
                fact = (str(pod.owner), node)
                found[fact] = pod.trouble or ""
                if uid not in self._told:
                    self._backoff.failed(fact, found[fact], now)
            self._told.add(uid)
        resting = self._backoff.resting(now).items()
        return {key: why for key, why in resting if isinstance(key, tuple)} | found

    def beside(self, uid: str, why: str, now: float) -> None:
        """What was to start beside the pods of an ensemble does not: it is not ready in time, or a quota forbids it."""
        if not self._backoff.waits((uid, NO_SURGE), now):
            self._backoff.failed((uid, NO_SURGE), why, now)

    def next_due(self) -> float:
        """When something else is to be said, if no pod changes; infinity where nothing is."""
        waits = (due for uid, due in self._dues.items() if uid not in self._told)
        return min([self._backoff.next_due(), *waits], default=math.inf)

    def _due(self, uid: str, pod: ManagedPod) -> float:
        """A kubelet's word is its last; the scheduler tries again."""
        patience = self._pool_seconds if is_awaiting_node(pod) else 0.0 if pod.node else _GRACE_SECONDS
        return self._since[uid] + patience


def is_rejected(pod: ManagedPod) -> bool:
    """Whether a pod cannot start on its node: the scheduler finds no room for it, or the kubelet did not admit it."""
    reason = (pod.trouble or "").partition(":")[0]
    if pod.deleting or pod.labels.get("app.kubernetes.io/component") != labels.SERVING:
        return False
    if not pod.node:
        return reason == "Unschedulable" and awaited_pool(pod) is None
    return pod.phase == "Failed" and (reason in _ADMISSION_REASONS or reason.startswith("OutOf"))


def is_awaiting_node(pod: ManagedPod) -> bool:
    """Whether a pod waits for a node that is to come."""
    return not pod.deleting and awaited_pool(pod) is not None


def _target_nodes(pod: ManagedPod) -> frozenset[str]:
    if (pool := awaited_pool(pod)) is not None:
        return frozenset({make_pool_wildcard(pool)})
    try:
        return frozenset({pod.node} if pod.node else {device.node for device in labels.parse_devices(pod.annotations)})
    except ValueError:
        return frozenset()
