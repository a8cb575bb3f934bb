"""Joins the scheduler's decisions with the objects that exist when they arrive."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import replace

from ensemble_operator.controller.decision import ClusterState, Decision, ObjectKey
from ensemble_operator.controller.kube import resources
from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.records import ChildRecord, ManagedPod, SpecRevisionRecord
from ensemble_operator.controller.kube.resources import CONFIG_MAPS, ENSEMBLES, REVISIONS, TEMPLATES
from ensemble_operator.controller.reconcile.context import Context
from ensemble_operator.controller.reconcile.memory import EnsembleSnapshot, Memory
from ensemble_operator.controller.reconcile.pod_warnings import PodWarnings
from ensemble_operator.controller.rollout.diff import ChildKey, ObservedObjects
from ensemble_operator.controller.status.conditions import ScalingReport
from ensemble_operator.manifests import labels

OWNED_RESOURCES = (CONFIG_MAPS, resources.SERVICES, resources.BUDGETS, resources.POLICIES, TEMPLATES)
"""The child resources other than pods, which are checked for drift."""
_NO_SCALING = ScalingReport()


def take_snapshots(
    context: Context,
    memory: Memory,
    state: ClusterState,
    decisions: Mapping[ObjectKey, Decision],
    contested: str | None,
    warnings: PodWarnings,
) -> list[EnsembleSnapshot]:
    """Return one snapshot per ensemble, sorted by name. Those edited since `state` wait for the next cycle."""
    pods = _group_pods(context.cache, state, warnings)
    children, edited = _group_children(context)
    history: dict[str, list[SpecRevisionRecord]] = defaultdict(list)
    for _, spec_revision in sorted(context.cache.all(REVISIONS).items()):
        history[spec_revision.owner].append(spec_revision)

    victims = _list_victim_ensembles(state, decisions)
    snapshots = []
    for key, record in sorted(context.cache.all(ENSEMBLES).items()):
        decision = decisions.get(key)
        if decision is None or record != state.ensembles.get(key) or record.deleting:
            continue
        uid = record.uid
        progress = memory.ensembles[uid]
        own_pods = pods[record.namespace, uid, labels.SERVING]
        if evicted := state.evicted_pods.intersection(pod.uid for pod in own_pods.values()):
            decision = replace(decision, placement=replace(decision.placement, evicted_pods=evicted))
        if "/".join(key) in victims:
            decision = replace(decision, placement=replace(decision.placement, is_victim=True))
        existing = ObservedObjects(
            pods=own_pods,
            children=children[uid],
            edited=frozenset(edited[uid]),
            spec_revisions=tuple(history[uid]),
            reports={name: memory.reports[pod.uid] for name, pod in own_pods.items() if pod.uid in memory.reports},
            rejected_pods=progress.rejected_pods,
            decisions=progress.stats.decisions,
            preflight_pods=pods[record.namespace, uid, labels.PREFLIGHT],
        )
        scaling = memory.scaling.get(uid, _NO_SCALING)
        snapshots.append(EnsembleSnapshot(record, decision, existing, progress.stats, contested, scaling))
    return snapshots


def _list_victim_ensembles(state: ClusterState, decisions: Mapping[ObjectKey, Decision]) -> set[str]:
    """Return the ensembles whose pods a preemption evicts now, or again after its backoff, as namespace/name."""
    # The API server rejects evictions until it has processed a changed budget, so the change must outlast a backoff.
    victims = {victim for _, victim in state.preemption_failures}
    for decision in decisions.values():
        if nomination := decision.shortage.nomination:
            victims.update(victim.ensemble for victim in nomination.victims if victim.evict)
    return victims


def _group_pods(
    cache: ObjectCache, state: ClusterState, warnings: PodWarnings
) -> dict[tuple[str, str, str], dict[str, ManagedPod]]:
    """Return the pods by namespace, ensemble UID and component, and then by name."""
    # A pod that disappeared during scheduling still counts: the decision could not use its devices yet.
    terminating = {key: pod.own for key, pod in state.pods.items() if pod.own is not None and pod.own.deleting}
    pods: dict[tuple[str, str, str], dict[str, ManagedPod]] = defaultdict(dict)
    for (namespace, name), pod in (terminating | cache.list_managed_pods()).items():
        if pod.owner:
            pods[namespace, pod.owner, pod.labels.get(labels.COMPONENT, "")][name] = warnings.add_to(pod)
    return pods


def _group_children(context: Context) -> tuple[dict[str, dict[ChildKey, ChildRecord]], dict[str, set[ChildKey]]]:
    """Return, by ensemble UID, the children other than pods, and those of them that must be applied again."""
    children: dict[str, dict[ChildKey, ChildRecord]] = defaultdict(dict)
    edited: dict[str, set[ChildKey]] = defaultdict(set)
    ensembles = {record.uid: record for record in context.cache.all(ENSEMBLES).values()}
    for resource in OWNED_RESOURCES:
        for (namespace, name), child in context.cache.all(resource).items():
            if child.owner is None or child.component != labels.SERVING:
                continue
            children[child.owner][resource, name] = child
            owner = ensembles.get(child.owner)
            is_outdated = owner is not None and context.writer.has_outdated_metadata(resource, owner, child)
            if context.writer.is_edited((resource, namespace, name), child) or is_outdated:
                edited[child.owner].add((resource, name))
    return children, edited
