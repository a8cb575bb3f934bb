"""Runs profiling pods for missing profiles, and stores the results as ModelProfiles."""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from ensemble_operator.api.cpu_types import to_generic_type
from ensemble_operator.api.ensemble import MAX_BATCH_SIZES, InferenceEnsemble
from ensemble_operator.api.runtime_releases import RUNTIME_TOO_OLD
from ensemble_operator.controller.backoff import Backoff
from ensemble_operator.controller.decision import (
    Decision,
    MissingProfile,
    Nomination,
    ObjectKey,
    Outcome,
    ProfilingDecision,
)
from ensemble_operator.controller.kube.cache import ObjectCache, namespace_pod_settings
from ensemble_operator.controller.kube.client import KubeError
from ensemble_operator.controller.kube.records import (
    URI,
    EnsembleRecord,
    ManagedPod,
    ProfileRecord,
    find_error_line,
    is_pull_error,
)
from ensemble_operator.controller.kube.resources import CONFIG_MAPS, NODES, PODS, PROFILES, TEMPLATES, Resource
from ensemble_operator.controller.kube.writer import ObjectWriter
from ensemble_operator.controller.rollout.runtimes import RuntimeSelector, apply_runtime
from ensemble_operator.controller.rollout.strategy import DeletionBudget
from ensemble_operator.controller.scheduler.profiles import model_profile_name
from ensemble_operator.inventory.node import NodeRecord
from ensemble_operator.inventory.unpinned import is_unscheduled
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.objects import Object
from ensemble_operator.manifests.profiling import RowSize, build_profiling_objects, parse_profiles, select_profiles
from ensemble_operator.manifests.revision import Runtime
from ensemble_operator.manifests.settings import PodSettings
from ensemble_operator.manifests.transform_profiling import build_transform_profiling_objects
from ensemble_operator.planner.variants.partitioning import is_pair, pair_type
from ensemble_operator.profiles.profile import Profile
from ensemble_operator.profiles.table import (
    dump_profile_spec,
    get_key,
    merge_profiles,
    parse_model_profiles,
)

logger = logging.getLogger(__name__)

_INITIAL_BACKOFF, _MAX_BACKOFF = 30.0, 3600.0
_BACKOFF_JITTER = 0.5
"""Without jitter, two ensembles can retry in step, and the same one gets the only healthy device every time."""


@dataclass(frozen=True, slots=True)
class ProfilingRequest:
    """An ensemble with missing profiles."""

    record: EnsembleRecord
    ensemble: InferenceEnsemble
    digests: Mapping[str, str]
    profiling: ProfilingDecision
    runtime: Runtime | None = None
    """The runtime that is to serve the spec, since another may not load its models. None selects the default."""


def list_profiling_requests(
    record: EnsembleRecord, ensemble: InferenceEnsemble, decision: Decision, runtimes: RuntimeSelector
) -> list[ProfilingRequest]:
    """Return a request for each spec that lacks profiles. `ensemble` has the effective spec."""
    profiling = decision.profiling
    pending = decision.rollout.pending
    effective = ProfilingRequest(record, ensemble, decision.rollout.digests, profiling, runtimes.effective)
    if pending is None:
        return [effective]
    changed = ensemble.model_copy(update={"spec": pending.spec})
    desired = ProfilingRequest(record, changed, pending.digests, profiling, runtimes.desired)
    if decision.rollout.candidate is not None:  # only the background profiles are the candidate's
        return [
            replace(effective, profiling=replace(profiling, background=())),
            replace(desired, profiling=replace(profiling, missing=())),
        ]
    return [desired if decision.outcome is Outcome.FALL_BACK else effective]


def build_nominated_objects(
    requests: Iterable[ProfilingRequest], nomination: Nomination, settings: PodSettings
) -> list[Object]:
    """Build the profiling pod that a preemption is for, and the objects that it needs."""
    for request in requests:
        for missing in request.profiling.missing:
            if missing.pod == nomination.profiling_pod:
                return _build_objects(request, missing.with_devices(nomination.plan.devices), settings)
    raise AssertionError("the scheduler nominates only for a missing profile")


@dataclass(frozen=True, slots=True)
class ProfilingDeletion:
    """A profiling object to delete."""

    resource: Resource
    namespace: str
    name: str
    uid: str
    lost: bool = False
    """Whether the pod's node is unavailable. No kubelet would confirm the deletion, so it is forced."""


@dataclass(frozen=True, slots=True)
class ProfilingActions:
    """The writes of one cycle, in order: store, apply, delete."""

    store: tuple[tuple[ObjectKey, Object], ...]
    """ModelProfiles, each with the key of the pod that measured it."""
    apply: tuple[Object, ...]
    delete: tuple[ProfilingDeletion, ...]


class ProfilingManager:
    """Runs the profiling pods. Its only state is the backoff after failures."""

    def __init__(self) -> None:
        self.backoff = Backoff[ObjectKey](_INITIAL_BACKOFF, _MAX_BACKOFF, jitter=_BACKOFF_JITTER)
        """For pods that failed or could not be created."""
        self.write_backoff = Backoff[ObjectKey]()
        """For pods whose result could not be stored, or that could not be deleted."""

    def with_errors(self, decisions: Mapping[ObjectKey, Decision]) -> dict[ObjectKey, Decision]:
        """Return the decisions with API errors attached to the missing profiles that they affect."""

        def annotate(namespace: str, missing: MissingProfile) -> MissingProfile:
            error = self.write_backoff.last_error((namespace, missing.pod))
            return missing if error is None else replace(missing, problem=f"ApiError: {error}")

        updated = dict(decisions)
        for key, decision in decisions.items():
            if decision.profiling.missing:
                missing = tuple(annotate(key[0], profile) for profile in decision.profiling.missing)
                updated[key] = replace(decision, profiling=replace(decision.profiling, missing=missing))
        return updated

    async def execute(self, actions: ProfilingActions, writer: ObjectWriter, budget: DeletionBudget) -> int:
        """Perform the writes that are not in backoff, continue after API errors, and return their number."""
        failed: list[ObjectKey] = []

        async def attempt(write: Awaitable[None], pod_key: ObjectKey, backoff: Backoff[ObjectKey]) -> None:
            try:
                await write
            except KubeError as error:
                logger.warning("cannot profile: %s", error, extra={"pod": "/".join(pod_key)})
                backoff.record_failure(pod_key, str(error), time.monotonic())
                failed.append(pod_key)

        for pod_key, body in actions.store:
            if not self.write_backoff.is_waiting(pod_key, time.monotonic()):
                await attempt(writer.apply(body), pod_key, self.write_backoff)
        unstored = set(failed)  # keep a pod until its result is stored
        for body in actions.apply:
            await attempt(writer.apply(body), (body["metadata"]["namespace"], body["metadata"]["name"]), self.backoff)
        held = unstored | self.write_backoff.active_errors(time.monotonic()).keys()
        wanted = [one for one in actions.delete if (one.namespace, one.name) not in held]
        for one in wanted[: budget.take(len(wanted))]:
            if one.lost:
                logger.warning("deleting pod %s/%s because its node is unavailable", one.namespace, one.name)
            deletion = writer.delete(one.resource, one.namespace, one.name, one.uid, immediately=one.lost)
            await attempt(deletion, (one.namespace, one.name), self.write_backoff)
        return len(failed)

    def next_actions(
        self,
        waiting: Sequence[ProfilingRequest],
        cache: ObjectCache,
        settings: PodSettings,
        now: float,
        foreign_namespaces: Container[str] = (),
    ) -> ProfilingActions:
        """Return the objects to store, apply and delete in this cycle.

        Args:
            waiting: The ensembles with missing profiles, in a stable order.
            settings: Installation-wide pod settings.
            now: Seconds of a monotonic clock.
            foreign_namespaces: Namespaces that another operator manages.
        """
        profilers = {pod_key: pod for pod_key, pod in cache.list_managed_pods().items() if pod.is_profiler}
        existing = {pod_key: pod for pod_key, pod in profilers.items() if pod_key[0] not in foreign_namespaces}
        wanted, apply = self._desired_pods(waiting, existing, cache, settings, now)
        moved = _list_moved_pods(waiting)
        nodes = {name: node for (_, name), node in cache.all(NODES).items()}
        store: list[tuple[ObjectKey, Object]] = []
        delete: list[ProfilingDeletion] = []
        for pod_key, pod in sorted(existing.items()):
            is_lost = _is_lost(pod, nodes)
            must_leave = is_lost or (pod_key in moved and not _has_started(pod))
            if must_leave:
                delete.append(ProfilingDeletion(PODS, *pod_key, pod.uid, lost=is_lost))
            if must_leave or pod.deleting:
                delete += _delete_template(cache, pod_key)
                continue
            if pod.done:
                store += [
                    (pod_key, body) for body in self._collect_results(pod_key, pod, wanted.get(pod_key), cache, now)
                ]
            elif pod_key in wanted:
                continue
            delete.append(ProfilingDeletion(PODS, *pod_key, pod.uid))
        delete += _list_unused_objects(cache, existing.keys() | wanted.keys(), foreign_namespaces)
        return ProfilingActions(tuple(store), tuple(apply), tuple(delete))

    def _desired_pods(
        self,
        waiting: Iterable[ProfilingRequest],
        existing: Mapping[ObjectKey, ManagedPod],
        cache: ObjectCache,
        settings: PodSettings,
        now: float,
    ) -> tuple[dict[ObjectKey, tuple[ProfilingRequest, MissingProfile]], list[Object]]:
        """Return the desired pods with their ensemble and profile, and the objects to create for absent ones."""
        wanted: dict[ObjectKey, tuple[ProfilingRequest, MissingProfile]] = {}
        apply: list[Object] = []
        for one in waiting:
            # One pod is enough to find out when the image can be pulled. The others would only hold devices.
            without_image = [missing for missing in one.profiling.missing if _waits_for_image(missing)]
            for missing in (*one.profiling.missing, *one.profiling.background):
                pod_key = (one.record.namespace, missing.pod)
                if pod_key in wanted or missing.last_error is not None or missing in without_image[1:]:
                    continue
                if missing in one.profiling.background and self._is_postponed(pod_key, existing.get(pod_key), now):
                    continue
                if pod_key in existing:
                    wanted[pod_key] = (one, missing)
                elif missing.can_start:
                    wanted[pod_key] = (one, missing)
                    apply += _build_objects(one, missing, namespace_pod_settings(one.record.namespace, settings, cache))
        return wanted, apply

    def _is_postponed(self, pod_key: ObjectKey, pod: ManagedPod | None, now: float) -> bool:
        """Return whether background profiling is in backoff. A pod that cannot run starts one, to free its devices."""
        if pod is not None and pod.problem is not None and not pod.done and not self.backoff.is_waiting(pod_key, now):
            self._postpone(pod_key, pod.problem, now)
        return self.backoff.is_waiting(pod_key, now)

    def _postpone(self, pod_key: ObjectKey, reason: str, now: float) -> None:
        """Retry background profiling later, and log the reason, since no condition reports it."""
        self.backoff.record_failure(pod_key, reason, now)
        logger.warning("background profiling postponed: %s", reason, extra={"pod": "/".join(pod_key)})

    def _collect_results(
        self,
        pod_key: ObjectKey,
        pod: ManagedPod,
        wanted: tuple[ProfilingRequest, MissingProfile] | None,
        cache: ObjectCache,
        now: float,
    ) -> list[Object]:
        """Return the ModelProfiles from a finished pod, or record a failure if it produced none."""
        message = _get_final_message(pod)
        try:
            profiles = parse_profiles(message)
        except ValueError:
            profiles = ()
        is_background = wanted is not None and wanted[1].known
        if not profiles:
            record_failure = self._postpone if is_background else self.backoff.record_failure
            record_failure(pod_key, _describe_failure(pod, message), now)
            return []
        if wanted is not None and _leaves_profile_incomplete(pod, profiles, wanted[1]):  # it is requested again
            self._postpone(pod_key, "the pod ended before the profile was complete", now)
        else:
            self.backoff.reset(pod_key)
        uri = partition = known_type = None
        rows = _annotated_rows(pod, profiles)
        if wanted is not None:
            one, missing = wanted
            rows = one.profiling.rows or rows
            uri = _get_unpinned_uri(one, missing)
            partition = missing.key[-1]
            known_type = missing.known_type
            profiles = tuple(_complete_result(profile, pod, one, missing) for profile in profiles)
        # A pair's profile needs the partition objective, which only the requesting ensemble provides.
        kept = [
            replace(profile, partition=partition, device_type=_get_measured_type(profile, pod, known_type))
            for profile in profiles
        ]
        kept = [profile for profile in kept if profile.partition or not is_pair(profile.device_type)]
        return [_merge_with_stored(cache, pod_key[0], profile, rows, uri) for profile in kept]


def _leaves_profile_incomplete(pod: ManagedPod, profiles: Iterable[Profile], missing: MissingProfile) -> bool:
    """Return whether a background pod has failed, or has succeeded without the part that it was to add."""
    if not missing.known:
        return False
    adds_part = missing.needs_layers or any(profile.architecture for profile in profiles)
    return not (_has_succeeded(pod) and adds_part)


def _complete_result(profile: Profile, pod: ManagedPod, request: ProfilingRequest, missing: MissingProfile) -> Profile:
    """Add what a pod does not report: the points that it was given, and that it found no layers."""
    if missing.is_transform or is_pair(profile.device_type):
        return profile
    if missing.known:
        were_layers_requested = missing.needs_layers
    else:
        member = next(member for member in request.ensemble.spec.members if member.name == missing.member)
        were_layers_requested = member.can_share_layers
    given = replace(profile, points=missing.known, has_no_layers=were_layers_requested and _has_succeeded(pod))
    return merge_profiles(given, profile)


def _list_moved_pods(waiting: Iterable[ProfilingRequest]) -> set[ObjectKey]:
    """Return the pods that exist, and for which the scheduler has found other devices."""
    moved = set()
    for request in waiting:
        for missing in request.profiling.missing:
            has_other_devices = missing.measuring and missing.device is not None
            if has_other_devices or missing.must_leave:
                moved.add((request.record.namespace, missing.pod))
    return moved


def _has_succeeded(pod: ManagedPod) -> bool:
    return pod.ended is not None and pod.ended.exit_code == 0


def _has_started(pod: ManagedPod) -> bool:
    return bool(pod.node) and (pod.done or pod.problem is None)


def _waits_for_image(missing: MissingProfile) -> bool:
    return not missing.is_transform and is_pull_error(missing.problem)


def _delete_template(cache: ObjectCache, key: ObjectKey) -> list[ProfilingDeletion]:
    """Delete the claim template of a pod that may next run on another node. It is immutable, and names a device."""
    template = cache.get(TEMPLATES, *key)
    return [] if template is None else [ProfilingDeletion(TEMPLATES, *key, template.uid)]


def _list_unused_objects(
    cache: ObjectCache, pods: Container[ObjectKey], foreign_namespaces: Container[str]
) -> list[ProfilingDeletion]:
    """Return the ConfigMaps and claim templates that belong to none of these profiling pods."""
    deletions = []
    for resource in (CONFIG_MAPS, TEMPLATES):
        for key, child in sorted(cache.all(resource).items()):
            if key[0] in foreign_namespaces or key in pods or child.component != labels.PROFILER or child.deleting:
                continue
            if (seen := cache.get(resource, *key)) is not None:
                deletions.append(ProfilingDeletion(resource, *key, seen.uid))
    return deletions


def _get_measured_type(profile: Profile, pod: ManagedPod, known_type: str | None) -> str:
    """Return the device type of a result with its instruction set, which the runtime does not report.

    The result for a stored profile that only lacked fusion costs keeps that profile's type.
    """
    types = [device.type for device in pod.devices]
    if not types or profile.device_type == known_type:
        return profile.device_type
    planned = types[0] if len(types) == 1 else pair_type(*types[:2])
    return planned if to_generic_type(planned) == profile.device_type else profile.device_type


def _get_final_message(pod: ManagedPod) -> str:
    """Return the results or the error of a finished pod."""
    problem = pod.problem or "the pod exited without a termination message"
    if pod.ended is None or problem.startswith(RUNTIME_TOO_OLD):
        return problem
    return pod.ended.message


def _describe_failure(pod: ManagedPod, message: str) -> str:
    """Return the error of a pod whose final message has no results, without the log lines around it."""
    if pod.problem is not None and pod.reason == "OOMKilled":
        return pod.problem
    lines = message.splitlines()
    error = find_error_line(lines)
    return message if error is None else message[message.rindex(error) :]


def _build_objects(request: ProfilingRequest, missing: MissingProfile, settings: PodSettings) -> list[Object]:
    """Build the pod that measures a missing profile, and the objects that it needs."""
    if request.runtime is not None:
        settings = apply_runtime(settings, request.runtime)
    if missing.is_transform:
        return build_transform_profiling_objects(
            request.ensemble, request.record.uid, settings, needs_gpu_node=missing.needs_gpu_node
        )
    assert missing.device is not None
    member = next(member for member in request.ensemble.spec.members if member.name == missing.member)
    return build_profiling_objects(
        request.ensemble,
        request.record.uid,
        member,
        missing.device,
        settings,
        second=missing.second,
        digest=request.digests.get(missing.member),
        known=missing.known,
        needs_layers=missing.needs_layers,
    )


def _get_unpinned_uri(request: ProfilingRequest, missing: MissingProfile) -> str | None:
    """Return the URI of a profiled member that has no digest. The profile of transforms lists their files itself."""
    if missing.is_transform:
        return None
    member = next(member for member in request.ensemble.spec.members if member.name == missing.member)
    return None if member.model.sha256 else member.model.uri


def _annotated_rows(pod: ManagedPod, profiles: Iterable[Profile]) -> RowSize | None:
    """Return the row size in a pod's annotations. Pods of the first release have none."""
    size = labels.parse_row_bytes(pod.annotations)
    return RowSize(size, frozenset(profile.digest for profile in profiles)) if size is not None else None


def _merge_with_stored(
    cache: ObjectCache, namespace: str, profile: Profile, rows: RowSize | None, uri: str | None
) -> Object:
    """Build a ModelProfile from a new measurement and the stored points for other batch sizes.

    `rows` and `uri` are None if unknown; see `build_model_profile`.
    """
    row_bytes = rows.row_bytes if rows is not None else None
    names = dict.fromkeys(model_profile_name(get_key(profile), size) for size in (row_bytes, None))
    seen = [found.record for name in names if (found := cache.get(PROFILES, namespace, name)) is not None]
    records = [record for record in seen if isinstance(record, ProfileRecord)]
    before = parse_model_profiles(select_profiles((record.document for record in records), rows or RowSize(0))).get(
        *get_key(profile)
    )
    merged = merge_profiles(before, profile) if before is not None else profile
    result = merged if len(merged.points) <= MAX_BATCH_SIZES else profile
    # Keep a stored URI, since unpinned members may resolve their digest by it.
    return build_model_profile(namespace, result, row_bytes, uri or next((r.uri for r in records if r.uri), None))


def build_model_profile(namespace: str, profile: Profile, row_bytes: int | None, uri: str | None) -> Object:
    """Build a ModelProfile. It has no owner reference, so it outlives the ensemble that first needed it.

    Args:
        row_bytes: The row size used, if known.
        uri: The model's URI, if unpinned members should resolve their digest by it.
    """
    metadata: Object = {
        "name": model_profile_name(get_key(profile), row_bytes),
        "namespace": namespace,
        "labels": {"app.kubernetes.io/managed-by": labels.MANAGER, "app.kubernetes.io/part-of": "ensembles"},
        **({"annotations": {URI: uri}} if uri else {}),
    }
    return PROFILES.build_object(metadata, spec=dump_profile_spec(profile, row_bytes))


def _is_lost(pod: ManagedPod, nodes: Mapping[str, NodeRecord]) -> bool:
    """Return whether a profiling pod cannot finish: its node is unavailable, or was cordoned before scheduling.

    `nodes` is empty without permission to read them, in which case no pod counts as lost.
    """
    if not nodes or pod.done:
        return False
    try:
        held = labels.parse_devices(pod.annotations, pod.node)
    except ValueError:
        return False
    if is_unscheduled(held) or any(device.awaits for device in held):
        return False  # the pod waits for a scale-up
    node_name = pod.node or next((device.node for device in held), "")
    if not node_name:
        return False  # it holds no device, and waits for any node
    node = nodes.get(node_name)
    return node is None or not node.ready or (node.cordoned and not pod.node)
