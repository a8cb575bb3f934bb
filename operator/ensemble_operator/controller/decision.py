"""Typed input and output of the scheduler."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, StrEnum, auto
from typing import NamedTuple, TypeVar

from pydantic import ValidationError

from ensemble_operator.api.autoscaling import Scale
from ensemble_operator.api.common_metadata import EnsembleDefaults
from ensemble_operator.api.document import spell
from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble
from ensemble_operator.api.faults import explain
from ensemble_operator.api.runtime_releases import RUNTIME_TOO_OLD
from ensemble_operator.api.status import FaultReason
from ensemble_operator.controller.kube.records import EnsembleRecord, PodRecord, ProfileRecord, SpecRevisionRecord
from ensemble_operator.controller.policy.autoscaling import ScalingOptions
from ensemble_operator.inventory.constraints import Admission, VolumeRecord
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.node import NodeRecord
from ensemble_operator.inventory.prices import NodePrices
from ensemble_operator.inventory.slices import ResourceSlice, TaintRule
from ensemble_operator.inventory.static import StaticInventory, parse_static_inventory
from ensemble_operator.inventory.usage import ClaimUsage, PriorityClass
from ensemble_operator.manifests.profiling import RowSize
from ensemble_operator.manifests.resource_limits import ResourceLimits
from ensemble_operator.manifests.revision import (
    PodRevision,
    RolloutFailure,
    RolloutState,
    Runtime,
    SpecRevision,
    VersionId,
)
from ensemble_operator.planner import Plan
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_operator.profiles.table import list_profile_types
from ensemble_runtime.config import DeviceKind, Partition
from ensemble_runtime.config.rollouts.analysis import Analysis
from ensemble_runtime.errors import EnsembleError

ObjectKey = tuple[str, str]
"""Namespace and name. The namespace of a cluster-scoped object is empty."""
StageRatios = tuple[float, ...]
"""The fraction of rows that reaches each cascade stage, decreasing from 1."""
_MIN_RELATIVE_CHANGE = 0.2
"""Relative change of a stage's load that justifies replanning."""
_NOISE_SIGMAS = 8.0
"""Noise threshold in standard deviations. It is wide because both ratios are samples and a request's rows correlate."""
_V = TypeVar("_V")
QUEUED = "?"
"""Stands in for a node name, and means that a queue such as Kueue has not admitted one of the ensemble's pods."""

ProfileKey = tuple[str, str, str, Partition | None]
"""Model digest (its URI if unknown), device type, precision, and for a device pair the partition objective."""


@dataclass(frozen=True, slots=True)
class NodeFault:
    """The reason why an ensemble's next pods try a node last."""

    reason: FaultReason | None
    """Set if the node is the likely cause. The ensemble then tries it after the other avoided nodes."""
    message: str
    pod_revision: PodRevision = field(default=PodRevision(""))
    """The revision of the last pod with the fault. A profiling pod has none."""
    is_rejection: bool = False
    """Whether that pod was not admitted, so that it has never run there."""
    is_profiling_error: bool = False
    """Whether a profiling pod has reported an error of its own, such as a model that is too large for the device."""
    pods: frozenset[str] = frozenset()
    """The UIDs of the pods with the fault that still exist."""
    pods_to_replace: frozenset[str] = frozenset()
    """Those that still serve, and are to get a successor on other devices."""
    has_worked_elsewhere: bool = False
    """Whether a pod like the failed one has become ready on another node."""

    @property
    def blame(self) -> FaultReason | None:
        """The reason, unless the spec could be the cause. The status names such a node, and optional moves skip it."""
        is_about_device = self.reason in (FaultReason.DEVICE_FAILURE, FaultReason.SLOW_REPLICA)
        return self.reason if is_about_device or self.has_worked_elsewhere else None

    @property
    def is_failure(self) -> bool:
        """Whether a pod has run there and failed, in a way that a serving pod may repeat."""
        return not (self.is_rejection or self.is_profiling_error)


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The scheduler's input: records of the observed objects, and the reconciler's own observations."""

    ensembles: Mapping[ObjectKey, EnsembleRecord] = field(default_factory=dict)
    profiles: Mapping[ObjectKey, ProfileRecord] = field(default_factory=dict)
    revisions: Mapping[ObjectKey, SpecRevisionRecord] = field(default_factory=dict)
    nodes: Mapping[ObjectKey, NodeRecord] = field(default_factory=dict)
    pods: Mapping[ObjectKey, PodRecord] = field(default_factory=dict)
    volumes: Mapping[ObjectKey, VolumeRecord] = field(default_factory=dict)
    quotas: Mapping[ObjectKey, ResourceLimits] = field(default_factory=dict)
    slices: Mapping[ObjectKey, ResourceSlice] = field(default_factory=dict)
    taint_rules: Mapping[ObjectKey, TaintRule] = field(default_factory=dict)
    claims: Mapping[ObjectKey, ClaimUsage] = field(default_factory=dict)
    priority_classes: Mapping[ObjectKey, PriorityClass] = field(default_factory=dict)
    static_inventory: Mapping[ObjectKey, Mapping[str, str]] = field(default_factory=dict)
    """The data of the static inventory's ConfigMap, if one is configured."""
    profiling_failures: Mapping[ObjectKey, str] = field(default_factory=dict)
    """The last error of each profiling pod that is in backoff."""
    node_faults: Mapping[tuple[str, str], NodeFault] = field(default_factory=dict)
    """By ensemble UID and node. A pool's wildcard or `QUEUED` may stand in for the node."""
    rejected_surges: frozenset[str] = frozenset()
    """UIDs of the ensembles for which the API server has recently rejected an additional pod."""
    preemption_failures: Mapping[tuple[str, str], str] = field(default_factory=dict)
    """By ensemble UID and victim ensemble, the error of a preemption that is in backoff."""
    reached: Mapping[str, StageRatios] = field(default_factory=dict)
    """The observed stage ratios of cascades, by ensemble UID."""
    scale_targets: Mapping[str, Scale] = field(default_factory=dict)
    """The autoscaler's desired scale, by ensemble UID. An absent ensemble keeps its scale."""
    traffic: Mapping[str, float] = field(default_factory=dict)
    """For ensembles that share GPUs, by UID: the rows per second to provision all replicas together for."""
    peak_rates: Mapping[str, float] = field(default_factory=dict)
    """By ensemble UID, the recent peak of what all its replicas together have served per second, if known."""
    stuck_pods: frozenset[str] = frozenset()
    """UIDs of the pods that are still terminating after their deadline."""
    evicted_pods: frozenset[str] = frozenset()
    """UIDs of the serving pods whose eviction was requested."""
    pool_shapes: str = ""
    """The persisted `ClusterOverview.pool_shapes`."""
    admissions: Mapping[tuple[str, str], Admission] = field(default_factory=dict)
    """By ensemble UID and `make_admission_key`, for its desired and its last good spec."""
    defaults: EnsembleDefaults = field(default_factory=EnsembleDefaults)
    """What the installation adds to every pod."""


class ClusterIndex:
    """A cluster state, grouped for the lookups of one scheduling cycle."""

    def __init__(self, state: ClusterState) -> None:
        """Group the records by namespace and by owner."""
        self.state = state
        self.nodes = tuple(state.nodes.values())
        self.usages = tuple(pod.use for pod in state.pods.values() if pod.use is not None)
        self.managed_pods = _nest({key: pod.own for key, pod in state.pods.items() if pod.own is not None})
        """By namespace and name."""
        self.volumes = {(volume.namespace, volume.claim): volume for volume in state.volumes.values()}
        """By namespace and name of the bound claim."""
        self.node_faults = _nest(state.node_faults)
        self.preemption_failures = _nest(state.preemption_failures)
        self.profiling_failures = _nest(state.profiling_failures)
        self.profiles = {
            namespace: tuple(records[name] for name in sorted(records))
            for namespace, records in _nest(state.profiles).items()
        }
        self.digests_by_uri = {
            namespace: {record.uri: record.document.spec.model.sha256 for record in records if record.uri is not None}
            for namespace, records in self.profiles.items()
        }
        """The digests of profiled model files, by namespace and URI."""
        self.spec_revisions: dict[str | None, list[SpecRevisionRecord]] = defaultdict(list)
        """By ensemble UID."""
        for record in state.revisions.values():
            self.spec_revisions[record.owner].append(record)
        self.static, self.static_error = _parse_static_inventory(state.static_inventory)


def _nest(flat: Mapping[tuple[str, str], _V]) -> dict[str, dict[str, _V]]:
    """Convert a mapping with pairs as keys to a mapping of mappings."""
    nested: dict[str, dict[str, _V]] = defaultdict(dict)
    for (outer, inner), value in flat.items():
        nested[outer][inner] = value
    return nested


def _parse_static_inventory(maps: Mapping[ObjectKey, Mapping[str, str]]) -> tuple[StaticInventory | None, str | None]:
    for (namespace, name), data in maps.items():
        try:
            return parse_static_inventory(data, f"ConfigMap {namespace}/{name}"), None
        except EnsembleError as error:
            return StaticInventory({}), str(error)
    return None, None


TRANSFORMS = "spec.transforms"
"""The `MissingProfile.member` of an ensemble's transforms. No member can have this name."""


@dataclass(frozen=True, slots=True)
class MissingProfile:
    """A profile that an ensemble needs and that has not been measured."""

    key: ProfileKey
    member: str
    device: Device | None
    """The device for a new profiling pod (the first of a pair), if it has got one. An existing pod is then replaced."""
    last_error: str | None = None
    """The error of the last attempt, while retries are in backoff."""
    measuring: bool = False
    """Whether the profiling pod exists."""
    problem: str | None = None
    """The reason why the profiling pod is not running."""
    awaited_pool: str | None = None
    """The node pool that has to scale up for the profiling pod."""
    second: Device | None = None
    """The CPU device of a pair."""
    pod: str = ""
    """Name of the profiling pod."""
    known: tuple[Point, ...] = ()
    """Points that were measured earlier, if only the fusion costs or the layers are missing."""
    known_type: str | None = None
    """The device type of the stored profile with those points."""
    needs_layers: bool = False
    """Whether that profile lacks its layers."""
    needs_gpu_node: bool = False
    """For transforms, whether only tainted GPU nodes can run the profiling pod."""
    is_essential: bool = False
    """Whether the member has no profile on any other available device type either."""
    failure: str | None = None
    """The reason and the message of its latest error, even while a retry runs."""
    is_stalled: bool = False
    """Whether its retries have kept failing."""
    must_leave: bool = False
    """Whether its pod is stuck, and is to be deleted so that the next one can preempt."""

    @property
    def device_type(self) -> str:
        """The type of the device or of the pair."""
        return self.key[1]

    @property
    def is_advancing(self) -> bool:
        """Whether its pod runs, or is about to be created on an existing node."""
        if self.device is not None:
            return not self.device.awaits
        return self.measuring and self.problem is None and self.awaited_pool is None

    def with_devices(self, devices: Iterable[Device]) -> MissingProfile:
        """Return it with the device or the pair to measure it on."""
        first, *others = sorted(devices, key=lambda device: device.kind is DeviceKind.CPU)
        return replace(self, device=first, second=others[0] if others else None)

    @property
    def is_transform(self) -> bool:
        """Whether it is the profile of the ensemble's transforms, which needs no device."""
        return self.member == TRANSFORMS

    @property
    def can_start(self) -> bool:
        """Whether its pod has all the devices that it needs."""
        return self.device is not None or self.is_transform


@dataclass(frozen=True, slots=True)
class DeviceSupply:
    """The number and inventory sources of the devices that an ensemble may use."""

    devices: int = 0
    free: int = 0
    sources: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Rollback:
    """The desired spec has failed, was rejected by its analysis or was aborted, so an earlier one is served."""

    spec_revision: SpecRevision
    """The spec revision that failed."""
    failure: RolloutFailure


@dataclass(frozen=True, slots=True)
class PendingSpec:
    """A desired spec that no client sees yet, because the last good spec serves in its place."""

    spec: EnsembleSpec
    digests: Mapping[str, str]
    state: RolloutState


@dataclass(frozen=True, slots=True)
class Candidate(PendingSpec):
    """A pending spec that is offered to the running pods, and waits to be promoted."""

    analysis: Analysis | None
    """The analysis that it needs because a member changed."""
    obstacle: str | None
    """Why it cannot be loaded into the running pods, whatever their plans."""
    profiles: Mapping[tuple[str, str], Profile] = field(default_factory=dict)
    """The profiles of its new models, by member and device type."""
    estimates: Mapping[str, str] = field(default_factory=dict)
    """See `RolloutState.estimates`."""

    def get_profile(self, member: str, device_type: str) -> Profile | None:
        """Return the profile of a member's new model that applies to a device type, or None."""
        keys = ((member, type_) for type_ in list_profile_types(device_type))
        return next((self.profiles[key] for key in keys if key in self.profiles), None)


@dataclass(frozen=True, slots=True)
class Victim:
    """A pod that must terminate before another ensemble can have its devices."""

    ensemble: str
    """namespace/name"""
    namespace: str
    pod: str
    uid: str
    evict: bool
    """Whether to use the Eviction API, which honours PodDisruptionBudgets."""
    is_outranked: bool = True
    """Whether the preemptor has a higher priority. Otherwise it only reclaims a surplus, and must leave no gap."""


@dataclass(frozen=True, slots=True)
class Notice:
    """The reason and the message of an Event about something that the scheduler has just decided."""

    reason: str
    message: str


@dataclass(frozen=True, slots=True)
class Nomination:
    """A proposed preemption: the plan that a waiting replica gets once the victims terminate."""

    replica: int
    plan: Plan
    victims: tuple[Victim, ...]
    profiling_pod: str | None = None
    """Set if it is this pod that gets the plan's devices, and not a replica."""


class Outcome(Enum):
    """The effect of a decision on an ensemble's pods."""

    SERVE = auto()
    """They follow the plans for the selected version."""
    FALL_BACK = auto()
    """The desired spec is blocked. Serving pods stay, and lost ones are replaced with the last good version."""
    FREEZE = auto()
    """The desired spec is blocked, and no earlier one can be planned. No pod is created or deleted."""
    SUSPEND = auto()
    """They are deleted, and the Service stays."""
    PLAN_ONLY = auto()
    """There are none, and the plans are only reported."""


class BlockReason(StrEnum):
    """Why a desired spec cannot be planned. The values are reasons of conditions."""

    INVALID = "Invalid"
    CUSTOM_CODE = "CustomCodeNotAllowed"
    PLACEMENT = "PlacementNotAllowed"
    OLD_RUNTIME = RUNTIME_TOO_OLD
    WAITING = "Waiting"
    """It waits for profiles, a model digest, its replica sizes or a valid static inventory."""
    NO_CAPACITY = "UpgradeBlocked"


@dataclass(frozen=True, slots=True)
class Blocker:
    """The reason why the desired spec cannot be planned."""

    reason: BlockReason
    message: str
    remedy: str = ""


@dataclass(frozen=True, slots=True)
class RolloutDecision:
    """The spec that the pods are to serve, which is called the effective spec."""

    digests: Mapping[str, str] = field(default_factory=dict)
    """Model digest by member, if known."""
    pod_revision: PodRevision | None = None
    """None until all digests are known."""
    version: VersionId | None = None
    """The version that the pods of `pod_revision` are to serve."""
    state: RolloutState = field(default_factory=RolloutState)
    effective_spec: str | None = None
    """The spec as canonical JSON, if it differs from the desired one."""
    pending: PendingSpec | None = None
    """The desired spec, while it is valid and waits."""
    rollback: Rollback | None = None
    wakes_with: VersionId | None = None
    """If the desired spec has never served and the ensemble was scaled to zero, the version that starts first."""
    runtime: Runtime | None = None
    """The runtime of `pod_revision`. Plans do not depend on it, so `compute_changes` adds it."""

    @property
    def candidate(self) -> Candidate | None:
        """The desired spec, while it waits to be promoted."""
        return self.pending if isinstance(self.pending, Candidate) else None


@dataclass(frozen=True, slots=True)
class ProfilingDecision:
    """The profiles to measure. With `Outcome.FALL_BACK`, they are those of the desired spec."""

    rows: RowSize | None = None
    """The row size that the models are profiled with."""
    missing: tuple[MissingProfile, ...] = ()
    background: tuple[MissingProfile, ...] = ()
    """Profiles that planning does not wait for: those of the candidate, or else estimated ones and fusion costs."""
    estimated: tuple[str, ...] = ()
    """The members for which the profile of their previous model stands in."""
    obstacle: Shortfall | None = None
    """Set if no node admits a profiling pod."""
    quota_note: str = ""
    """A clause about the namespace's quota, if that leaves no device for a profiling pod."""


class Shortfall(NamedTuple):
    """The reason why devices cannot be used, and the user's action that changes it."""

    message: str
    remedy: str = ""


@dataclass(frozen=True, slots=True)
class Shortage:
    """Why some replicas have no plan, and what becomes of their pods."""

    message: str | None = None
    """None if all replicas have a plan."""
    supply: DeviceSupply = DeviceSupply()
    """Set only while waiting: it changes with every other ensemble and would trigger needless reconciles."""
    preempted_by: str | None = None
    nomination: Nomination | None = None
    stranded: frozenset[int] = frozenset()
    """Replicas without a plan whose remaining pods are kept."""
    taken: frozenset[tuple[str, str]] = frozenset()
    """Node and name of the devices that stranded replicas must release: reassigned, or not the planned type."""
    remedy: str = ""
    awaits_move: bool = False
    """Whether a replica of another ensemble is moving, and then leaves its devices to this one."""

    @property
    def is_ending(self) -> bool:
        """Whether a preemption or a move is about to free devices for it."""
        return self.nomination is not None or self.awaits_move


@dataclass(frozen=True, slots=True)
class PlacementDecision:
    """The devices of the replicas."""

    plans: Mapping[int, Plan] = field(default_factory=dict)
    """Plan by replica index."""
    gpu_members: Mapping[int, frozenset[str]] = field(default_factory=dict)
    """By replica, the members that last ran on GPUs and must not fall back to CPU."""
    unavailable_nodes: frozenset[str] = frozenset()
    """Nodes of its pods that are deleted or NotReady."""
    draining_nodes: frozenset[str] = frozenset()
    """Nodes of its pods that are cordoned or tainted for removal."""
    node_faults: Mapping[str, NodeFault] = field(default_factory=dict)
    """By node, the faults that the plans take into account."""
    evicted_pods: frozenset[str] = frozenset()
    """Those of `ClusterState.evicted_pods` that are its own."""
    is_victim: bool = False
    """Whether another ensemble is trying to evict one of its pods, to preempt it."""
    sharing_note: str | None = None
    """The reason why a replica that may share a GPU has its own devices, or stays on an overloaded GPU."""
    warm_nodes: frozenset[str] = frozenset()
    """At zero replicas, the nodes on which it last served."""
    notices: tuple[Notice, ...] = ()
    pending: Mapping[int, Plan] = field(default_factory=dict)
    """The replicas that fit no node and replace no pod. Each gets a Pending pod, for which no rollout waits."""
    is_surge_rejected: bool = False
    """Whether the API server has recently rejected an additional pod."""
    skipped_gpus: Shortfall | None = None
    """The reason why an ensemble that runs on CPU cannot use some of the cluster's GPUs."""
    size_note: str | None = None
    """Set if the default limit of CPU devices decides the size of the replicas."""

    @property
    def suspect_nodes(self) -> dict[str, FaultReason]:
        """The nodes that are the likely cause of their fault, in the order of their names."""
        return {node: fault.blame for node, fault in sorted(self.node_faults.items()) if fault.blame is not None}


@dataclass(frozen=True, slots=True)
class ScalingDecision:
    """The scale of an autoscaled ensemble."""

    replicas: int | None = None
    """The number that replaces `spec.replicas`. It includes replicas that are about to retire."""
    options: ScalingOptions | None = None
    """The current scale and its alternatives."""
    is_sizing: bool = False
    """Whether the replica sizes are still being solved, which needs another cycle."""
    is_target_unreachable: bool = False
    """Whether no replica size meets the latency target of the desired spec."""


@dataclass(frozen=True, slots=True)
class Decision:
    """The scheduler's result for one ensemble."""

    outcome: Outcome = Outcome.SERVE
    blocker: Blocker | None = None
    """Always set with FALL_BACK and FREEZE, and possibly with PLAN_ONLY."""
    rollout: RolloutDecision = field(default_factory=RolloutDecision)
    profiling: ProfilingDecision = ProfilingDecision()
    placement: PlacementDecision = field(default_factory=PlacementDecision)
    shortage: Shortage = Shortage()
    scaling: ScalingDecision = ScalingDecision()
    has_modest_default: bool = False
    """See `MODEST_DEFAULT_ANNOTATION`."""

    @property
    def is_accepted(self) -> bool:
        """Whether the desired spec is valid and allowed."""
        return self.blocker is None or self.blocker.reason in (BlockReason.WAITING, BlockReason.NO_CAPACITY)

    @property
    def has_effective_spec(self) -> bool:
        """Whether there is a valid spec to apply: the desired one, or an earlier one in its place."""
        return self.is_accepted or self.outcome is Outcome.FALL_BACK

    @property
    def wants_pods(self) -> bool:
        """Whether the ensemble should serve."""
        return self.outcome not in (Outcome.SUSPEND, Outcome.PLAN_ONLY)


@dataclass(frozen=True, slots=True)
class ClusterOverview:
    """Cluster-wide results of a scheduling cycle."""

    devices: Mapping[tuple[str, str], int] = field(default_factory=dict)
    """Device count by type and by 'used' or 'free'."""
    pool_shapes: str = ""
    """The observed node shapes of the pools, serialized so that they survive a restart."""
    needs_cycle: bool = False
    """Whether the scheduler has work left, even if the cluster does not change."""
    prices: Mapping[str, NodePrices] = field(default_factory=dict)
    """By node, if known."""
    spot_nodes: frozenset[str] = frozenset()
    """The nodes that their labels or their declared pool mark as spot instances."""


@dataclass(frozen=True, slots=True)
class Decisions:
    """The scheduler's output."""

    ensembles: Mapping[ObjectKey, Decision] = field(default_factory=dict)
    overview: ClusterOverview = field(default_factory=ClusterOverview)


@dataclass(frozen=True, slots=True)
class InvalidSpec:
    """A spec that fails validation."""

    message: str
    """Each field with its fault."""


class EnsembleParser:
    """Parses and validates ensembles, and caches the result by UID until the spec changes."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[str, InferenceEnsemble | InvalidSpec, tuple[str, ...]]] = {}

    def parse(self, record: EnsembleRecord, document: str | None = None) -> InferenceEnsemble | InvalidSpec:
        """Return the ensemble or its validation error. `document` overrides the record's spec."""
        document = record.document if document is None else document
        known = self._known.get(record.uid)
        if known is None or known[0] != document:
            known = self._known[record.uid] = (document, *parse_ensemble(replace(record, document=document)))
        return known[1]

    def unknown_fields(self, uid: str) -> tuple[str, ...]:
        """Return the paths of the fields that the last `parse` of an ensemble ignored."""
        return self._known[uid][2] if uid in self._known else ()

    def retain(self, uids: Container[str]) -> None:
        """Drop the entries of all other ensembles."""
        for uid in [uid for uid in self._known if uid not in uids]:
            del self._known[uid]


def parse_ensemble(record: EnsembleRecord) -> tuple[InferenceEnsemble | InvalidSpec, tuple[str, ...]]:
    """Return the ensemble or its validation error, and the paths of unknown fields.

    The API server has pruned misspelled fields, so unknown ones come from the CRDs of a later release.
    """
    try:
        return _apply_scale_to_zero(InferenceEnsemble.model_validate(record.manifest())), ()
    except ValidationError as error:
        unknown = tuple(spell(one["loc"]) for one in error.errors() if one["type"] == "extra_forbidden")
    try:
        return _apply_scale_to_zero(InferenceEnsemble.model_validate(record.manifest(), extra="ignore")), unknown
    except ValidationError as error:
        return InvalidSpec("; ".join(str(fault) for fault in explain(error, InferenceEnsemble))), unknown


def _apply_scale_to_zero(ensemble: InferenceEnsemble) -> InferenceEnsemble:
    """Return an ensemble that is scaled to zero without its `autoscaling`, so that it has the fixed size 0.

    The autoscaler then drops its state, and starts from `minReplicas` when the ensemble wakes.
    """
    spec = ensemble.spec
    if spec.replicas > 0 or spec.autoscaling is None or not spec.autoscaling.scale_to_zero:
        return ensemble
    return ensemble.model_copy(update={"spec": spec.model_copy(update={"autoscaling": None})})


def have_ratios_drifted(known: Sequence[float], seen: Sequence[float], rows: float = math.inf) -> bool:
    """Return whether ratios observed over `rows` rows differ from the known ones significantly, and enough to replan.

    Known ratios that are absent or belong to other stages count as 1.
    """
    known = known if len(known) == len(seen) else (1.0,) * len(seen)
    return any(
        abs(before - now)
        > max(_MIN_RELATIVE_CHANGE * max(before, now), _NOISE_SIGMAS * math.sqrt(now * (1 - now) / rows))
        for before, now in zip(known, seen, strict=True)
    )
