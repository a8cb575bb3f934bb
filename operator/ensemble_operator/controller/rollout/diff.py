"""Compares an ensemble's desired and observed objects: what to apply and what to delete. Pure."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.api.rollout import Strategy
from ensemble_operator.controller.decision import Decision
from ensemble_operator.controller.kube.records import (
    DIGEST,
    ChildRecord,
    EnsembleRecord,
    ManagedPod,
    SpecRevisionRecord,
)
from ensemble_operator.controller.kube.resources import (
    BUDGETS,
    BY_KIND,
    CONFIG_MAPS,
    POLICIES,
    REVISIONS,
    SERVICES,
    TEMPLATES,
    Resource,
)
from ensemble_operator.controller.rollout.history import Progress, check_progress, update_history
from ensemble_operator.controller.rollout.strategy import (
    DesiredPodSet,
    PodRemoval,
    RolloutStep,
    RunningPod,
    next_rollout_step,
)
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.exposure import build_token_secret, with_default_ports
from ensemble_operator.manifests.objects import Owner, hash_json, make_config_map_name, make_pod_name
from ensemble_operator.manifests.replica import build_replica_objects, spans_nodes
from ensemble_operator.manifests.resources import split_plan_by_pod
from ensemble_operator.manifests.revision import hash_replica, hash_spec_revision
from ensemble_operator.manifests.services import (
    build_disruption_budget,
    build_service,
    build_shard_network_policy,
    build_shards_service,
)
from ensemble_operator.manifests.settings import PodSettings
from ensemble_operator.planner.plan import Plan
from ensemble_runtime.config import Serving
from ensemble_runtime.errors import EnsembleError

Object = dict[str, Any]
ChildKey = tuple[Resource, str]
"""Kind and name."""


@dataclass(frozen=True, slots=True)
class ObservedObjects:
    """The Kubernetes objects of an ensemble, as they were observed."""

    pods: Mapping[str, ManagedPod]
    """By name; those that serve, or are to."""
    children: Mapping[ChildKey, ChildRecord]
    """All else."""
    edited: frozenset[ChildKey] = frozenset()
    """Those that were edited since they were applied."""
    editions: tuple[SpecRevisionRecord, ...] = ()


@dataclass(frozen=True, slots=True)
class Deletion:
    """An object to delete, and why."""

    resource: Resource
    name: str
    reason: str


@dataclass(frozen=True, slots=True)
class Changes:
    """What to do now."""

    apply: tuple[Object, ...] = ()
    """In this order: pods last, for they need the rest."""
    remove: tuple[PodRemoval, ...] = ()
    """Pods."""
    delete: tuple[Deletion, ...] = ()
    """All else."""
    steps: RolloutStep = field(default_factory=RolloutStep)
    progress: Progress = field(default_factory=Progress)
    proven: bool = False
    """What is to run has served before: if its pods are late, that is due to where they were planned."""
    problem: str | None = None
    """Why the plans cannot be made into pods."""


def compute_changes(
    record: EnsembleRecord,
    ensemble: InferenceEnsemble,
    decision: Decision,
    there: ObservedObjects,
    settings: PodSettings,
    now: datetime,
) -> Changes:
    """The next changes that bring an ensemble's objects to what was decided.

    Args:
        record: The ensemble as it was seen.
        ensemble: The same, as it is to be carried out.
        decision: What is to become of it.
        there: What is there.
        settings: The installation's part of pods.
        now: The time.
    """
    running = [to_running_pod(name, pod, decision.away) for name, pod in there.pods.items()]
    if decision.frozen:
        return Changes(steps=_count_only(running))
    plans = {} if decision.dry else decision.plans
    wanted = desired_pod_sets(ensemble, decision)
    next_ = next_rollout_step(
        wanted, running, _effective_strategy(ensemble, decision), decision.stranded, decision.taken
    )
    owner = Owner.of(ensemble, record.uid)
    present = _find_current_record(ensemble, decision, there)
    timeout = ensemble.spec.rollout.progress_timeout_seconds
    far = check_progress(wanted, there.pods, present.created if present else None, timeout, now)
    history = update_history(owner, ensemble.spec, decision, there.editions, far)
    objects: list[Object] = []
    try:
        for want in wanted:
            if set(want.pods) & set(next_.create) or _is_config_missing(want, ensemble.metadata.name, there):
                made = build_replica_objects(
                    ensemble, record.uid, want.copy, plans[want.copy], decision.digests, settings
                )
                objects += [o for o in made if o["kind"] != "Pod" or o["metadata"]["name"] in next_.create]
    except EnsembleError as error:
        return Changes(steps=_count_only(running), problem=str(error))
    shared = _shared_objects(owner, decision, next_, wanted, there, with_default_ports(ensemble.spec.serving))
    between = _shard_objects(owner, plans.values(), there)
    # Made once, and left alone: who reads no Secrets cannot know whether it is there, so it is tried with new pods.
    token = [build_token_secret(owner)] if next_.create and spans_nodes(plans.values()) else []
    needed = {(o["kind"], o["metadata"]["name"]) for o in (*objects, *shared, *between)}
    return Changes(
        apply=tuple(
            sorted(
                (
                    *(o for o in map(with_digest, (*shared, *between)) if _needs_apply(o, there)),
                    *history.write,
                    *token,
                    *(with_digest(o) if o["kind"] != "Pod" else o for o in objects),
                ),
                key=lambda o: bool(o["kind"] == "Pod"),
            )
        ),
        remove=next_.delete,
        delete=(
            *_find_unused_objects(ensemble.metadata.name, there, needed, keep_service=decision.suspended),
            *(Deletion(REVISIONS, edition.name, "it is not gone back to") for edition in history.strike),
        ),
        steps=next_,
        progress=far,
        proven=present is not None and present.served,
    )


def _effective_strategy(ensemble: InferenceEnsemble, decision: Decision) -> Strategy:
    """The one asked for; but what was given up does not wait for deletions."""
    strategy = ensemble.spec.rollout.strategy
    return Strategy.ROLLING_UPDATE if decision.rollback and strategy is Strategy.ON_DELETE else strategy


def _find_current_record(
    ensemble: InferenceEnsemble, decision: Decision, there: ObservedObjects
) -> SpecRevisionRecord | None:
    """What is written down of the edition that is to run."""
    present = hash_spec_revision(ensemble.spec, decision.digests) if decision.revision is not None else None
    return next((e for e in there.editions if e.edition == present), None)


def desired_pod_sets(ensemble: InferenceEnsemble, decision: Decision) -> tuple[DesiredPodSet, ...]:
    """The pods that are to serve, by copy."""
    if decision.dry or decision.revision is None:
        return ()
    found = []
    for copy, plan in sorted(decision.plans.items()):
        hash_ = hash_replica(plan, decision.revision)
        names = tuple(
            make_pod_name(ensemble.metadata.name, hash_, copy, part.index) for part in split_plan_by_pod(plan)
        )
        slots = frozenset((d.node, d.name) for d in plan.devices)
        found.append(DesiredPodSet(copy, decision.revision, plan.digest, names, slots))
    return tuple(found)


def to_running_pod(name: str, pod: ManagedPod, away: Container[str] = ()) -> RunningPod:
    """A pod as the rollout sees it; `away`: nodes that are gone or not heard of."""
    try:
        devices = frozenset(
            (d.node, d.name) for d in labels.parse_devices(pod.annotations, pod.node) if d.source != "manifest"
        )
    except ValueError:
        devices = frozenset()
    return RunningPod(
        name=name,
        uid=pod.uid,
        copy=int(pod.labels.get(labels.COPY, 0)),
        revision=pod.labels.get(labels.REVISION, ""),
        plan=pod.labels.get(labels.PLAN, ""),
        devices=devices,
        head=pod.labels.get(labels.ROLE) == labels.HEAD,
        ready=pod.ready,
        deleting=pod.deleting,
        ended=pod.phase in ("Failed", "Succeeded") or pod.bereft,
        lost=pod.sick or any(node in away for node, _ in devices),
        sick=pod.sick,
        placed=bool(pod.node),
    )


def with_digest(body: Object) -> Object:
    """The object with its own digest on it, so that it can be told whether it was made from another manifest."""
    metadata = body["metadata"]
    notes = {**metadata.get("annotations", {}), DIGEST: hash_json(body, 16)}
    return {**body, "metadata": {**metadata, "annotations": notes}}


def _count_only(running: Iterable[RunningPod]) -> RolloutStep:
    """Nothing is to be done; only copies are counted."""
    ready = [pod for pod in running if pod.head and pod.ready and not pod.deleting]
    return RolloutStep(serving=ready[0].revision if ready else None, ready_copies=len({pod.copy for pod in ready}))


def _shared_objects(
    owner: Owner,
    decision: Decision,
    now: RolloutStep,
    wanted: Sequence[DesiredPodSet],
    there: ObservedObjects,
    serving: Serving,
) -> list[Object]:
    """What all copies share: the Service, and the budget."""
    if decision.dry or decision.revision is None:
        return []
    stranded = [pod for pod in there.pods.values() if int(pod.labels.get(labels.COPY, 0)) in decision.stranded]
    copies = len(wanted) + len(decision.stranded)
    found = build_disruption_budget(owner, copies, sum(len(want.pods) for want in wanted) + len(stranded))
    return [build_service(owner, now.serving or decision.revision, serving), *([found] if found else [])]


def _shard_objects(owner: Owner, plans: Iterable[Plan], there: ObservedObjects) -> list[Object]:
    """The shards' headless Service and NetworkPolicy, while some copy spans nodes."""
    spans = spans_nodes(plans) or any(pod.labels.get(labels.ROLE) == labels.REMOTE for pod in there.pods.values())
    return [build_shards_service(owner), build_shard_network_policy(owner)] if spans else []


def _needs_apply(body: Object, there: ObservedObjects) -> bool:
    key = (BY_KIND[body["kind"]], body["metadata"]["name"])
    seen = there.children.get(key)
    return seen is None or key in there.edited or seen.digest != body["metadata"]["annotations"][DIGEST]


def _is_config_missing(want: DesiredPodSet, name: str, there: ObservedObjects) -> bool:
    """Whether a pod that runs as wanted has lost its ConfigMap."""
    hashes = [there.pods[pod].labels.get(labels.CONFIG) for pod in want.pods if pod in there.pods]
    return any(
        hash_ is not None and (CONFIG_MAPS, make_config_map_name(name, hash_)) not in there.children for hash_ in hashes
    )


def _find_unused_objects(
    name: str, there: ObservedObjects, needed: set[tuple[str, str]], *, keep_service: bool
) -> Iterable[Deletion]:
    """Objects that no pod needs; the Service stays while suspended, so that it keeps its address."""
    hashes = {pod.labels.get(labels.CONFIG, "") for pod in there.pods.values()}
    configs = {make_config_map_name(name, hash_) for hash_ in hashes if hash_}
    for (resource, child), record in sorted(there.children.items(), key=lambda item: (item[0][0].kind, item[0][1])):
        if record.deleting or (resource.kind, child) in needed:
            continue
        if resource is CONFIG_MAPS and child not in configs:
            yield Deletion(resource, child, "no pod reads it")
        elif resource is TEMPLATES and child not in there.pods:
            yield Deletion(resource, child, "its pod is gone")
        elif resource in (BUDGETS, POLICIES) or (resource is SERVICES and not keep_service):
            yield Deletion(resource, child, "the ensemble has no use for it")
