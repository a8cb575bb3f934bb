"""Tracks nodes that reject a pod although the inventory shows capacity for it.

The scheduler cannot foresee everything: NUMA topology, pods created in the meantime, or volumes that bind on first use.
A rejection by kube-scheduler or a kubelet applies to that ensemble and node while the pod exists, and for a backoff
after.
"""

from __future__ import annotations

from collections.abc import Iterable

from ensemble_operator.controller.backoff import Backoff
from ensemble_operator.controller.kube.records import ManagedPod, awaited_pool, is_gated
from ensemble_operator.inventory.pools import make_pool_wildcard
from ensemble_operator.manifests import labels

_GRACE_SECONDS = 5.0
"""Seconds before an Unschedulable pod counts as rejected, since the blocking pod is often terminating."""
_GATE_SECONDS = 15.0
"""Seconds for which a pod may keep its devices behind a scheduling gate. A queue with free quota admits it sooner."""
_INITIAL_BACKOFF, _MAX_BACKOFF = 120.0, 3600.0
_ADMISSION_REASONS = frozenset({"UnexpectedAdmissionError", "TopologyAffinityError", "AdmissionError", "NodeAffinity"})
"""Kubelet admission failures, besides OutOfcpu, OutOfpods and the like."""

NO_SURGE = ""
"""Stands in for a node name, and means that the ensemble must not surge on any node."""
QUEUED = "?"
"""Stands in for a node name, and means that a queue such as Kueue has not admitted one of the ensemble's pods."""

RejectionKey = tuple[str, str]
"""Ensemble UID and node name."""


class NodeRejections:
    """Rejections by ensemble and node. Times are in seconds of a monotonic clock."""

    def __init__(self, pool_seconds: float = 600.0) -> None:
        """Wait `pool_seconds` for a pool to scale up before counting that as a rejection."""
        self._pool_seconds = pool_seconds
        self._backoff = Backoff[RejectionKey](_INITIAL_BACKOFF, _MAX_BACKOFF)
        self._since: dict[str, float] = {}
        """By pod UID, when the rejection was first observed."""
        self._due_at: dict[str, float] = {}
        """By pod UID, when the rejection takes effect."""
        self._recorded: set[str] = set()
        self._gated: set[str] = set()

    def update(self, pods: Iterable[ManagedPod], now: float) -> dict[RejectionKey, str]:
        """Update from the operator's pods, and return the reason for each ensemble and node to avoid."""
        self._backoff.advance(now)
        pods = tuple(pods)
        served = {(pod.owner, pod.labels.get(labels.COPY)) for pod in pods if pod.is_available}
        rejected = {
            pod.uid: pod
            for pod in pods
            if pod.owner is not None and (is_rejected(pod) or is_awaiting_node(pod) or is_gated(pod))
        }
        gated = {uid for uid, pod in rejected.items() if is_gated(pod)}
        admitted, self._gated = self._gated - gated, gated
        self._since = {uid: now if uid in admitted else self._since.get(uid, now) for uid in rejected}
        self._due_at = {uid: self._due(uid, pod) for uid, pod in rejected.items()}
        self._recorded &= rejected.keys() - admitted
        found: dict[RejectionKey, str] = {}
        for uid, pod in rejected.items():
            if now < self._due_at[uid]:
                continue
            # If the scale-up for a rollout fails, replace the serving pods in place.
            replaces = is_awaiting_node(pod) and uid not in gated and (pod.owner, pod.labels.get(labels.COPY)) in served
            for node in _target_nodes(pod) | ({NO_SURGE} if replaces else set()):
                rejection = (str(pod.owner), node)
                found[rejection] = pod.problem or ""
                if uid not in self._recorded:
                    self._backoff.record_failure(rejection, found[rejection], now)
            self._recorded.add(uid)
        return self._backoff.active_errors(now) | found

    def record_admission_failures(self, pods: Iterable[ManagedPod], now: float) -> None:
        """Record the pods that a kubelet has rejected since `update`. They may be deleted before its next call."""
        for pod in pods:
            has_failed_admission = bool(pod.node) and is_rejected(pod)
            if has_failed_admission and pod.uid not in self._recorded:
                self._backoff.record_failure((str(pod.owner), pod.node), pod.problem or "", now)
                self._recorded.add(pod.uid)

    def block_surge(self, uid: str, reason: str, now: float) -> None:
        """Disable surging for an ensemble for a while, after a missed progress deadline or a quota error."""
        if not self._backoff.is_waiting((uid, NO_SURGE), now):
            self._backoff.record_failure((uid, NO_SURGE), reason, now)

    def avoid_node(self, uid: str, node: str, reason: str, now: float) -> None:
        """Make an ensemble try a node last for a while, because its pod stayed unready there."""
        self._backoff.record_failure((uid, node), reason, now)

    def next_due(self) -> float:
        """Return when the rejections next change if no pod does, or infinity."""
        waits = (due for uid, due in self._due_at.items() if uid not in self._recorded)
        return min([self._backoff.next_due(), *waits])

    def _due(self, uid: str, pod: ManagedPod) -> float:
        """Return when a rejection takes effect. A kubelet's is final, whereas kube-scheduler retries."""
        if is_gated(pod):
            return self._since[uid] + _GATE_SECONDS
        delay = self._pool_seconds if is_awaiting_node(pod) else 0.0 if pod.node else _GRACE_SECONDS
        return self._since[uid] + delay


def is_rejected(pod: ManagedPod) -> bool:
    """Return whether a pod is unschedulable on its node, or failed kubelet admission."""
    reason = (pod.problem or "").partition(":")[0]
    if pod.deleting:
        return False
    if not pod.node:
        return reason == "Unschedulable" and awaited_pool(pod) is None
    return pod.phase == "Failed" and (reason in _ADMISSION_REASONS or reason.startswith("OutOf"))


def is_awaiting_node(pod: ManagedPod) -> bool:
    """Return whether a pod waits for a scale-up."""
    return not pod.deleting and awaited_pool(pod) is not None


def _target_nodes(pod: ManagedPod) -> frozenset[str]:
    if is_gated(pod):
        return frozenset({QUEUED})
    if (pool := awaited_pool(pod)) is not None:
        return frozenset({make_pool_wildcard(pool)})
    return frozenset({pod.node} if pod.node else {device.node for device in pod.devices})
