"""Finds the nodes that an ensemble avoids, and the replicas that should leave them."""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Mapping

from ensemble_operator.api.status import FaultReason
from ensemble_operator.controller.decision import ClusterIndex, NodeFault
from ensemble_operator.controller.rollout.adoption import AdoptedPod
from ensemble_operator.controller.scheduler.demand import HeldDevices, find_held_devices
from ensemble_operator.controller.scheduler.pod_index import PodIndex
from ensemble_operator.controller.scheduler.rejections import NO_SURGE, QUEUED
from ensemble_operator.controller.scheduler.request import Replica
from ensemble_operator.inventory.node import Node
from ensemble_operator.inventory.pools import make_pool_wildcard
from ensemble_operator.manifests.revision import PodRevision, SpecRevision


def find_avoided_nodes(uid: str, cluster: ClusterIndex, pods: PodIndex, nodes: Iterable[Node]) -> frozenset[str]:
    """Return the nodes that have rejected one of an ensemble's pods, or on which one did not work."""
    faulty = frozenset(cluster.node_faults.get(uid, ()))
    rejected = cluster.rejections.get(uid)
    if not rejected:
        return faulty
    # A pod for which kube-scheduler preempts others is Unschedulable until they have terminated.
    uses = (cluster.state.pods[pods.keys[pod.uid]].use for pod in pods.by_owner[uid])
    nominated = {node for use in uses if use is not None and use.nominated for node, _ in use.holds or ()}
    return faulty | _expand_pools(frozenset(rejected) - {NO_SURGE, QUEUED} - nominated, nodes)


def _expand_pools(rejected: frozenset[str], nodes: Iterable[Node]) -> frozenset[str]:
    """Add the planned nodes of every pool that failed to scale up to the rejecting nodes."""
    if not any(name.endswith("/*") for name in rejected):
        return rejected
    return rejected | {n.name for n in nodes if n.pool is not None and make_pool_wildcard(n.pool) in rejected}


def find_stuck_replicas(
    held: Mapping[int, Replica], pods: Iterable[AdoptedPod], nodes: Container[str]
) -> frozenset[int]:
    """Return the replicas that are planned on one of these nodes, and have no ready pod there."""
    if not nodes:
        return frozenset()
    running = {(pod.replica, device.node) for pod in pods if pod.ready for device in pod.devices}
    stuck = set()
    for index, replica in held.items():
        if any(device.node in nodes and (index, device.node) not in running for device in replica.devices):
            stuck.add(index)
    return frozenset(stuck)


def find_slow_replicas(
    held: Mapping[int, Replica], pods: Iterable[AdoptedPod], faults: Mapping[str, NodeFault]
) -> frozenset[int]:
    """Return the replicas that are to be replaced, and are still planned on the devices of their slow pod."""
    uids = {fault.pod for fault in faults.values() if fault.should_replace}
    slow = set()
    for pod in pods:
        if pod.uid in uids and pod.replica in held:
            planned = {(device.node, device.name) for device in held[pod.replica].devices}
            if any((device.node, device.name) in planned for device in pod.devices):
                slow.add(pod.replica)
    return frozenset(slow)


def cancel_failed_moves(
    holding: HeldDevices,
    pods: Collection[AdoptedPod],
    faults: Mapping[str, NodeFault],
    pod_revision: PodRevision,
    spec_revision: SpecRevision,
) -> HeldDevices:
    """Return each replica to its ready pods, if it was moving away from them to a node whose device fails."""
    failing_nodes = {node for node, fault in faults.items() if fault.reason is FaultReason.DEVICE_FAILURE}
    stuck = find_stuck_replicas(holding.replicas, pods, failing_nodes)
    if not stuck:
        return holding
    current = [pod for pod in pods if pod.serving and pod.replica in stuck and pod.pod_revision == pod_revision]
    unready = {(pod.replica, pod.plan) for pod in current if not pod.ready}
    ready = [pod for pod in current if (pod.replica, pod.plan) not in unready]
    before = find_held_devices(
        ready, None, pod_revision, spec_revision, prefer_ready=True, prefer_existing=True, replicas=()
    )
    up_to_date = holding.up_to_date.difference(before.replicas) | before.up_to_date
    return HeldDevices({**holding.replicas, **before.replicas}, holding.outdated, up_to_date)
