"""Diffs an ensemble's desired and observed objects into the objects to apply and delete. No I/O."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial

from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble
from ensemble_operator.api.rollout import Strategy
from ensemble_operator.controller.decision import Decision, Outcome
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
    PODS,
    POLICIES,
    REVISIONS,
    SERVICES,
    TEMPLATES,
    Resource,
)
from ensemble_operator.controller.rollout.availability import keep_serving_replica, list_last_serving_pods
from ensemble_operator.controller.rollout.budget import (
    Attempt,
    check_budget,
    find_failure_in_outage,
    find_waiting_since,
)
from ensemble_operator.controller.rollout.disruption import (
    HoldLimits,
    build_budget,
    build_victim_budget,
    find_evacuation_deadline,
)
from ensemble_operator.controller.rollout.history import (
    HistoryUpdate,
    find_last_good,
    get_start_time,
    mark_modest_default,
    update_history,
)
from ensemble_operator.controller.rollout.in_place import PodReport, UpdateStep, next_update_step
from ensemble_operator.controller.rollout.preflight import Preflight, check_preflight_pods, check_quota
from ensemble_operator.controller.rollout.progress import (
    Progress,
    check_progress,
    judge_new_revision,
    seconds_until_stuck,
)
from ensemble_operator.controller.rollout.runtimes import RuntimeSelector, apply_runtime
from ensemble_operator.controller.rollout.strategy import (
    DesiredPodSet,
    PodRemoval,
    RolloutLimits,
    RolloutStep,
    RunningPod,
    next_rollout_step,
)
from ensemble_operator.controller.rollout.surge import Surges, resolve_surges
from ensemble_operator.controller.rollout.traffic import (
    TrafficChanges,
    choose_exclusive_revision,
    hold_back,
    keep_an_endpoint,
    route_traffic,
)
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.exposure import build_token_secret, with_default_ports
from ensemble_operator.manifests.objects import Object, Owner, hash_json, make_config_map_name, make_pod_name
from ensemble_operator.manifests.pod import add_shared_decisions
from ensemble_operator.manifests.preflight import build_preflight_pod
from ensemble_operator.manifests.replica import build_replica_objects, spans_nodes
from ensemble_operator.manifests.resources import split_plan_by_pod
from ensemble_operator.manifests.revision import RUNTIME_ANNOTATION, PodRevision, hash_replica, hash_spec_revision
from ensemble_operator.manifests.services import (
    build_network_policies,
    build_service,
    build_shard_network_policy,
    build_shards_service,
)
from ensemble_operator.manifests.settings import PodSettings
from ensemble_operator.planner import Plan
from ensemble_runtime.config import Serving, Tls
from ensemble_runtime.config.transforms.spec import find_app_options
from ensemble_runtime.errors import EnsembleError

ChildKey = tuple[Resource, str]
"""Resource and name."""
_Render = Callable[[DesiredPodSet], list[Object]]
_MAX_COLLISIONS = 16
_NO_HOLD_LIMITS = HoldLimits()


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
    reports: Mapping[str, PodReport] = field(default_factory=dict)
    """By name, the reports of the pods that an in-place update waits for."""
    rejected_pods: Mapping[str, str] = field(default_factory=dict)
    """By name, the errors of the pods that the last attempt failed to create."""
    decisions: Mapping[str, str] = field(default_factory=dict)
    """The results of autotuning that the pods have reported."""
    preflight_pods: Mapping[str, ManagedPod] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Changes:
    """The writes for one ensemble in one cycle."""

    apply: tuple[Object, ...] = ()
    """Objects to apply, in order. Pods come last, because they depend on the others."""
    remove: tuple[PodRemoval, ...] = ()
    """Pods to delete."""
    delete: tuple[ChildKey, ...] = ()
    """Other objects to delete."""
    traffic: TrafficChanges = field(default_factory=TrafficChanges)
    steps: RolloutStep = field(default_factory=RolloutStep)
    progress: Progress = field(default_factory=Progress)
    preflight: Preflight = field(default_factory=Preflight)
    pending_pods: frozenset[str] = frozenset()
    """The pods that no deletion waits for: those of `PlacementDecision.pending`, and `Surges.rejected`."""
    surging_pods: frozenset[str] = frozenset()
    """The names in `Surges.waiting`."""
    proven: bool = False
    """Whether this spec revision has served before, so that a missed deadline is blamed on the placement."""
    problem: str | None = None
    """The error, if the plans cannot be rendered as pods."""
    serving: Serving | None = None
    """The TLS settings and ports that the Service has after these changes."""
    stuck: frozenset[str] = frozenset()
    """Names of the pods that are still terminating after their deadline."""
    evacuating: bool = False
    """Whether evictions wait, because the replacement of a draining replica is starting."""
    due: float | None = None
    """Seconds until the changes must be recomputed even if nothing is observed."""
    update: UpdateStep = field(default_factory=UpdateStep)
    history: HistoryUpdate = field(default_factory=HistoryUpdate)
    runtimes: RuntimeSelector | None = field(default=None, compare=False)
    """None without an effective spec."""


def select_runtimes(
    spec: EnsembleSpec, decision: Decision, existing: ObservedObjects, settings: PodSettings
) -> RuntimeSelector:
    """Return the runtimes of an ensemble with this effective spec. `settings` have the default images."""
    return RuntimeSelector(spec, decision.rollout, existing.pods.values(), existing.spec_revisions, settings)


def compute_changes(
    record: EnsembleRecord,
    ensemble: InferenceEnsemble | None,
    decision: Decision,
    existing: ObservedObjects,
    settings: PodSettings,
    now: datetime,
    hold_limits: HoldLimits = _NO_HOLD_LIMITS,
) -> Changes:
    """Return the next changes that move an ensemble's objects towards the decision.

    `ensemble` has the effective spec, and is None if the spec is invalid.
    """
    owner = Owner(record.name, record.namespace, record.uid)
    settings = replace(settings, defaults=settings.defaults.with_metadata(record.common_metadata))
    runtimes = None
    if ensemble is None:
        stated_replicas = json.loads(record.document).get("replicas", 1)  # the API server has validated this field
        changes = _keep_budget(owner, stated_replicas, decision, existing)
        changes = replace(changes, traffic=keep_an_endpoint(existing.pods))
    else:
        runtimes = select_runtimes(ensemble.spec, decision, existing, settings)
        decision = replace(decision, rollout=replace(decision.rollout, runtime=runtimes.effective))
        changes = _compute_object_changes(record, ensemble, decision, existing, settings, now, hold_limits)
    renderable = ensemble if changes.problem is None else None
    update = next_update_step(
        record, renderable, decision, existing.pods, existing.reports, existing.spec_revisions, now
    )
    history = update.history or changes.history
    if decision.has_modest_default:
        history = mark_modest_default(history)
    finished_checks = _list_finished_checks(changes, existing)
    return replace(
        changes,
        apply=(*history.write, *changes.apply),
        delete=(*changes.delete, *finished_checks, *((REVISIONS, e.name) for e in history.delete)),
        due=_earliest(changes.due, update.due),
        update=update,
        runtimes=runtimes,
        history=history,
    )


def _list_finished_checks(changes: Changes, existing: ObservedObjects) -> list[ChildKey]:
    """Return the preflight pods to delete. They outlast the retry of a surge, which a quota may reject again."""
    if changes.steps.create:
        return []
    live = (name for name, pod in existing.preflight_pods.items() if not pod.deleting)
    return [(PODS, name) for name in live if name not in changes.preflight.pods]


def _earliest(*seconds: float | None) -> float | None:
    """Return the shortest of the delays that have not ended, or None."""
    delays = (delay for delay in seconds if delay is not None)
    return min((delay for delay in delays if delay > 0), default=None)


def _compute_object_changes(
    record: EnsembleRecord,
    ensemble: InferenceEnsemble,
    decision: Decision,
    existing: ObservedObjects,
    settings: PodSettings,
    now: datetime,
    hold_limits: HoldLimits,
) -> Changes:
    """Return the objects to create, replace and delete for the effective spec."""
    owner, rollout = Owner.of(ensemble, record.uid), ensemble.spec.rollout
    timeout = rollout.progress_timeout_seconds
    terminating = seconds_until_stuck(existing.pods, timeout, now)
    stuck = frozenset(name for name, left in terminating.items() if left <= 0)
    running = [to_running_pod(name, pod, decision, stuck=name in stuck) for name, pod in existing.pods.items()]
    if decision.outcome is Outcome.FREEZE:
        due = _earliest(*terminating.values())
        return replace(_keep_serving(owner, ensemble, decision, existing, running), stuck=stuck, due=due)
    plans = decision.placement.plans if decision.wants_pods else {}
    wanted = desired_pod_sets(ensemble, decision, existing.pods, stuck)
    pending = desired_pod_sets(ensemble, decision, existing.pods, stuck, decision.placement.pending)
    pending_pods = _list_pod_names(pending)
    running = _add_gpu_conflicts(_exclude_live_pods(running, pending_pods), plans, existing)
    surges = resolve_surges(wanted, running, existing.pods, ensemble.spec, decision.placement, now)
    wanted = tuple(surges.pod_sets)
    present = _find_stored_revision(ensemble.spec, decision, existing)
    proven = present is not None and present.served
    limits = _resolve_limits(ensemble, existing, present, surges)
    strategy = _choose_strategy(rollout.strategy, decision)
    step = next_rollout_step(wanted, running, strategy, decision.shortage.stranded, decision.shortage.taken, limits)
    progress = check_progress(wanted, existing.pods, get_start_time(present) if present else None, timeout, now)
    removals = step.delete
    if proven and (unready := _find_pod_to_replace(progress, running, existing)) is not None:
        removals += (PodRemoval(unready, "it stayed unready past the deadline"),)
    removals = keep_serving_replica(removals, running, wanted, strategy, limits)
    is_risky = not proven and strategy is Strategy.ROLLING_UPDATE and bool(wanted)
    last_pods = list_last_serving_pods(removals, running) if is_risky else []

    render = partial(_render_pod_set, ensemble, record.uid, decision, settings)
    new_pods = {*step.create, *pending_pods.difference(existing.pods)}
    try:
        replica_objects = _build_missing_objects(ensemble, decision, (*wanted, *pending), new_pods, existing, render)
        preflight = _run_preflight(owner, ensemble.spec, decision, wanted, last_pods, existing, settings, render, now)
    except EnsembleError as error:
        # Waiting cannot help, and no lost pod is replaced until the change is rolled back.
        history = update_history(owner, ensemble.spec, decision, existing.spec_revisions, Progress(late=str(error)))
        changes = _keep_serving(owner, ensemble, decision, existing, running)
        return replace(changes, problem=str(error), history=history)
    if preflight.waits_for is not None:
        removals = tuple(removal for removal in removals if removal.pod not in last_pods)
    if present is not None and not proven:
        progress = _check_new_revision(
            progress, ensemble.spec, decision, existing, present, wanted, step, preflight, now
        )
    history = update_history(owner, ensemble.spec, decision, existing.spec_revisions, progress)

    patience = find_evacuation_deadline(wanted, running, existing.pods, step, timeout, hold_limits, now)
    budget_hold = hold_limits.limit_budget_hold(patience)
    # A single replica switches as soon as its new pod is ready, so that pod need not be held back.
    may_mix = step.mixed or (len(wanted) == 1 and limits.mix_revisions is not False)
    exclusive = choose_exclusive_revision(existing.pods, step.serving, may_mix=may_mix)
    pods = _select_pods(replica_objects, is_held_back=exclusive not in (None, decision.rollout.pod_revision))
    serving = with_default_ports(ensemble.spec.serving, is_app=find_app_options(ensemble.spec) is not None)
    serving = _find_served_ports(serving, decision, step, existing)
    children = [body for body in replica_objects if body["kind"] != "Pod"]
    children += preflight.dependencies
    if decision.wants_pods and decision.rollout.pod_revision is not None:
        children.append(build_service(owner, serving, ensemble.spec.service))
        budget = _choose_budget(owner, ensemble.spec.replicas, decision, wanted, running, is_holding=budget_hold > 0)
        children += filter(None, [budget])
    children += _build_network_objects(owner, plans.values(), existing, settings)
    # The operator cannot read Secrets, so it tries to create the token with every new pod and never updates it.
    creates_pods = bool(step.create or preflight.create)
    token = [build_token_secret(owner)] if creates_pods and spans_nodes(plans.values()) else []
    needed = {(body["kind"], body["metadata"]["name"]) for body in children}
    is_suspended = decision.outcome is Outcome.SUSPEND
    return Changes(
        apply=(*_select_changed(children, existing), *token, *pods, *preflight.create),
        traffic=route_traffic(existing.pods, exclusive),
        remove=removals,
        preflight=preflight,
        pending_pods=pending_pods | surges.rejected,
        surging_pods=frozenset(surges.waiting),
        delete=tuple(_find_unused_objects(ensemble.metadata.name, existing, needed, keep_service=is_suspended)),
        history=history,
        steps=step,
        progress=progress,
        proven=proven,
        serving=serving,
        stuck=stuck,
        evacuating=patience is not None,
        due=_earliest(
            progress.due, patience, budget_hold, preflight.due, *terminating.values(), *surges.waiting.values()
        ),
    )


def _list_pod_names(pod_sets: Iterable[DesiredPodSet]) -> frozenset[str]:
    return frozenset(name for pod_set in pod_sets for name in pod_set.pods)


def _list_live_pods(existing: ObservedObjects) -> list[ManagedPod]:
    return [pod for pod in existing.pods.values() if not pod.deleting]


def _exclude_live_pods(pods: Iterable[RunningPod], names: Container[str]) -> list[RunningPod]:
    kept = []
    for pod in pods:
        if pod.ended or pod.name not in names:
            kept.append(pod)
    return kept


def _find_stored_revision(
    spec: EnsembleSpec, decision: Decision, existing: ObservedObjects
) -> SpecRevisionRecord | None:
    if decision.rollout.pod_revision is None:
        return None
    spec_revision = hash_spec_revision(spec, decision.rollout.digests)
    return next((stored for stored in existing.spec_revisions if stored.spec_revision == spec_revision), None)


def _select_pods(objects: Iterable[Object], *, is_held_back: bool = False) -> list[Object]:
    pods = [body for body in objects if body["kind"] == PODS.kind]
    return list(map(hold_back, pods)) if is_held_back else pods


def _select_changed(children: Iterable[Object], existing: ObservedObjects) -> list[Object]:
    return [body for body in map(with_digest, children) if _needs_apply(body, existing)]


def _run_preflight(
    owner: Owner,
    spec: EnsembleSpec,
    decision: Decision,
    wanted: Sequence[DesiredPodSet],
    last_pods: Sequence[RunningPod],
    existing: ObservedObjects,
    settings: PodSettings,
    render: _Render,
    now: datetime,
) -> Preflight:
    """Return the state of the check for the replacement of `last_pods`, which are about to stop."""
    if not last_pods:
        return Preflight()
    pod_set = next((pod_set for pod_set in wanted if pod_set.replica == last_pods[0].replica), wanted[0])
    objects = render(pod_set)
    pods = _select_pods(objects)
    running = (pod for pod in (*existing.pods.values(), *existing.preflight_pods.values()) if not pod.has_ended)
    if (rejection := check_quota(pods, running, settings.rules)) is not None:
        return rejection
    checks = []
    for pod, part in zip(pods, split_plan_by_pod(decision.placement.plans[pod_set.replica]), strict=True):
        checks.append(build_preflight_pod(owner, spec, pod, part.devices[0], settings))
    timeout = spec.rollout.progress_timeout_seconds
    return replace(
        check_preflight_pods(checks, existing.preflight_pods, existing.rejected_pods, timeout, now),
        dependencies=tuple(body for body in objects if body["kind"] == CONFIG_MAPS.kind),
        dry_run=tuple(pod for pod in pods if pod["metadata"]["name"] not in existing.pods),
    )


def _check_new_revision(
    progress: Progress,
    spec: EnsembleSpec,
    decision: Decision,
    existing: ObservedObjects,
    stored: SpecRevisionRecord,
    wanted: Sequence[DesiredPodSet],
    step: RolloutStep,
    preflight: Preflight,
    now: datetime,
) -> Progress:
    """Return the progress of a revision that has not served. It is rolled back if it is late."""
    attempt = Attempt.observe(_list_pod_names(wanted), existing.pods, existing.rejected_pods, preflight)
    can_roll_back = find_last_good(existing.spec_revisions) is not None
    is_down = not any(pod.is_head and pod.is_available for pod in existing.pods.values())
    if can_roll_back and is_down and (failure := find_failure_in_outage(attempt, decision)):
        return Progress(late=failure)

    is_trying = bool(wanted) and (bool(attempt.unready) or step.blocked is None)
    since = find_waiting_since(stored, attempt, now) if is_trying else 0.0
    if since:
        progress = check_budget(progress, attempt, now.timestamp() - since, spec.rollout.progress_timeout_seconds)
    if can_roll_back:
        min_replicas = spec.replicas if spec.autoscaling is None else spec.autoscaling.min_replicas
        progress = judge_new_revision(progress, existing.pods, decision, min_replicas)
    return replace(progress, waiting_since=since)


def _render_pod_set(
    ensemble: InferenceEnsemble, uid: str, decision: Decision, settings: PodSettings, pod_set: DesiredPodSet
) -> list[Object]:
    rollout = decision.rollout
    assert rollout.runtime is not None
    plan = decision.placement.plans.get(pod_set.replica) or decision.placement.pending[pod_set.replica]
    return build_replica_objects(
        ensemble,
        uid,
        pod_set.replica,
        plan,
        rollout.digests,
        apply_runtime(settings, rollout.runtime),
        rollout.pod_revision,
        rollout.version,
        pod_set.collisions,
    )


def _build_missing_objects(
    ensemble: InferenceEnsemble,
    decision: Decision,
    wanted: Sequence[DesiredPodSet],
    new_pods: Container[str],
    existing: ObservedObjects,
    render: _Render,
) -> list[Object]:
    """Return the new pods with their ConfigMaps and claim templates, and those of running pods that need repair.

    Raises:
        EnsembleError: A plan cannot be rendered as pods.
    """
    runtime = decision.rollout.runtime
    assert runtime is not None
    objects: dict[ChildKey, Object] = {}
    for pod_set in wanted:
        damaged = {name: _find_damaged_dependencies(ensemble.metadata.name, name, existing) for name in pod_set.pods}
        if not any(name in new_pods or damaged[name] for name in pod_set.pods):
            continue
        dependencies: list[Object] = []
        for body in render(pod_set):  # each pod follows its dependencies
            if body["kind"] != "Pod":
                dependencies.append(body)
                continue
            name = body["metadata"]["name"]
            if name in new_pods:
                add_shared_decisions(body["spec"], existing.decisions)
                body["metadata"]["annotations"][RUNTIME_ANNOTATION] = runtime.model_dump_json()
                objects |= {_get_key(one): one for one in (*dependencies, body)}
            elif damaged[name]:
                mounted = [_rename_for_pod(ensemble.metadata.name, one, existing.pods[name]) for one in dependencies]
                objects |= {_get_key(one): one for one in mounted if _get_key(one) in damaged[name]}
            dependencies = []
    return list(objects.values())


def _find_damaged_dependencies(ensemble: str, name: str, existing: ObservedObjects) -> set[ChildKey]:
    """Return the ConfigMap and the claim template of an existing pod, if they were deleted or edited."""
    pod = existing.pods.get(name)
    if pod is None or labels.CONFIG not in pod.labels:
        return set()
    dependencies = [(CONFIG_MAPS, make_config_map_name(ensemble, pod.labels[labels.CONFIG]))]
    if pod.has_claim_template:
        dependencies.append((TEMPLATES, name))
    return {child for child in dependencies if _is_damaged(child, existing)}


def _rename_for_pod(ensemble: str, body: Object, pod: ManagedPod) -> Object:
    """Give a ConfigMap the name that a running pod mounts. After an in-place update, the content has another hash."""
    if body["kind"] != CONFIG_MAPS.kind:
        return body
    config_hash = pod.labels[labels.CONFIG]
    metadata = dict(body["metadata"])
    metadata["name"] = make_config_map_name(ensemble, config_hash)
    metadata["labels"] = {**metadata["labels"], labels.CONFIG: config_hash}
    return {**body, "metadata": metadata}


def _keep_serving(
    owner: Owner,
    ensemble: InferenceEnsemble,
    decision: Decision,
    existing: ObservedObjects,
    running: Sequence[RunningPod],
) -> Changes:
    """Return the changes for an ensemble whose pods cannot be replaced at present: only repairs of other objects."""
    changes = _keep_budget(owner, ensemble.spec.replicas, decision, existing)
    heads = [pod for pod in _list_live_pods(existing) if pod.is_head]
    damaged = []
    if heads and _is_damaged((SERVICES, owner.name), existing):
        oldest = min(heads, key=lambda pod: (not pod.is_in_service, pod.created))
        service = build_service(owner, _copy_ports(ensemble.spec.serving, oldest), ensemble.spec.service)
        damaged.append(with_digest(service))
    traffic = keep_an_endpoint(existing.pods)
    return replace(changes, apply=(*changes.apply, *damaged), traffic=traffic, steps=_count_only(running))


def _add_gpu_conflicts(
    running: list[RunningPod], plans: Mapping[int, Plan], existing: ObservedObjects
) -> list[RunningPod]:
    """Make pods hold the devices that they block: a whole GPU excludes its shares, and a share its whole GPU."""
    shareable = []
    for plan in plans.values():
        for device in plan.devices:
            if device.driver or device.slots:
                shareable.append(device)
    planned = {(device.node, device.name) for device in shareable}

    pods = []
    for pod in running:
        blocked = set()
        if shareable and pod.devices - planned:
            tenants = {device.gpu_slot: device.tenant for device in existing.pods[pod.name].devices}
            for device in shareable:
                if device.gpu_slot in tenants and tenants[device.gpu_slot] != device.tenant:
                    blocked.add((device.node, device.name))
        pods.append(replace(pod, devices=pod.devices | blocked) if blocked else pod)
    return pods


def _choose_budget(
    owner: Owner,
    replicas: int,
    decision: Decision,
    wanted: Sequence[DesiredPodSet],
    running: Sequence[RunningPod],
    *,
    is_holding: bool = False,
) -> Object | None:
    if decision.placement.is_victim:
        return build_victim_budget(owner, running)
    return build_budget(owner, replicas, wanted, running, is_holding=is_holding)


def _keep_budget(owner: Owner, replicas: int, decision: Decision, existing: ObservedObjects) -> Changes:
    """Return the changes to the budget of an ensemble whose pods cannot be replaced."""
    live = {name: pod for name, pod in existing.pods.items() if not pod.deleting}
    running = [to_running_pod(name, pod, decision, stuck=False) for name, pod in live.items()]
    budget = _choose_budget(owner, replicas, decision, (), running) if running else None
    if budget is not None:
        return Changes(apply=tuple(_select_changed([budget], existing)))
    key = (BUDGETS, owner.name)
    return Changes(delete=(key,)) if key in existing.children else Changes()


def _choose_strategy(strategy: Strategy, decision: Decision) -> Strategy:
    """Return the strategy to apply. The way back to the last good version does not wait for the user."""
    is_going_back = decision.rollout.rollback is not None or decision.outcome is Outcome.FALL_BACK
    return Strategy.ROLLING_UPDATE if is_going_back and strategy is Strategy.ON_DELETE else strategy


def _count_desired_replicas(spec: EnsembleSpec, stored: SpecRevisionRecord | None) -> int:
    """Return the replicas that `maxUnavailable` counts from.

    Unless the spec sets that limit, replicas that the autoscaler wants and has never had do not block an update.
    """
    if spec.autoscaling is None or spec.rollout.max_unavailable is not None:
        return spec.replicas
    if stored is None or stored.served or not stored.state.replicas:
        return spec.replicas
    return min(spec.replicas, max(spec.autoscaling.min_replicas, stored.state.replicas))


def _resolve_limits(
    ensemble: InferenceEnsemble, existing: ObservedObjects, stored: SpecRevisionRecord | None, surges: Surges
) -> RolloutLimits:
    """Return the rollout's limits. Revisions are never mixed if TLS changes, since a client speaks one protocol."""
    rollout, replicas, tls = ensemble.spec.rollout, ensemble.spec.replicas, ensemble.spec.serving.tls is not None
    changes_tls = any(pod.tls != tls for pod in existing.pods.values() if pod.is_head)
    mix = False if changes_tls else rollout.mix_revisions
    if mix is None and surges.lacks_capacity:
        mix = True  # a replaced pod must not wait for the switch, because a Pending pod may need its cores
    desired = _count_desired_replicas(ensemble.spec, stored)
    return RolloutLimits(rollout.surge_limit(replicas), rollout.unavailable_limit(replicas), mix, desired)


def _find_pod_to_replace(
    progress: Progress, running: Sequence[RunningPod], existing: ObservedObjects
) -> RunningPod | None:
    """Return the pod that missed the progress deadline, if a new pod may succeed where the kubelet's retries failed.

    That requires that all pods of its replica run on available nodes, and that no other pod serves in its place.
    """
    late = next((pod for pod in running if pod.name == progress.late_pod), None)
    if late is None or late.ended:
        return None

    unready_shards = []
    for pod in running:
        if pod.replica != late.replica or pod.deleting:
            continue
        is_serving = pod.head and pod.ready
        if pod.lost or is_serving or existing.pods[pod.name].phase != "Running":
            return None
        if not pod.head and not pod.ready:
            unready_shards.append(pod)
    return unready_shards[0] if unready_shards else late  # a head is unready while a shard is


def _find_served_ports(serving: Serving, decision: Decision, step: RolloutStep, existing: ObservedObjects) -> Serving:
    """Return the settings for the Service's ports: those of the old pods, for as long as it selects any."""
    for name in sorted(existing.pods, key=lambda name: (existing.pods[name].created, name)):
        pod = existing.pods[name]
        is_selected = step.mixed or pod.revision == step.serving
        if pod.is_head and pod.ready and pod.revision != decision.rollout.pod_revision and is_selected:
            return _copy_ports(serving, pod)
    return serving


def _copy_ports(serving: Serving, pod: ManagedPod) -> Serving:
    """Return the settings with the ports and the protocol of a running pod."""
    ports = {"grpc_port": pod.ports.get("grpc"), "page_port": pod.ports.get("page")}
    return serving.model_copy(update={**ports, "tls": Tls.model_construct() if pod.tls else None})


def desired_pod_sets(
    ensemble: InferenceEnsemble,
    decision: Decision,
    pods: Mapping[str, ManagedPod],
    stuck: Iterable[str],
    plans: Mapping[int, Plan] | None = None,
) -> tuple[DesiredPodSet, ...]:
    """Return the desired pods of each replica. `stuck` names the `pods` that are terminating after their deadline."""
    plans = decision.placement.plans if plans is None else plans
    revision = decision.rollout.pod_revision
    if not decision.wants_pods or revision is None:
        return ()
    leftovers = {name for name in stuck if pods[name].has_ended}
    return tuple(
        _choose_pod_set(_list_pod_sets(ensemble.metadata.name, replica, plan, revision), pods, leftovers)
        for replica, plan in sorted(plans.items())
    )


def _list_pod_sets(ensemble: str, replica: int, plan: Plan, revision: PodRevision) -> Iterator[DesiredPodSet]:
    """Yield a replica's pods under each of the names that they can have, the usual ones first."""
    slots = frozenset((device.node, device.name) for device in plan.devices)
    parts = split_plan_by_pod(plan)
    for collisions in range(_MAX_COLLISIONS):
        hash_ = hash_replica(plan, revision, collisions)
        names = tuple(make_pod_name(ensemble, hash_, replica, part.index) for part in parts)
        yield DesiredPodSet(replica, revision, plan.digest, names, slots, collisions)


def _choose_pod_set(
    pod_sets: Iterable[DesiredPodSet], pods: Mapping[str, ManagedPod], leftovers: set[str]
) -> DesiredPodSet:
    """Return the set that has pods, or else the first whose names no ended pod with a finalizer keeps."""
    unused = []
    taken = []
    for pod_set in pod_sets:
        if not leftovers.isdisjoint(pod_set.pods):
            taken.append(pod_set)
        elif any(name in pods and not pods[name].deleting for name in pod_set.pods):
            return pod_set
        else:
            unused.append(pod_set)
    return (unused or taken)[0]


def to_running_pod(name: str, pod: ManagedPod, decision: Decision, *, stuck: bool) -> RunningPod:
    """Convert a pod record for the rollout strategy."""
    devices = frozenset((d.node, d.name) for d in pod.devices if d.source != "manifest")
    fault = decision.placement.node_faults.get(pod.node)
    has_failed = fault is not None and not pod.ready and (pod.uid in fault.pods or pod.has_node_error)
    is_slow = fault is not None and pod.uid in fault.pods_to_replace
    is_evicted = pod.uid in decision.placement.evicted_pods
    return RunningPod(
        name=name,
        uid=pod.uid,
        replica=pod.replica,
        revision=pod.revision,
        plan=pod.labels.get(labels.PLAN, ""),
        devices=devices,
        head=pod.is_head,
        ready=pod.ready,
        deleting=pod.deleting,
        ended=pod.has_ended or pod.model_evicted,
        lost=pod.unhealthy or any(node in decision.placement.unavailable_nodes for node, _ in devices),
        unhealthy=pod.unhealthy or has_failed,
        placed=bool(pod.node),
        draining=is_slow or is_evicted or pod.node in decision.placement.draining_nodes,
        stuck=stuck,
    )


def with_digest(body: Object) -> Object:
    """Return the object annotated with its own hash, which reveals later changes of the desired manifest."""
    metadata = body["metadata"]
    annotations = {**metadata.get("annotations", {}), DIGEST: hash_json(body, 16)}
    return {**body, "metadata": {**metadata, "annotations": annotations}}


def _count_only(running: Iterable[RunningPod]) -> RolloutStep:
    """Return a step that changes nothing and only counts ready replicas."""
    heads = (pod for pod in running if pod.head)
    ready = [head for head in heads if head.is_available]
    return RolloutStep(serving=ready[0].revision if ready else None, ready_replicas=len({pod.replica for pod in ready}))


def _build_network_objects(
    owner: Owner, plans: Collection[Plan], existing: ObservedObjects, settings: PodSettings
) -> list[Object]:
    """Return the NetworkPolicies of the planned and existing pods, and the shards' headless Service."""
    objects = []
    if settings.network_peers is not None and (plans or existing.pods):
        objects += build_network_policies(owner, settings.network_peers)
    spans = spans_nodes(plans) or any(pod.labels.get(labels.ROLE) == labels.REMOTE for pod in existing.pods.values())
    if spans:
        objects += [build_shards_service(owner), build_shard_network_policy(owner)]
    return objects


def _get_key(body: Object) -> ChildKey:
    return BY_KIND[body["kind"]], body["metadata"]["name"]


def _is_damaged(child: ChildKey, existing: ObservedObjects) -> bool:
    """Return whether a child object is missing or was edited."""
    return child not in existing.children or child in existing.edited


def _needs_apply(body: Object, existing: ObservedObjects) -> bool:
    child = _get_key(body)
    return _is_damaged(child, existing) or existing.children[child].digest != body["metadata"]["annotations"][DIGEST]


def _find_unused_objects(
    name: str, existing: ObservedObjects, needed: set[tuple[str, str]], *, keep_service: bool
) -> Iterable[ChildKey]:
    """Yield the unused objects. A suspended ensemble keeps its Service, and with it its address."""
    hashes = {pod.labels.get(labels.CONFIG, "") for pod in existing.pods.values()}
    configs = {make_config_map_name(name, hash_) for hash_ in hashes if hash_}
    for resource, child in sorted(existing.children, key=_get_kind_and_name):
        if existing.children[resource, child].deleting or (resource.kind, child) in needed:
            continue
        if resource is CONFIG_MAPS:
            is_unused = child not in configs
        elif resource is TEMPLATES:
            is_unused = child not in existing.pods
        elif resource is SERVICES:
            is_unused = not keep_service
        else:
            is_unused = resource in (BUDGETS, POLICIES)
        if is_unused:
            yield resource, child


def _get_kind_and_name(key: ChildKey) -> tuple[str, str]:
    resource, name = key
    return resource.kind, name
