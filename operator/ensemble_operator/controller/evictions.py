"""Decides which evictions wait for a replacement. No I/O.

A drain or a node autoscaler evicts right after it cordons or taints a node, before the operator can have started
anything. So the first request for a serving pod is rejected, and makes the scheduler move its replica. The clients
retry, and the rollout deletes the pod once its replacement serves.

Invariants:

- An eviction waits only while a replacement is starting, or until a cycle has decided whether one can start.
- Every wait ends at a deadline that counts from the first request, even if no further cycle runs.
- A pod on a spot node waits only if no other replica serves, because its machine may vanish within 30 seconds.
- The operator's own pod leaves after the pods that it holds.
- These requests are not stored in the cluster. Only if a standby can end the hold does the ensemble's budget hold the
  evictions too, so that they outlast a leader that crashes or is replaced.

Times are in seconds of a monotonic clock.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from dataclasses import dataclass

from ensemble_operator.controller.kube.records import ManagedPod

_DECISION_SECONDS = 60.0
"""The wait for the first decision. It outlasts a running cycle and the next one, at the default planning time limit."""
_RETRY_SECONDS = 300.0
"""The time without a retry after which the client has given up."""
_CONCURRENT_SECONDS = 3.0
"""The time in which a client sends its first request for each pod of a node."""


@dataclass(slots=True)
class _Request:
    """The attempts to evict one pod."""

    first_at: float
    last_at: float
    held_until: float
    is_urgent: bool = False
    """See `must_leave_at_once`."""

    def is_held(self, now: float) -> bool:
        return not self.is_urgent and now < self.held_until


class EvictionRequests:
    """The recent requests to evict serving pods, and the operator's own pod."""

    def __init__(self, max_seconds: float) -> None:
        """Hold no eviction for longer than `max_seconds`."""
        self._max_seconds = max_seconds
        self._requests: dict[str, _Request] = {}
        """By pod UID."""
        self._own_request: _Request | None = None

    def should_hold(self, pod: ManagedPod, now: float, *, is_urgent: bool) -> bool:
        """Record a request to evict an available pod, and return whether it must wait."""
        held_until = now + min(_DECISION_SECONDS, self._max_seconds)
        request = self._requests.setdefault(pod.uid, _Request(now, now, held_until))
        request.last_at = now
        request.is_urgent = is_urgent
        return request.is_held(now)

    def should_hold_operator(self, now: float, *, has_neighbors: bool) -> bool:
        """Record a request to evict the operator, and return whether it must wait.

        Args:
            has_neighbors: Whether its node has serving pods, whose requests may still be on their way.
        """
        if self._own_request is None or _is_abandoned(self._own_request, now):
            self._own_request = _Request(now, now, now + _CONCURRENT_SECONDS * has_neighbors)
        self._own_request.last_at = now
        if now >= self._own_request.first_at + self._max_seconds:
            return False
        return any(request.is_held(now) for request in (self._own_request, *self._requests.values()))

    def hold(self, uids: Iterable[str], seconds: float) -> None:
        """Hold the evictions of these pods until `seconds` after their first request. Zero releases them."""
        for uid in uids:
            request = self._requests[uid]
            request.held_until = request.first_at + min(seconds, self._max_seconds)

    def compute_seconds_left(self, uids: Iterable[str], seconds: float, now: float) -> float:
        """Return for how long `hold` with these arguments would still hold all the evictions."""
        first_at = min((self._requests[uid].first_at for uid in uids), default=now)
        return first_at + min(seconds, self._max_seconds) - now

    def update(self, pods: Iterable[ManagedPod], now: float) -> frozenset[str]:
        """Drop the requests that were abandoned or whose pod stops, and return the UIDs of the other pods."""
        live = {pod.uid for pod in pods if not pod.deleting}
        for uid, request in list(self._requests.items()):
            if uid not in live or _is_abandoned(request, now):
                del self._requests[uid]
        return frozenset(self._requests)


def must_leave_at_once(pod: ManagedPod, pods: Iterable[ManagedPod], spot_nodes: Container[str]) -> bool:
    """Return whether a pod that is being evicted is on a spot node, and another replica of its ensemble serves.

    An eviction does not show whether a notice has caused it. If the machine vanishes with a ready pod, the Service
    routes requests to it until the node counts as lost.
    """
    if pod.node not in spot_nodes:
        return False
    for other in pods:
        is_sibling = other.owner == pod.owner and other.replica != pod.replica
        if is_sibling and other.is_available and other.is_in_service:
            return True
    return False


def _is_abandoned(request: _Request, now: float) -> bool:
    return now - request.last_at > _RETRY_SECONDS
