"""Diffs an ensemble's desired and observed objects into the objects to apply and delete. No I/O."""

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
"""Resource and name."""


@dataclass(frozen=True, slots=True)
class ObservedObjects:
    """The observed child objects of an ensemble."""

    pods: Mapping[str, ManagedPod]
    """Serving pods by name, ready or not."""
    children: Mapping[ChildKey, ChildRecord]
    """Children other than pods."""
    edited: frozenset[ChildKey] = frozenset()
    """Children that were edited since they were applied."""
    spec_revisions: tuple[SpecRevisionRecord, ...] = ()


@dataclass(frozen=True, slots=True)
class Deletion:
    """An object to delete, and the reason."""

    resource: Resource
    name: str
    reason: str


@dataclass(frozen=True, slots=True)
class Changes:
    """The writes for one ensemble in one cycle."""

    apply: tuple[Object, ...] = ()
    """Objects to apply, in order. Pods come last, because they depend on the others."""
    remove: tuple[PodRemoval, ...] = ()
    """Pods to delete."""
    delete: tuple[Deletion, ...] = ()
    """Other objects to delete."""
    steps: RolloutStep = field(default_factory=RolloutStep)
    progress: Progress = field(default_factory=Progress)
    proven: bool = False
    """Whether this spec revision has served before, so that a missed deadline is blamed on the placement."""
    problem: str | None = None
    """The error, if the plans cannot be rendered as pods."""


def compute_changes(
    record: EnsembleRecord,
    ensemble: InferenceEnsemble,
    decision: Decision,
    existing: ObservedObjects,
    settings: PodSettings,
    now: datetime,
) -> Changes:
    """Return the next changes that move an ensemble's objects towards the decision.

    Args:
        record: The ensemble's record.
        ensemble: The ensemble with its effective spec.
        decision: The scheduler's result.
        existing: The observed child objects.
        settings: Installation-wide pod settings.
        now: The current time.
    """
    running = [to_running_pod(name, pod, decision.unavailable_nodes) for name, pod in existing.pods.items()]
    if decision.frozen:
        return Changes(steps=_count_only(running))
    plans = {} if decision.plan_only else decision.plans
    wanted = desired_pod_sets(ensemble, decision)
    step = next_rollout_step(
        wanted, running, _effective_strategy(ensemble, decision), decision.stranded, decision.taken
    )
    owner = Owner.of(ensemble, record.uid)
    present = _find_current_record(ensemble, decision, existing)
    timeout = ensemble.spec.rollout.progress_timeout_seconds
    progress = check_progress(wanted, existing.pods, present.created if present else None, timeout, now)
    history = update_history(owner, ensemble.spec, decision, existing.spec_revisions, progress)
    objects: list[Object] = []
    try:
        for pod_set in wanted:
            if set(pod_set.pods) & set(step.create) or _is_config_missing(pod_set, ensemble.metadata.name, existing):
                rendered = build_replica_objects(
                    ensemble, record.uid, pod_set.replica, plans[pod_set.replica], decision.digests, settings
                )
                objects += [o for o in rendered if o["kind"] != "Pod" or o["metadata"]["name"] in step.create]
    except EnsembleError as error:
        return Changes(steps=_count_only(running), problem=str(error))
    shared = _shared_objects(owner, decision, step, wanted, existing, with_default_ports(ensemble.spec.serving))
    shard_objects = _shard_objects(owner, plans.values(), existing)
    # The operator cannot read Secrets, so it tries to create the token with every new pod and never updates it.
    token = [build_token_secret(owner)] if step.create and spans_nodes(plans.values()) else []
    needed = {(o["kind"], o["metadata"]["name"]) for o in (*objects, *shared, *shard_objects)}
    return Changes(
        apply=tuple(
            sorted(
                (
                    *(o for o in map(with_digest, (*shared, *shard_objects)) if _needs_apply(o, existing)),
                    *history.write,
                    *token,
                    *(with_digest(o) if o["kind"] != "Pod" else o for o in objects),
                ),
                key=lambda o: bool(o["kind"] == "Pod"),
            )
        ),
        remove=step.delete,
        delete=(
            *_find_unused_objects(ensemble.metadata.name, existing, needed, keep_service=decision.suspended),
            *(Deletion(REVISIONS, spec_revision.name, "it is not gone back to") for spec_revision in history.delete),
        ),
        steps=step,
        progress=progress,
        proven=present is not None and present.served,
    )


def _effective_strategy(ensemble: InferenceEnsemble, decision: Decision) -> Strategy:
    """Return the spec's strategy, except that a rollback does not wait for OnDelete."""
    strategy = ensemble.spec.rollout.strategy
    return Strategy.ROLLING_UPDATE if decision.rollback and strategy is Strategy.ON_DELETE else strategy


def _find_current_record(
    ensemble: InferenceEnsemble, decision: Decision, existing: ObservedObjects
) -> SpecRevisionRecord | None:
    """Return the history record of the spec revision being rolled out."""
    present = hash_spec_revision(ensemble.spec, decision.digests) if decision.revision is not None else None
    return next((e for e in existing.spec_revisions if e.spec_revision == present), None)


def desired_pod_sets(ensemble: InferenceEnsemble, decision: Decision) -> tuple[DesiredPodSet, ...]:
    """Return the desired pods of each replica."""
    if decision.plan_only or decision.revision is None:
        return ()
    found = []
    for replica, plan in sorted(decision.plans.items()):
        hash_ = hash_replica(plan, decision.revision)
        names = tuple(
            make_pod_name(ensemble.metadata.name, hash_, replica, part.index) for part in split_plan_by_pod(plan)
        )
        slots = frozenset((d.node, d.name) for d in plan.devices)
        found.append(DesiredPodSet(replica, decision.revision, plan.digest, names, slots))
    return tuple(found)


def to_running_pod(name: str, pod: ManagedPod, unavailable_nodes: Container[str] = ()) -> RunningPod:
    """Convert a pod record for the rollout strategy."""
    try:
        devices = frozenset(
            (d.node, d.name) for d in labels.parse_devices(pod.annotations, pod.node) if d.source != "manifest"
        )
    except ValueError:
        devices = frozenset()
    return RunningPod(
        name=name,
        uid=pod.uid,
        replica=int(pod.labels.get(labels.COPY, 0)),
        revision=pod.labels.get(labels.REVISION, ""),
        plan=pod.labels.get(labels.PLAN, ""),
        devices=devices,
        head=pod.labels.get(labels.ROLE) == labels.HEAD,
        ready=pod.ready,
        deleting=pod.deleting,
        ended=pod.phase in ("Failed", "Succeeded") or pod.model_evicted,
        lost=pod.unhealthy or any(node in unavailable_nodes for node, _ in devices),
        unhealthy=pod.unhealthy,
        placed=bool(pod.node),
    )


def with_digest(body: Object) -> Object:
    """Return the object annotated with its own hash, which reveals later changes of the desired manifest."""
    metadata = body["metadata"]
    annotations = {**metadata.get("annotations", {}), DIGEST: hash_json(body, 16)}
    return {**body, "metadata": {**metadata, "annotations": annotations}}


def _count_only(running: Iterable[RunningPod]) -> RolloutStep:
    """Return a step that changes nothing and only counts ready replicas."""
    ready = [pod for pod in running if pod.head and pod.ready and not pod.deleting]
    return RolloutStep(serving=ready[0].revision if ready else None, ready_replicas=len({pod.replica for pod in ready}))


def _shared_objects(
    owner: Owner,
    decision: Decision,
    now: RolloutStep,
    wanted: Sequence[DesiredPodSet],
    existing: ObservedObjects,
    serving: Serving,
) -> list[Object]:
    """Return the objects that all replicas share: the Service and the PodDisruptionBudget."""
    if decision.plan_only or decision.revision is None:
        return []
    stranded = [pod for pod in existing.pods.values() if int(pod.labels.get(labels.COPY, 0)) in decision.stranded]
    replicas = len(wanted) + len(decision.stranded)
    found = build_disruption_budget(owner, replicas, sum(len(pod_set.pods) for pod_set in wanted) + len(stranded))
    return [build_service(owner, now.serving or decision.revision, serving), *([found] if found else [])]


def _shard_objects(owner: Owner, plans: Iterable[Plan], existing: ObservedObjects) -> list[Object]:
    """Return the shards' headless Service and NetworkPolicy, if any replica spans nodes."""
    spans = spans_nodes(plans) or any(pod.labels.get(labels.ROLE) == labels.REMOTE for pod in existing.pods.values())
    return [build_shards_service(owner), build_shard_network_policy(owner)] if spans else []


def _needs_apply(body: Object, existing: ObservedObjects) -> bool:
    key = (BY_KIND[body["kind"]], body["metadata"]["name"])
    seen = existing.children.get(key)
    return seen is None or key in existing.edited or seen.digest != body["metadata"]["annotations"][DIGEST]


def _is_config_missing(pod_set: DesiredPodSet, name: str, existing: ObservedObjects) -> bool:
    """Return whether the ConfigMap of an existing, desired pod is missing."""
    hashes = [existing.pods[pod].labels.get(labels.CONFIG) for pod in pod_set.pods if pod in existing.pods]
    return any(
        hash_ is not None and (CONFIG_MAPS, make_config_map_name(name, hash_)) not in existing.children
        for hash_ in hashes
    )


def _find_unused_objects(
    name: str, existing: ObservedObjects, needed: set[tuple[str, str]], *, keep_service: bool
) -> Iterable[Deletion]:
    """Yield deletions for unused objects. A suspended ensemble keeps its Service, and with it its address."""
    hashes = {pod.labels.get(labels.CONFIG, "") for pod in existing.pods.values()}
    configs = {make_config_map_name(name, hash_) for hash_ in hashes if hash_}
    for (resource, child), record in sorted(existing.children.items(), key=lambda item: (item[0][0].kind, item[0][1])):
        if record.deleting or (resource.kind, child) in needed:
            continue
        if resource is CONFIG_MAPS and child not in configs:
            yield Deletion(resource, child, "no pod reads it")
        elif resource is TEMPLATES and child not in existing.pods:
            yield Deletion(resource, child, "its pod is gone")
        elif resource in (BUDGETS, POLICIES) or (resource is SERVICES and not keep_service):
            yield Deletion(resource, child, "the ensemble has no use for it")
