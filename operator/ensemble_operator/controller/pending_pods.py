"""Pods that wait for another controller: for nodes of an autoscaler, or for a queue, e.g. Kueue's, to admit them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from ensemble_operator.controller.records import ManagedPod
from ensemble_operator.inventory.pools import get_pool_name
from ensemble_operator.manifests import labels

GATED = "SchedulingGated"


def describe_node_wait(pods: Mapping[str, ManagedPod]) -> str | None:
    """How many pods wait for nodes of which pools; None where none does."""
    waiting = Counter(pool for pod in pods.values() if not pod.deleting and (pool := awaited_pool(pod)) is not None)
    if not waiting:
        return None
    told = ", ".join(f"{count} for pool {pool}" for pool, count in sorted(waiting.items()))
    return f"{waiting.total()} of {len(pods)} pods wait for a node to come: {told}"


def describe_gated_pods(pods: Mapping[str, ManagedPod]) -> str | None:
    """How many pods have a scheduling gate; None where none has."""
    count = sum(is_gated(pod) for pod in pods.values())
    return f"{count} of {len(pods)} pods have a scheduling gate" if count else None


def is_gated(pod: ManagedPod) -> bool:
    """Whether the scheduler does not look at a pod yet."""
    return not pod.node and not pod.deleting and (pod.trouble or "").startswith(GATED)


def awaited_pool(pod: ManagedPod) -> str | None:
    """The pool that a pod waits for a node of; None of a pod that has its node, or has one to go to."""
    if pod.node:
        return None
    try:
        return next(
            (get_pool_name(device.node) for device in labels.parse_devices(pod.annotations) if device.awaits), None
        )
    except ValueError:
        return None
