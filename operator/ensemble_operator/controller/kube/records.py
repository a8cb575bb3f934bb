"""Compact, immutable records of cluster objects. Two records are equal unless a relevant field changed."""

from __future__ import annotations

import json
import logging
import re
import sys
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import lru_cache
from typing import Any

from pydantic import ValidationError

from ensemble_operator.api.common_metadata import CommonMetadata, parse_valid_metadata
from ensemble_operator.api.profile import ModelProfile
from ensemble_operator.api.runtime_releases import RUNTIME_TOO_OLD
from ensemble_operator.api.runtime_upgrades import ATTEMPT_ANNOTATION
from ensemble_operator.api.status import COMMAND_ANNOTATION
from ensemble_operator.controller.kube import resources
from ensemble_operator.controller.kube.resources import ENSEMBLES, Resource
from ensemble_operator.inventory.constraints import parse_volume, select_node_rules
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.node import parse_node
from ensemble_operator.inventory.pools import get_pool_name
from ensemble_operator.inventory.slices import parse_slice, parse_taint_rule
from ensemble_operator.inventory.usage import (
    CONTAINER,
    PodUsage,
    compute_injected_requests,
    compute_quota_usage,
    parse_claim_usage,
    parse_pod_usage,
    parse_priority_class,
)
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.labels import COMPONENT, MANAGER
from ensemble_operator.manifests.objects import hash_json
from ensemble_operator.manifests.pod import is_protected
from ensemble_operator.manifests.resource_limits import parse_limit_range, parse_quota
from ensemble_operator.manifests.revision import (
    FAILURE_ANNOTATION,
    MODEST_DEFAULT_ANNOTATION,
    ON_GPUS_ANNOTATION,
    RUNTIME_ANNOTATION,
    SERVED_ANNOTATION,
    SPEC_REVISION_LABEL,
    STATE_ANNOTATION,
    UNRECORDED_RUNTIME,
    WARM_NODES_ANNOTATION,
    PodRevision,
    RolloutFailure,
    RolloutState,
    Runtime,
    SpecRevision,
)
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import DeviceUnavailableError, ModelEvictedError, VerificationError

DIGEST = "ensembles.dev/digest"
"""Annotation of a child object: the hash of the manifest that was applied."""
COMMON_METADATA = "ensembles.dev/common-metadata"
"""Annotation of a child object: the hash of the common labels and annotations that it has got, if any."""
URI = "ensembles.dev/uri"
"""Annotation of a ModelProfile: the URI of the profiled file. It resolves the digest of unpinned members."""
logger = logging.getLogger(__name__)
Body = Mapping[str, Any]
_START_ERROR_EXIT_CODE = 128
"""The exit code of a container that could not be started. Higher ones mean that a signal killed the process."""
_START_ERRORS = ("CreateContainerError", "RunContainerError", "StartError", "ContainerCannotRun")
_PULL_ERRORS = ("ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName")
_ERROR_PREFIX = "ensemble-runtime: "
"""Prefix of the line in which the runtime reports a fatal error."""
_STARTUP_REASONS = {"ContainerCreating", "PodInitializing"}
_UNKNOWN_TO_RUNTIME = re.compile(
    r"/etc/ensemble/\S+ \d+ fault.*?Extra inputs are not permitted"
    r"|ensemble-runtime: error: (unrecognized arguments|argument COMMAND: invalid choice): \S+",
    re.DOTALL,
)
"""How a runtime rejects a field, a flag or a subcommand of a later release."""
GATED = "SchedulingGated"


@dataclass(frozen=True, slots=True)
class SpecRevisionRecord:
    """A spec revision, stored in a ControllerRevision."""

    owner: str | None
    """UID of its ensemble."""
    name: str
    spec_revision: SpecRevision
    ordinal: int
    created: str
    content: str
    """The versioned fields of the spec, as JSON."""
    digests: Mapping[str, str]
    served: bool
    failure: RolloutFailure | None
    accelerated: Mapping[int, frozenset[str]] = field(default_factory=dict)
    """By replica, the members that last ran on GPUs."""
    pod_revision: PodRevision = field(default=PodRevision(""))
    """The revision of the pods that serve it."""
    state: RolloutState = field(default_factory=RolloutState)
    runtime: Runtime | None = None
    warm_nodes: frozenset[str] = frozenset()
    """See `WARM_NODES_ANNOTATION`."""
    has_modest_default: bool = False
    """See `MODEST_DEFAULT_ANNOTATION`."""


@lru_cache(maxsize=256)  # most objects have the same one
def _parse_runtime(annotation: str | None) -> Runtime | None:
    try:
        return None if annotation is None else Runtime.model_validate_json(annotation)
    except ValidationError:
        return None


def parse_spec_revision(body: Mapping[str, Any], owner: str | None) -> SpecRevisionRecord | None:
    """Parse a ControllerRevision. Return None if it is malformed or being deleted."""
    meta, data = body["metadata"], body.get("data") or {}
    annotations = meta.get("annotations") or {}
    spec_revision = (meta.get("labels") or {}).get(SPEC_REVISION_LABEL)
    if spec_revision is None or "deletionTimestamp" in meta:
        return None
    try:
        text = json.loads(annotations.get(FAILURE_ANNOTATION, "null"))  # a later release may add keys
        failure = RolloutFailure(text["asked"], text["message"], text.get("change")) if text else None
        content = to_canonical_json(data["spec"])
        digests = {str(member): str(value) for member, value in data["digests"].items()}
        groups = json.loads(annotations.get(ON_GPUS_ANNOTATION, "{}")).items()
        accelerated = {
            int(replica): frozenset(members.split(",")) for members, replicas in groups for replica in replicas
        }
        state = RolloutState.model_validate_json(annotations.get(STATE_ANNOTATION, "{}"), extra="ignore")
    except (LookupError, TypeError, ValueError, AttributeError):
        return None
    return SpecRevisionRecord(
        owner=owner,
        name=meta["name"],
        spec_revision=spec_revision,
        ordinal=int(body.get("revision", 0)),
        created=meta["creationTimestamp"],
        content=content,
        digests=digests,
        served=annotations.get(SERVED_ANNOTATION) == "true",
        failure=failure,
        accelerated=accelerated,
        pod_revision=meta["labels"].get(labels.REVISION, ""),
        state=state,
        runtime=_parse_runtime(annotations.get(RUNTIME_ANNOTATION)),
        has_modest_default=MODEST_DEFAULT_ANNOTATION in annotations,
        warm_nodes=frozenset(annotations.get(WARM_NODES_ANNOTATION, "").split(",")) - {""},
    )


@dataclass(frozen=True, slots=True)
class EnsembleRecord:
    """An unvalidated InferenceEnsemble. Equality ignores the status."""

    uid: str
    namespace: str
    name: str
    created: str
    generation: int
    deleting: bool
    document: str
    """The spec, as canonical JSON."""
    status: str = field(compare=False)
    """The status, as canonical JSON."""
    command: str = ""
    """The last `ensemblectl promote` or `abort`; see `COMMAND_ANNOTATION`."""
    upgrade_attempt: str = ""
    """See `ATTEMPT_ANNOTATION`."""
    common_metadata: CommonMetadata | None = field(default=None, compare=False)
    """The valid part of `spec.commonMetadata`."""

    def manifest(self) -> dict[str, Any]:
        """Return the manifest for `InferenceEnsemble` to validate."""
        return ENSEMBLES.build_object({"name": self.name, "namespace": self.namespace}, spec=json.loads(self.document))


@dataclass(frozen=True, slots=True)
class ProfileRecord:
    """A valid ModelProfile."""

    document: ModelProfile
    uri: str | None


@dataclass(frozen=True, slots=True)
class ContainerExit:
    """The last termination of a container."""

    container: str
    exit_code: int
    message: str

    @property
    def is_start_error(self) -> bool:
        return self.exit_code == _START_ERROR_EXIT_CODE

    @property
    def was_killed(self) -> bool:
        return self.exit_code > _START_ERROR_EXIT_CODE


@dataclass(frozen=True, slots=True)
class ManagedPod:
    """A pod that the operator created."""

    uid: str
    created: str
    owner: str | None
    """UID of the owning ensemble."""
    labels: Mapping[str, str]
    annotations: Mapping[str, str]
    node: str
    address: str
    phase: str
    ready: bool
    deleting: bool
    problem: str | None
    """The Kubernetes reason and message if the pod is not running, e.g. 'ErrImagePull: ...'."""
    ended: ContainerExit | None
    """The last exit of the runtime container or, if it has none, of any other container."""
    ready_since: str = ""
    """Last transition time of the Ready condition."""
    placed_since: str = ""
    """The time at which the pod was scheduled."""
    unhealthy: bool = False
    """Whether the kubelet reports one of its devices as unhealthy."""
    injected: tuple[int, int] = (0, 0)
    """Millicores and bytes that admission added to its requests."""
    model_evicted: bool = False
    """Whether a model was evicted from the cache. Only a new pod can fetch it again."""
    done: bool = False
    """Whether the operator's containers have exited. A service mesh sidecar may still run."""
    deletion: tuple[float, float] | None = None
    """For a terminating pod, the Unix times at which it was deleted and at which its grace period ends."""
    ports: Mapping[str, int] = field(default_factory=dict)
    """The runtime container's ports by name."""
    tls: bool = False
    """Whether the runtime container serves HTTPS."""
    has_claim_template: bool = False
    """Whether it claims its GPUs through the ResourceClaimTemplate that has its name."""
    image: str = ""
    """The image of the runtime container."""
    device_failures: int = 0
    """The number of exits of the runtime, if it is down and last exited because a device was unavailable."""
    is_backing_off: bool = False
    """Whether one of its containers waits for the kubelet's next attempt to pull, create or restart it."""
    quota_usage: Mapping[str, int] = field(default_factory=dict)
    """See `compute_quota_usage`."""
    is_protected: bool = False
    """Whether an annotation forbids moving it. A user or a policy may have added that to the pod itself."""
    node_rules: str = ""
    """The result of `select_node_rules` in JSON. Most pods share one string."""

    def compute_age(self, now: datetime) -> float:
        """Return the seconds since it was created."""
        return (now - datetime.fromisoformat(self.created)).total_seconds()

    @property
    def reason(self) -> str:
        """The Kubernetes reason in `problem`, or an empty string."""
        return (self.problem or "").partition(":")[0]

    @property
    def cannot_pull(self) -> bool:
        """Whether it waits for an image that the kubelet has failed to pull."""
        return is_pull_error(self.problem)

    @property
    def has_start_error(self) -> bool:
        """Whether the container runtime has failed to create or start one of its containers."""
        if self.problem is None:
            return False
        return self.reason in _START_ERRORS or (self.ended is not None and self.ended.is_start_error)

    @property
    def has_node_error(self) -> bool:
        """Whether it has an error that usually comes from its node."""
        return self.device_failures > 0 or self.has_start_error

    @property
    def is_profiler(self) -> bool:
        return self.labels.get(COMPONENT) == labels.PROFILER

    @property
    def runtime(self) -> Runtime:
        """The runtime that it was built for. Its annotation decides, because admission may rewrite images."""
        return _parse_runtime(self.annotations.get(RUNTIME_ANNOTATION)) or UNRECORDED_RUNTIME

    @property
    def replica(self) -> int:
        return int(self.labels.get(labels.COPY, 0))

    @property
    def revision(self) -> PodRevision:
        return PodRevision(self.labels.get(labels.REVISION, ""))

    @property
    def is_head(self) -> bool:
        return self.labels.get(labels.ROLE) == labels.HEAD

    @property
    def is_in_service(self) -> bool:
        """Whether the Service selects it."""
        return self.is_head and labels.IN_SERVICE.items() <= self.labels.items()

    @property
    def has_ended(self) -> bool:
        """Whether all its containers have stopped for good, so that the node has freed its devices."""
        return self.phase in ("Succeeded", "Failed")

    @property
    def is_available(self) -> bool:
        """Whether it is ready and not terminating."""
        return self.ready and not self.deleting

    @property
    def has_real_devices(self) -> bool:
        """Whether it has GPUs or cores, so that the operator can send its successor to another node."""
        return any(device.kind is not DeviceKind.SIMULATED for device in self.devices)

    @property
    def devices(self) -> tuple[Device, ...]:
        """The devices in its annotation, or none if that is malformed."""
        try:
            return labels.parse_devices(self.annotations, self.node)
        except ValueError:
            return ()


@dataclass(frozen=True, slots=True)
class PodRecord:
    """Any pod: its resource usage on the node, and its details if the operator manages it."""

    use: PodUsage | None
    own: ManagedPod | None


@dataclass(frozen=True, slots=True)
class ChildRecord:
    """A child object other than a pod."""

    owner: str | None
    digest: str | None
    """Hash of the manifest that was applied."""
    content: str
    """Hash of the current content. It changes when the object is edited."""
    deleting: bool
    component: str
    """The component label: serving or profiling."""
    foreign: bool = False
    """Whether another field manager wrote to it, apart from status and finalizers."""
    data: Mapping[str, str] = field(default_factory=dict)
    """The data of a ConfigMap that the operator does not manage, such as the static inventory."""
    common_metadata: str | None = None
    """See `COMMON_METADATA`."""


@dataclass(frozen=True, slots=True)
class HpaRecord:
    """A HorizontalPodAutoscaler that scales an ensemble."""

    name: str
    target: str
    """The name of the ensemble."""
    is_active: bool
    """Whether it has the metrics to compute a number of replicas."""
    has_scaled: bool
    """Whether it has ever set `spec.replicas`."""
    max_replicas: int | None


def parse_record(resource: Resource, body: Body) -> object | None:
    """Convert an object to its record. Return None if it is irrelevant or malformed."""
    parser = _PARSERS.get(resource)
    try:
        return parser(body) if parser else None
    except (LookupError, TypeError, ArithmeticError, ValueError, AttributeError) as error:
        # One malformed object must not hide the others.
        name = "/".join(filter(None, (body["metadata"].get("namespace"), body["metadata"]["name"])))
        logger.warning("ignoring %s %s because it cannot be parsed: %r", resource.kind, name, error)
        return None


def to_canonical_json(value: object) -> str:
    """Serialize to JSON with sorted keys and no whitespace."""
    return json.dumps(value, sort_keys=True, separators=(",", ":"))


def content_hash(body: Body) -> str:
    """Hash a child's content, labels and applied annotations, ignoring its status and other metadata."""
    content = {key: value for key, value in body.items() if key not in ("metadata", "status")}
    meta = body["metadata"]
    return hash_json([content, meta.get("labels"), _list_applied_annotations(meta)], 16)


def _list_applied_annotations(meta: Body) -> list[str]:
    """Return the annotations that the operator manages. It loses one that another manager changes or removes.

    The other annotations are left out, because load balancer controllers keep their state in them.
    """
    names: list[str] = []
    for entry in meta.get("managedFields") or ():
        if entry.get("manager") == MANAGER:
            fields = entry.get("fieldsV1") or {}
            names += fields.get("f:metadata", {}).get("f:annotations", {})
    return sorted(names)


def _parse_ensemble(body: Body) -> EnsembleRecord:
    meta = body["metadata"]
    common_metadata = (body.get("spec") or {}).get("commonMetadata")
    return EnsembleRecord(
        uid=meta["uid"],
        namespace=meta["namespace"],
        name=meta["name"],
        created=meta["creationTimestamp"],
        generation=meta["generation"],
        deleting="deletionTimestamp" in meta,
        document=to_canonical_json(body.get("spec") or {}),
        status=to_canonical_json(body.get("status") or {}),
        command=(meta.get("annotations") or {}).get(COMMAND_ANNOTATION, ""),
        upgrade_attempt=(meta.get("annotations") or {}).get(ATTEMPT_ANNOTATION, ""),
        common_metadata=parse_valid_metadata(common_metadata) if common_metadata else None,
    )


def _parse_profile(body: Body) -> ProfileRecord | None:
    meta = body["metadata"]
    try:
        # The API server has validated the field names, so unknown ones belong to a later release.
        document = ModelProfile.model_validate({k: v for k, v in body.items() if k != "status"}, extra="ignore")
    except ValidationError as error:
        problem = error.errors()[0]
        where = ".".join(map(str, problem["loc"]))
        name = f"{meta['namespace']}/{meta['name']}"
        logger.warning("ignoring ModelProfile %s: %s: %s", name, where, problem["msg"], extra={"profile": name})
        return None
    return ProfileRecord(document, (meta.get("annotations") or {}).get(URI))


def _parse_pod(body: Body) -> PodRecord | None:
    use = parse_pod_usage(body)
    own = _parse_managed_pod(body, unhealthy=use is not None and bool(use.broken)) if _is_managed(body) else None
    return PodRecord(use, own) if use or own else None


def _is_managed(body: Body) -> bool:
    return (body["metadata"].get("labels") or {}).get("app.kubernetes.io/managed-by") == MANAGER


def find_orphaned_from(body: Body) -> str | None:
    """Return the name of the ensemble that an object was created for, if the object has lost its owner."""
    meta = body["metadata"]
    if _owner_uid(meta) is not None or "deletionTimestamp" in meta or not _is_managed(body):
        return None
    name: str | None = meta["labels"].get(labels.ENSEMBLE)
    return name


def _owner_uid(meta: Body) -> str | None:
    return next((o["uid"] for o in meta.get("ownerReferences") or () if o.get("controller")), None)


def _parse_managed_pod(body: Body, *, unhealthy: bool) -> ManagedPod:
    meta, status = body["metadata"], body.get("status") or {}
    conditions = {c["type"]: c for c in status.get("conditions") or ()}
    placed = conditions.get("PodScheduled", {})
    # Kubernetes marks an init container as started as soon as it runs, even on a retry after a failure.
    before = [c if c.get("ready") else {**c, "started": False} for c in status.get("initContainerStatuses") or ()]
    containers = [*before, *(status.get("containerStatuses") or ())]
    runtime: Body = next((c for c in body["spec"].get("containers") or () if c["name"] == CONTAINER), {})
    claims = body["spec"].get("resourceClaims") or ()
    annotations = meta.get("annotations") or {}
    return ManagedPod(
        uid=meta["uid"],
        created=meta["creationTimestamp"],
        owner=_owner_uid(meta),
        labels=dict(meta.get("labels") or {}),
        annotations={k: v for k, v in annotations.items() if k.startswith("ensembles.dev/")},
        node=body["spec"].get("nodeName") or "",
        address=status.get("podIP") or "",
        phase=status.get("phase") or "Pending",
        ready=conditions.get("Ready", {}).get("status") == "True",
        deleting="deletionTimestamp" in meta,
        problem=_pod_problem(status, conditions, containers),
        ended=_last_exit(containers),
        ready_since=conditions.get("Ready", {}).get("lastTransitionTime") or "",
        placed_since=(placed.get("lastTransitionTime") or "") if placed.get("status") == "True" else "",
        unhealthy=unhealthy,
        done=status.get("phase") in ("Succeeded", "Failed") or _has_runtime_exited(body["spec"], containers),
        injected=compute_injected_requests(body),
        deletion=_parse_deletion(meta),
        ports={port["name"]: port["containerPort"] for port in runtime.get("ports") or () if "name" in port},
        tls=runtime.get("readinessProbe", {}).get("httpGet", {}).get("scheme") == "HTTPS",
        image=runtime.get("image", ""),
        device_failures=_count_device_failures(containers),
        is_backing_off=any(map(_is_backing_off, containers)),
        quota_usage=compute_quota_usage(body["spec"]),
        node_rules=sys.intern(to_canonical_json(select_node_rules(body["spec"]))),
        is_protected=is_protected(annotations),
        has_claim_template=any(claim.get("resourceClaimTemplateName") == meta["name"] for claim in claims),
        model_evicted=any(
            _last_termination(container).get("exitCode") == ModelEvictedError.exit_code for container in containers
        ),
    )


def _is_backing_off(container: Body) -> bool:
    waiting = (container.get("state") or {}).get("waiting") or {}
    return waiting.get("reason") not in (None, *_STARTUP_REASONS)


def _count_device_failures(containers: list[Body]) -> int:
    for container in containers:
        if container["name"] != CONTAINER:
            continue
        restarts = int(container.get("restartCount", 0))
        end = _last_termination(container)
        is_starting_again = not end and not container.get("started")
        if is_starting_again:
            end = (container.get("lastState") or {}).get("terminated") or {}
        if end.get("exitCode") == DeviceUnavailableError.exit_code:
            return restarts if is_starting_again else restarts + 1
    return 0


def _parse_deletion(meta: Body) -> tuple[float, float] | None:
    if "deletionTimestamp" not in meta:
        return None
    end = datetime.fromisoformat(meta["deletionTimestamp"]).timestamp()
    return end - meta.get("deletionGracePeriodSeconds", 0), end


def _has_runtime_exited(spec: Body, containers: list[Body]) -> bool:
    """Return whether the runtime container has exited and will not be restarted."""
    states = [container.get("state") or {} for container in containers if container["name"] == CONTAINER]
    return spec.get("restartPolicy") == "Never" and any("terminated" in state for state in states)


def _pod_problem(status: Body, conditions: Mapping[str, Body], containers: list[Body]) -> str | None:
    text = next((text for text in map(_container_problem, containers) if text is not None), None)
    if text is not None:
        return text
    if status.get("phase") == "Failed":
        return _format_reason({"reason": status.get("reason") or "Failed", "message": status.get("message")})
    scheduled = conditions.get("PodScheduled", {})
    return _format_reason(scheduled) if scheduled.get("status") == "False" else None


def _container_problem(container: Body) -> str | None:
    """Return why a container is waiting or restarting, with the message of its last failure."""
    state = container.get("state") or {}
    waiting, end = state.get("waiting") or {}, state.get("terminated") or {}
    if not end and not container.get("started"):
        end = (container.get("lastState") or {}).get("terminated") or {}
    pending = _is_backing_off(container)
    if not end.get("exitCode"):
        return _format_reason(waiting) if pending else None
    reason = (waiting if pending else end).get("reason") or "Error"
    if end.get("reason") == "OOMKilled":  # the remedy for a crash loop is the log, which does not show this cause
        reason = "OOMKilled"
    if end["exitCode"] == VerificationError.exit_code:
        reason = "VerificationFailed"
    return _describe_exit(container, end, reason)


def _describe_exit(container: Body, end: Body, reason: str) -> str:
    """Return the reason of a container's failure, with the relevant part of its termination message."""
    if rejection := _UNKNOWN_TO_RUNTIME.search(end.get("message") or ""):
        details = " ".join(rejection[0].split())
        return _format_reason({"reason": RUNTIME_TOO_OLD, "message": details})
    text = f"container {container['name']} ended with {end['exitCode']}"
    lines = (end.get("message") or "").strip().splitlines()
    was_killed = end["exitCode"] > _START_ERROR_EXIT_CODE  # the last log line then does not explain the exit
    if lines and not was_killed:
        text += f": {find_error_line(lines) or lines[-1]}"
    return _format_reason({"reason": reason, "message": text})


def find_error_line(lines: Sequence[str]) -> str | None:
    """Return the line of a log in which the runtime reports its fatal error. Progress may follow it."""
    return next((line for line in reversed(lines) if line.startswith(_ERROR_PREFIX)), None)


def _last_termination(container: Body) -> Body:
    """Return the last termination state of a container that is not running."""
    state = container.get("state") or {}
    pending = (container.get("lastState") or {}).get("terminated") if "waiting" in state else None
    end: Body = state.get("terminated") or pending or {}
    return end


def _format_reason(part: Body) -> str:
    return ": ".join(str(part[key])[:1024] for key in ("reason", "message") if part.get(key))


def _last_exit(containers: list[Body]) -> ContainerExit | None:
    """Return the last exit of the runtime container or, if it has none, of any container."""
    ends: dict[tuple[bool, str, str], Body] = {}
    for container in containers:
        for state in ("state", "lastState"):
            end = (container.get(state) or {}).get("terminated")
            if end:
                rank = (container["name"] == CONTAINER, end.get("finishedAt") or "", container["name"])
                ends.setdefault(rank, end)  # timestamps have whole seconds, and the current state wins a tie
    if not ends:
        return None
    last = max(ends)
    _, _, name = last
    end = ends[last]
    return ContainerExit(name, int(end.get("exitCode", 0)), str(end.get("message") or end.get("reason") or "")[:8192])


def _parse_child(body: Body) -> ChildRecord:
    meta = body["metadata"]
    return ChildRecord(
        owner=_owner_uid(meta),
        digest=(meta.get("annotations") or {}).get(DIGEST),
        content=content_hash(body),
        deleting="deletionTimestamp" in meta,
        component=(meta.get("labels") or {}).get(COMPONENT, ""),
        foreign=any(map(_is_foreign_manager, meta.get("managedFields") or ())),
        data={} if _is_managed(body) else dict(body.get("data") or {}),
        common_metadata=(meta.get("annotations") or {}).get(COMMON_METADATA),
    )


def _is_foreign_manager(entry: Body) -> bool:
    """Return whether a `managedFields` entry belongs to another manager and covers fields of `content_hash`."""
    fields = entry.get("fieldsV1") or {}
    content = (fields.keys() - {"f:metadata", "f:status"}) | (fields.get("f:metadata") or {}).keys() & {"f:labels"}
    return entry.get("manager") != MANAGER and not entry.get("subresource") and bool(content)


def _parse_hpa(body: Body) -> HpaRecord | None:
    """Parse a HorizontalPodAutoscaler. Return None unless it scales an ensemble."""
    target = body["spec"]["scaleTargetRef"]
    if target["kind"] != ENSEMBLES.kind:
        return None
    status = body.get("status") or {}
    conditions = {condition["type"]: condition["status"] for condition in status.get("conditions") or ()}
    return HpaRecord(
        name=body["metadata"]["name"],
        target=target["name"],
        is_active=conditions.get("ScalingActive") == "True",
        has_scaled=bool(status.get("lastScaleTime")),
        max_replicas=body["spec"].get("maxReplicas"),
    )


_PARSERS: dict[Resource, Callable[[Body], object | None]] = {
    **dict.fromkeys(resources.CHILDREN, _parse_child),
    resources.ENSEMBLES: _parse_ensemble,
    resources.PROFILES: _parse_profile,
    resources.NODES: parse_node,
    resources.PODS: _parse_pod,
    resources.REVISIONS: lambda body: parse_spec_revision(body, _owner_uid(body["metadata"])),
    resources.SLICES: parse_slice,
    resources.VOLUMES: parse_volume,
    resources.CLAIMS: parse_claim_usage,
    **dict.fromkeys(resources.TAINT_RULES, parse_taint_rule),
    resources.PRIORITY_CLASSES: parse_priority_class,
    resources.LIMIT_RANGES: parse_limit_range,
    resources.QUOTAS: parse_quota,
    resources.HPAS: _parse_hpa,
}


def describe_node_wait(pods: Mapping[str, ManagedPod]) -> str | None:
    """Describe how many pods wait for each node pool to scale up, or return None."""
    pools = (awaited_pool(pod) for pod in pods.values() if not pod.deleting)
    waiting = Counter(pool for pool in pools if pool is not None)
    if not waiting:
        return None
    text = ", ".join(f"{count} for pool {pool}" for pool, count in sorted(waiting.items()))
    return f"{waiting.total()} of {len(pods)} pods are waiting for a node pool to scale up: {text}"


def describe_gated_pods(pods: Mapping[str, ManagedPod]) -> str | None:
    """Describe how many pods have a scheduling gate (e.g. Kueue's), or return None."""
    count = sum(is_gated(pod) for pod in pods.values())
    return f"{count} of {len(pods)} pods have a scheduling gate" if count else None


def is_pull_error(problem: str | None) -> bool:
    """Return whether a pod's problem is that its image cannot be pulled."""
    return problem is not None and problem.startswith(_PULL_ERRORS)


def is_gated(pod: ManagedPod) -> bool:
    """Return whether a scheduling gate blocks the pod."""
    return not pod.node and not pod.deleting and (pod.problem or "").startswith(GATED)


def awaited_pool(pod: ManagedPod) -> str | None:
    """Return the node pool that must scale up for the pod, or None if the pod targets an existing node."""
    return None if pod.node else next((get_pool_name(device.node) for device in pod.devices if device.awaits), None)
