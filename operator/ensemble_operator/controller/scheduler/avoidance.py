"""Finds the nodes that an ensemble avoids, and the replicas that should leave them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Container, Iterable, Mapping

from ensemble_operator.api.status import FaultReason
from ensemble_operator.controller.decision import QUEUED, ClusterIndex, NodeFault
from ensemble_operator.controller.rollout.adoption import AdoptedPod
from ensemble_operator.controller.scheduler.demand import HeldDevices, find_held_devices, find_replicas_of_pods
from ensemble_operator.controller.scheduler.pod_index import PodIndex
from ensemble_operator.controller.scheduler.request import Replica
from ensemble_operator.inventory.node import Node
from ensemble_operator.inventory.pools import make_pool_wildcard
from ensemble_operator.manifests.revision import PodRevision, SpecRevision
from ensemble_runtime.config import DeviceKind


def find_avoided_nodes(
    uid: str, cluster: ClusterIndex, pods: PodIndex, nodes: Iterable[Node], *, is_profiling: bool
) -> frozenset[str]:
    """Return the nodes that an ensemble's replicas try last, or else its profiling pods."""
    faults = cluster.node_faults.get(uid)
    if not faults:
        return frozenset()
    # A pod for which kube-scheduler preempts others is Unschedulable until they have terminated.
    nominated: set[str] = set()
    for pod in pods.by_owner[uid]:
        use = cluster.state.pods[pods.keys[pod.uid]].use
        if use is not None and use.nominated:
            nominated.update(node for node, _ in use.holds or ())
    rejecting = {node for node, fault in faults.items() if fault.is_rejection}
    avoided = frozenset(faults) - (rejecting & nominated) - {QUEUED}
    if not is_profiling:
        avoided -= {node for node, fault in faults.items() if fault.is_profiling_error}
    return _expand_pools(avoided, nodes)


def _is_pool(name: str) -> bool:
    return name.endswith("/*")


def _expand_pools(avoided: frozenset[str], nodes: Iterable[Node]) -> frozenset[str]:
    """Add the planned nodes of every pool that failed to scale up."""
    if not any(map(_is_pool, avoided)):
        return avoided
    pools = {node.name: node.pool for node in nodes if node.pool is not None}
    return avoided | {name for name, pool in pools.items() if make_pool_wildcard(pool) in avoided}


def find_suspect_nodes(cluster: ClusterIndex) -> frozenset[str]:
    """Return the nodes that are the likely cause of a fault of any ensemble."""
    suspects: set[str] = set()
    for record in cluster.state.ensembles.values():  # the table outlasts a deleted one
        faults = cluster.node_faults.get(record.uid, {})
        suspects.update(node for node, fault in faults.items() if fault.blame is not None)
    return frozenset(suspects)


def find_broken_nodes(faults: Mapping[str, NodeFault], nodes: Iterable[Node]) -> frozenset[str]:
    """Return the nodes that are the likely cause why an ensemble's pods do not start, also those of a failed pool."""
    broken = set()
    for name, fault in faults.items():
        is_cause = fault.reason not in (None, FaultReason.SLOW_REPLICA)
        if is_cause or _is_pool(name):
            broken.add(name)
    return _expand_pools(frozenset(broken), nodes)


def exclude_failed_cpu_pods(
    pods: Iterable[AdoptedPod], faults: Mapping[str, NodeFault], pod_revision: PodRevision
) -> tuple[list[AdoptedPod], set[str]]:
    """Return the pods without the unready CPU pods of a failed revision, and the nodes that only those avoid.

    Retries may have pinned them. A pod of `pod_revision` that inherited their cores or their faults would stay pinned.
    """
    kept = []
    failed_revisions = set()
    for pod in pods:
        has_failed = pod.serving and not pod.ready and pod.pod_revision != pod_revision
        is_on_cpu = {device.kind for device in pod.devices} == {DeviceKind.CPU}
        if has_failed and is_on_cpu:
            failed_revisions.add(pod.pod_revision)
        else:
            kept.append(pod)
    return kept, {node for node, fault in faults.items() if fault.pod_revision in failed_revisions}


def find_stuck_replicas(
    held: Mapping[int, Replica], pods: Iterable[AdoptedPod], nodes: Container[str], faults: Mapping[str, NodeFault]
) -> frozenset[int]:
    """Return the replicas that are planned on one of these nodes, and have a failed pod or no ready one there."""
    if not nodes:
        return frozenset()
    failed_uids = {uid for fault in faults.values() for uid in fault.pods}
    running: set[tuple[int, str]] = set()
    failed: set[tuple[int, str, str]] = set()
    for pod in pods:
        if pod.ready:
            running.update((pod.replica, device.node) for device in pod.devices)
        elif pod.serving and pod.uid in failed_uids:
            failed.update((pod.replica, device.node, device.name) for device in pod.devices)

    stuck = set()
    for index, replica in held.items():
        for device in replica.devices:
            has_failed = (index, device.node, device.name) in failed
            if device.node in nodes and (has_failed or (index, device.node) not in running):
                stuck.add(index)
    return frozenset(stuck)


def find_slow_replicas(
    held: Mapping[int, Replica], pods: Iterable[AdoptedPod], faults: Mapping[str, NodeFault]
) -> frozenset[int]:
    """Return the replicas that are to be replaced, and are still planned on the devices of their slow pod."""
    slow_uids = {uid for fault in faults.values() for uid in fault.pods_to_replace}
    return find_replicas_of_pods(held, pods, slow_uids)


def cancel_failed_moves(
    holding: HeldDevices,
    pods: Collection[AdoptedPod],
    stuck: Collection[int],
    avoided_nodes: frozenset[str],
    draining_nodes: frozenset[str],
    revisions: tuple[PodRevision, SpecRevision],
) -> HeldDevices:
    """Return each `stuck` replica to its ready pods, if they need no successor or its pool has failed to scale up.

    Any other successor goes to another node, or stays until its deadline. Recreating it would restart that deadline.
    """
    if not stuck:
        return holding
    ready = _list_ready_sets(pod for pod in pods if pod.replica in stuck)
    before = find_held_devices(ready, None, *revisions, prefer_ready=True, replicas=())

    cancelled = {}
    for index, replica in before.replicas.items():
        is_draining = any(device.node in draining_nodes for device in replica.devices)
        is_optional = index in before.up_to_date and not is_draining
        awaited_nodes = {device.node for device in holding.replicas[index].devices if device.awaits}
        if is_optional or awaited_nodes & avoided_nodes:
            cancelled[index] = replica
    return HeldDevices(
        replicas={**holding.replicas, **cancelled},
        outdated=holding.outdated | before.outdated.intersection(cancelled),
        up_to_date=holding.up_to_date.difference(cancelled) | before.up_to_date.intersection(cancelled),
    )


def _list_ready_sets(pods: Iterable[AdoptedPod]) -> list[AdoptedPod]:
    """Return the serving pods of the pod sets that are ready."""
    pod_sets: dict[tuple[int, str, str], list[AdoptedPod]] = defaultdict(list)
    for pod in pods:
        if pod.serving:
            pod_sets[pod.replica, pod.pod_revision, pod.plan].append(pod)
    ready = []
    for pod_set in pod_sets.values():
        if any(pod.is_head and pod.ready for pod in pod_set):  # a head is ready only while its shards are
            ready += pod_set
    return ready
