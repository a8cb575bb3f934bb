"""Decides which pods and claims with the operator's labels really are the operator's."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from dataclasses import replace

from ensemble_operator.controller.decision import ClusterState, ObjectKey
from ensemble_operator.controller.kube.records import PodRecord
from ensemble_operator.inventory.usage import ClaimUsage


def distrust_foreign_pods(state: ClusterState) -> ClusterState:
    """Return the state in which only the pods of known ensembles hold devices. All others count by their requests.

    Anyone who may create a pod can copy the operator's labels and annotations onto it.
    """
    owners = {(namespace, record.uid) for (namespace, _), record in state.ensembles.items()}
    displaced = _find_displaced_shares(state)
    foreign = {}
    for key, pod in state.pods.items():
        if pod.own is None:
            continue
        namespace, _ = key
        has_owner = (namespace, pod.own.owner) in owners
        is_consistent = pod.use is None or pod.use.consistent
        if not has_owner or not is_consistent or key in displaced:
            foreign[key] = PodRecord(pod.use and pod.use.as_foreign(), None)

    claims = {}
    for key, claim in state.claims.items():
        if claim.ours and not _is_trusted_claim(state, claim, foreign):
            claims[key] = replace(claim, ours=False)
    if not foreign and not claims:
        return state
    return replace(state, pods={**state.pods, **foreign}, claims={**state.claims, **claims})


def _is_trusted_claim(state: ClusterState, claim: ClaimUsage, foreign: Collection[ObjectKey]) -> bool:
    """Return whether only the operator's pods use a claim that has its labels."""
    if not claim.shared and not claim.pod:
        return False
    keys = [(claim.namespace, name) for name in (claim.users if claim.shared else (claim.pod,))]
    users = {key: state.pods[key].own for key in keys if key in state.pods}
    strangers = []
    for key, pod in users.items():
        if pod is None:
            return False  # it lacks even the operator's labels
        if key in foreign:
            strangers.append(pod)
    if not strangers:
        return True
    # The pods of a deleted ensemble outlive it for a moment, which must not cost the other sharers their GPU. A forger
    # gains nothing from this: the genuine sharer keeps other namespaces off the GPU.
    has_genuine_user = len(strangers) < len(users)
    return has_genuine_user and all(pod.uid in claim.owners for pod in strangers)


def _find_displaced_shares(state: ClusterState) -> set[ObjectKey]:
    """Return the pods that claim a share of a GPU which Kubernetes has allocated to other namespaces only."""
    sharing = {}
    for key, pod in state.pods.items():
        if pod.use is not None and pod.use.shares:
            sharing[key] = pod.use
    if not sharing:
        return set()
    nodes = {(part.driver, part.pool, d.name): d.node for part in state.slices.values() for d in part.devices}
    holders: dict[tuple[str | None, str], set[str]] = defaultdict(set)
    for claim in state.claims.values():
        for device in claim.devices:
            _, _, device_name = device
            holders[nodes.get(device), device_name].add(claim.namespace)

    displaced = set()
    for key, use in sharing.items():
        namespace, _ = key
        for slot in use.holds or ():
            if slot in holders and namespace not in holders[slot]:
                displaced.add(key)
    return displaced
