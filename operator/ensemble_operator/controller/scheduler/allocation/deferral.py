"""Decides which replicas of an update move last.

With `maxUnavailable: 0`, an update passes a spare device along: each replica frees its own for the next. A replica on
devices that accept no new pod, as while the device plugin is down, frees nothing. If it took the spare device first,
the others could never move.
"""

from __future__ import annotations

from collections.abc import Iterable

from ensemble_operator.controller.scheduler.allocation.running import accepts_new_pod
from ensemble_operator.controller.scheduler.allocation.snapshot import Snapshot
from ensemble_operator.controller.scheduler.allocation.state import EnsembleState
from ensemble_operator.controller.scheduler.request import ReadyPod
from ensemble_operator.inventory.constraints import is_draining
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.unpinned import is_unpinned


def should_defer(snapshot: Snapshot, state: EnsembleState, index: int, *, fits: bool) -> bool:
    """Return whether a replica that cannot stay on its devices keeps its old pods until its siblings have moved.

    Args:
        fits: Whether it fits the free devices. If not, it is deferred only while a sibling is about to free some.
    """
    request = state.request
    if not request.moves.must_surge or index in request.moves.evicted:
        return False
    outdated = [pod for pod in request.holdings.ready_pods if _is_outdated(state, pod)]
    if not any(pod.replica == index and _is_dead_end(snapshot, state, pod) for pod in outdated):
        return False

    siblings = [pod for pod in outdated if _frees_usable_devices(snapshot, state, pod)]
    is_moving = [_has_other_devices(state, pod) for pod in siblings]
    if fits:
        return not all(is_moving)
    return any(is_moving) or _has_terminating_predecessor(state)


def _is_outdated(state: EnsembleState, pod: ReadyPod) -> bool:
    """Return whether a pod is to be replaced by one that needs particular devices."""
    is_desired = pod.replica in state.request.demand.indices
    return is_desired and not pod.plan_digest and not is_unpinned(pod.devices)


def _is_dead_end(snapshot: Snapshot, state: EnsembleState, pod: ReadyPod) -> bool:
    """Return whether a pod has no successor yet, would free nothing usable, and can stay on its node meanwhile."""
    nodes = snapshot.capacity.nodes
    if any(device.node not in nodes or is_draining(nodes[device.node]) for device in pod.devices):
        return False
    held = state.request.holdings.replicas.get(pod.replica)
    has_successor = held is None or not _overlap(held.devices, pod.devices)
    return not has_successor and not _frees_usable_devices(snapshot, state, pod)


def _frees_usable_devices(snapshot: Snapshot, state: EnsembleState, pod: ReadyPod) -> bool:
    for device in pod.devices:
        node = snapshot.capacity.nodes.get(device.node)
        if node is None or not accepts_new_pod(node, device, state.request.constraints):
            return False
    return True


def _has_other_devices(state: EnsembleState, pod: ReadyPod) -> bool:
    """Return whether a pod's replica has got devices on which its successor can start beside it."""
    replica = state.held.get(pod.replica) or state.placed.get(pod.replica)
    return replica is not None and not _overlap(replica.devices, pod.devices)


def _has_terminating_predecessor(state: EnsembleState) -> bool:
    """Return whether a replica has been updated, and a pod that is stopping still has its devices."""
    holdings = state.request.holdings
    has_updated_pod = any(pod.plan_digest for pod in holdings.ready_pods)
    return has_updated_pod and not holdings.pod_slots <= holdings.live_pods.keys()


def _overlap(first: Iterable[Device], second: Iterable[Device]) -> bool:
    slots = {(device.node, device.name) for device in first}
    return any((device.node, device.name) in slots for device in second)
