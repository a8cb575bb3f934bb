"""Tracks the nodes on which an ensemble's pods start, but do not work.

The evidence is a pod's own report, and a tenant's code can forge that. A fault therefore applies only to the ensemble
of that pod. Like a rejection, it makes the node the last choice, and it expires.
"""

from __future__ import annotations

from collections.abc import Iterable

from ensemble_operator.api.status import FaultReason
from ensemble_operator.controller.backoff import Backoff
from ensemble_operator.controller.decision import NodeFault
from ensemble_operator.controller.kube.records import ManagedPod
from ensemble_operator.controller.rollout.history import NODES_TO_BLAME
from ensemble_operator.manifests import labels

INITIAL_AVOIDANCE, MAX_AVOIDANCE = 1800.0, 4 * 3600.0
_REPEATED_FAILURES = 2
_MOVE_PAUSE_SECONDS = 300.0
"""The delay of a move once several nodes have failed. The cause is then probably the ensemble itself."""

FaultKey = tuple[str, str]
"""Ensemble UID and node name."""


class NodeFaults:
    """Faults by ensemble and node. Times are in seconds of a monotonic clock."""

    def __init__(self) -> None:
        self._avoidance = Backoff[FaultKey](INITIAL_AVOIDANCE, MAX_AVOIDANCE)
        self._faults: dict[FaultKey, NodeFault] = {}
        self._due_at: dict[str, float] = {}
        """By UID of a failing pod, when its fault takes effect."""
        self._recorded: set[str] = set()
        """The UIDs of the failing pods whose fault has taken effect."""

    def update(self, pods: Iterable[ManagedPod], now: float) -> dict[FaultKey, NodeFault]:
        """Update from the operator's pods, and return the faults that are in effect."""
        self._avoidance.advance(now)
        pods = tuple(pods)
        for pod in pods:
            if pod.ready and pod.uid in self._recorded:  # the node has been repaired
                self._avoidance.reset((str(pod.owner), pod.node))
        unready = {pod.uid for pod in pods if not pod.ready}
        self._recorded &= unready
        self._due_at = {uid: due for uid, due in self._due_at.items() if uid in unready}
        self.record_failures((pod for pod in pods if pod.uid in self._due_at or _has_failed_repeatedly(pod)), now)
        self._faults = {key: fault for key, fault in self._faults.items() if self._is_in_effect(key, fault, now)}
        return dict(self._faults)

    def record_failures(self, pods: Iterable[ManagedPod], now: float) -> None:
        """Record the fault of each pod that has a device failure, at once or after a pause."""
        for pod in pods:
            if not pod.device_failures or pod.uid in self._recorded or not pod.is_pinned:
                continue
            key = (str(pod.owner), pod.node)
            if pod.uid not in self._due_at:
                self._due_at[pod.uid] = now + self._get_pause(key, pod)
            if now >= self._due_at[pod.uid]:
                self._recorded.add(pod.uid)
                self._faults[key] = NodeFault(FaultReason.DEVICE_FAILURE, pod.problem or "", pod.uid, pod.revision)
                self._avoidance.record_failure(key, "", now)

    def next_due(self, after: float) -> float:
        """Return when the faults next change if no pod does, or infinity. `after` is the time of the last update."""
        pauses = (due for uid, due in self._due_at.items() if uid not in self._recorded and due > after)
        return min([self._avoidance.next_due(), *pauses])

    def _is_in_effect(self, key: FaultKey, fault: NodeFault, now: float) -> bool:
        return fault.pod in self._recorded or self._avoidance.is_waiting(key, now)

    def _get_pause(self, key: FaultKey, pod: ManagedPod) -> float:
        """Return the delay of a move, so that a pod that fails everywhere does not tour the cluster or grow a pool."""
        if key in self._faults or pod.done:  # profiling has a backoff of its own
            return 0.0
        failed_nodes = sum(
            owner == pod.owner and fault.pod_revision == pod.revision for (owner, _), fault in self._faults.items()
        )
        return 0.0 if failed_nodes < NODES_TO_BLAME else _MOVE_PAUSE_SECONDS


def _has_failed_repeatedly(pod: ManagedPod) -> bool:
    """Return whether a restart has not helped. A profiling pod is never restarted."""
    if not pod.device_failures:
        return False
    return pod.device_failures >= _REPEATED_FAILURES or pod.labels.get(labels.COMPONENT) == labels.PROFILER
