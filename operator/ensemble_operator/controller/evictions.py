"""Decides which evictions wait for a replacement. No I/O.

A drain or a node autoscaler evicts right after it cordons or taints a node, before the operator can have started
anything. So the first request for a serving pod is rejected, and makes the scheduler move its replica. The clients
retry, and the rollout deletes the pod once its replacement serves.

Invariants:

- An eviction waits only while a replacement is starting, or until a cycle has decided whether one can start.
- Every wait ends at a deadline that counts from the first request, even if no further cycle runs.
- Nothing is stored in the cluster, so a stopped operator blocks nothing.

Times are in seconds of a monotonic clock.
"""

from __future__ import annotations

from collections.abc import Iterable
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

    node: str
    first_at: float
    last_at: float
    held_until: float


class EvictionRequests:
    """The recent requests to evict serving pods, and the operator's own pod."""

    def __init__(self) -> None:
        self._requests: dict[str, _Request] = {}
        """By pod UID."""
        self._own_request: _Request | None = None

    def should_hold(self, pod: ManagedPod, now: float) -> bool:
        """Record a request to evict an available pod, and return whether it must wait."""
        request = self._requests.setdefault(pod.uid, _Request(pod.node, now, now, now + _DECISION_SECONDS))
        request.last_at = now
        return now < request.held_until

    def should_hold_operator(self, node: str, now: float) -> bool:
        """Record a request to evict the operator from a node with serving pods, and return whether it must wait.

        It leaves after the pods that it holds there, because their evictions would succeed without it.
        """
        if self._own_request is None or _is_abandoned(self._own_request, now):
            self._own_request = _Request(node, now, now, now + _CONCURRENT_SECONDS)
        self._own_request.last_at = now
        requests = (self._own_request, *self._requests.values())
        return any(request.node == node and now < request.held_until for request in requests)

    def hold(self, uids: Iterable[str], seconds: float) -> None:
        """Hold the evictions of these pods until `seconds` after their first request. Zero releases them."""
        for uid in uids:
            request = self._requests[uid]
            request.held_until = request.first_at + seconds

    def update(self, pods: Iterable[ManagedPod], now: float) -> frozenset[str]:
        """Drop the requests that were abandoned or whose pod stops, and return the UIDs of the other pods."""
        live = {pod.uid for pod in pods if not pod.deleting}
        for uid, request in list(self._requests.items()):
            if uid not in live or _is_abandoned(request, now):
                del self._requests[uid]
        return frozenset(self._requests)


def _is_abandoned(request: _Request, now: float) -> bool:
    return now - request.last_at > _RETRY_SECONDS
