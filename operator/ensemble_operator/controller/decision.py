"""Typed input and output of the scheduler."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from pydantic import ValidationError

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.api.faults import explain
from ensemble_operator.controller.kube.records import (
    EnsembleRecord,
    ManagedPod,
    PodRecord,
    ProfileRecord,
    SpecRevisionRecord,
)
from ensemble_operator.controller.kube.resources import (
    CLAIMS,
    CONFIG_MAPS,
    ENSEMBLES,
    NODES,
    PODS,
    PROFILES,
    QUOTAS,
    REVISIONS,
    SLICES,
    TAINT_RULES,
    VOLUMES,
)
from ensemble_operator.inventory.constraints import VolumeRecord
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.static import StaticInventory, parse_static_inventory
from ensemble_operator.manifests.profiling import RowSize
from ensemble_operator.manifests.resource_limits import ResourceLimits, merge_limits
from ensemble_operator.planner.plan import Plan
from ensemble_operator.profiles.profile import Point
from ensemble_runtime.config import Partition
from ensemble_runtime.errors import EnsembleError

GIVEN_UP = ("", "given-up")
"""Key of what was told of profiling: namespace and name of a pod that is not tried now -> why."""
REFUSED = ("", "refused")
"""Key of what was learnt of nodes: uid of an ensemble and node that does not take a pod of it -> why."""
LEARNT = ("", "learnt")
"""Key of what is kept of nodes of pools that were there."""
REACHED = ("", "reached")
"""Key of what pods of cascades count: uid of an ensemble -> the share of the rows that comes to each stage."""

ObjectKey = tuple[str, str]
"""Namespace and name. The namespace of a cluster-scoped object is empty."""
State = Mapping[Any, Any]
"""Records by (kind, namespace, name), and what was told of profiling."""


class ClusterState:
    """The state by kinds."""

    def __init__(self, state: State) -> None:
        """Split the state by kind."""
        kinds: dict[str, dict[ObjectKey, Any]] = defaultdict(dict)
        for key, record in state.items():
            if key not in (GIVEN_UP, REFUSED, LEARNT, REACHED):
                kinds[key[0]][key[1], key[2]] = record
        self.ensembles: dict[ObjectKey, EnsembleRecord] = kinds[ENSEMBLES.plural]
        self.nodes = tuple(kinds[NODES.plural].values())
        self.pods: dict[ObjectKey, PodRecord] = kinds[PODS.plural]
        self.own_pods: dict[str, dict[str, ManagedPod]] = defaultdict(dict)
        for (namespace, name), pod in self.pods.items():
            if pod.own is not None:
                self.own_pods[namespace][name] = pod.own
        self.uses = tuple(pod.use for pod in self.pods.values() if pod.use is not None)
        self.slices = tuple(kinds[SLICES.plural].values())
        self.taint_rules = tuple(kinds[TAINT_RULES.plural].values())
        self.claims = tuple(kinds[CLAIMS.plural].values())
        self.volumes: dict[ObjectKey, VolumeRecord] = {
            (volume.namespace, volume.claim): volume for volume in kinds[VOLUMES.plural].values()
        }
        """By claim."""
        quotas: dict[str, list[ResourceLimits]] = defaultdict(list)
        for (namespace, _), rules in kinds[QUOTAS.plural].items():
            quotas[namespace].append(rules)
        self.left = {namespace: merge_limits(rules).most for namespace, rules in quotas.items()}
        """By namespace, what its quotas leave of CPU, memory and GPUs."""
        self.refused: dict[str, dict[str, str]] = defaultdict(dict)
        """By the uid of an ensemble: node -> why it does not take its pods."""
        for (uid, node), why in state.get(REFUSED, {}).items():
            self.refused[uid][node] = why
        self.given_up: dict[str, dict[str, str]] = defaultdict(dict)
        for (namespace, pod), why in state.get(GIVEN_UP, {}).items():
            self.given_up[namespace][pod] = why
        profiles: dict[str, list[ProfileRecord]] = defaultdict(list)
        for (namespace, _), profile in sorted(kinds[PROFILES.plural].items()):
            profiles[namespace].append(profile)
        self.profiles = {namespace: tuple(found) for namespace, found in profiles.items()}
        self.files = {
            namespace: {record.uri: record.document.spec.model.sha256 for record in found if record.uri is not None}
            for namespace, found in profiles.items()
        }
        """By namespace, the digests of files by where they came from."""
        self.editions: dict[str | None, list[SpecRevisionRecord]] = defaultdict(list)
        """By the uid of their ensemble."""
        for edition in kinds[REVISIONS.plural].values():
            self.editions[edition.owner].append(edition)
        self.reached: Mapping[str, tuple[float, ...]] = state.get(REACHED, {})
        """By the uid of an ensemble."""
        self.learnt: str = state.get(LEARNT, "")
        self.static, self.fault = _parse_static_inventory(kinds[CONFIG_MAPS.plural])


def _parse_static_inventory(maps: Mapping[ObjectKey, Mapping[str, str]]) -> tuple[StaticInventory | None, str | None]:
    for (namespace, name), data in maps.items():
        try:
            return parse_static_inventory(data, f"ConfigMap {namespace}/{name}"), None
        except EnsembleError as error:
            return StaticInventory({}), str(error)
    return None, None


ProfileKey = tuple[str, str, str, Partition | None]
"""Model digest (its URI if unknown), device type, precision, and for a device pair the partition objective."""


@dataclass(frozen=True, slots=True)
class MissingProfile:
    """A profile that an ensemble needs and that has not been measured."""

    want: ProfileKey
    member: str
    device: Device | None
    """A free device to profile on (the first of a pair), or None if there is none."""
    given_up: str | None = None
    """The error of the last attempt, while retries are in backoff."""
    measuring: bool = False
    """Whether the profiling pod exists."""
    trouble: str | None = None
    """The reason why the profiling pod is not running."""
    awaits: str | None = None
    """The node pool that has to scale up for the profiling pod."""
    second: Device | None = None
    """The CPU device of a pair."""
    pod: str = ""
    """Name of the profiling pod."""
    known: tuple[Point, ...] = ()
    """Points that were measured earlier, if only the fusion costs are missing."""


@dataclass(frozen=True, slots=True)
class DeviceSupply:
    """The number and inventory sources of the devices that an ensemble may use."""

    devices: int = 0
    free: int = 0
    sources: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Rollback:
    """A rollback: the current spec did not become ready in time, so an earlier one is served."""

    edition: str
    """The spec revision that failed."""
    message: str


@dataclass(frozen=True, slots=True)
class Decision:
    """The scheduler's result for one ensemble."""

    fault: str | None = None
    """The validation error of the spec. Running pods keep serving."""
    suspended: bool = False
    dry: bool = False
    """Whether the plans are only reported, not applied."""
    digests: Mapping[str, str] = field(default_factory=dict)
    """Model digest by member, if known."""
    rows: RowSize | None = None
    """The row size that its models are profiled with."""
    revision: str | None = None
    missing: tuple[MissingProfile, ...] = ()
    beside: tuple[MissingProfile, ...] = ()
    """Fusion costs to profile in the background. Planning does not wait for them."""
    plans: Mapping[int, Plan] = field(default_factory=dict)
    """Plan by replica index."""
    frozen: bool = False
    """Whether running pods must stay unchanged because nothing can replace them yet."""
    waiting: str | None = None
    """The reason why some replicas have no plan."""
    accelerated: Mapping[int, frozenset[str]] = field(default_factory=dict)
    """By replica, the members that last ran on GPUs and must not fall back to CPU."""
    preempted_by: str | None = None
    stranded: frozenset[int] = frozenset()
    """Replicas that lost devices and have no plan. Their remaining pods are kept."""
    taken: frozenset[tuple[str, str]] = frozenset()
    """Node and name of the devices that stranded replicas must release: reassigned, or not the planned type."""
    supply: DeviceSupply = DeviceSupply()
    """Set only while waiting: it changes with every other ensemble and would trigger needless reconciles."""
    carried: str | None = None
    """The spec to apply, as canonical JSON, if it differs from the desired one."""
    away: frozenset[str] = frozenset()
    """Nodes of its pods that are deleted or NotReady."""
    rollback: Rollback | None = None
    """Set if the rollout failed. Plans and digests then belong to the last good spec revision."""


@dataclass(frozen=True, slots=True)
class ClusterOverview:
    """Cluster-wide results of a scheduling cycle."""

    devices: Mapping[tuple[str, str], int]
    """Device count by type and by 'used' or 'free'."""
    notes: tuple[str, ...] = ()
    """Reasons why existing devices are not available."""
    learnt: str = ""
    """The observed node shapes of the pools, serialized so that they survive a restart."""


OVERVIEW = ("", "")
"""The key of the Overview among decisions, which are by (namespace, name)."""


class EnsembleParser:
    """Parses and validates ensembles, and caches the result by UID until the spec changes."""

    def __init__(self) -> None:
        """Start with an empty cache."""
        self._known: dict[str, tuple[str, InferenceEnsemble | str]] = {}

    def of(self, record: EnsembleRecord, document: str | None = None) -> InferenceEnsemble | str:
        """Return the ensemble or its validation error. `document` overrides the record's spec."""
        document = record.document if document is None else document
        known = self._known.get(record.uid)
        if known is None or known[0] != document:
            known = self._known[record.uid] = (document, _parse_ensemble(replace(record, document=document)))
        return known[1]

    def forget_all_but(self, uids: Container[str]) -> None:
        """Drop the entries of all other ensembles."""
        for uid in [uid for uid in self._known if uid not in uids]:
            del self._known[uid]


def _parse_ensemble(record: EnsembleRecord) -> InferenceEnsemble | str:
    try:
        return InferenceEnsemble.model_validate(record.manifest())
    except ValidationError as error:
        return "; ".join(str(fault) for fault in explain(error, InferenceEnsemble))
