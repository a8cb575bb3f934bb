"""What is decided about each ensemble, and about the cluster as a whole."""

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

# The state of the cluster that decisions are made from, by kind.


GIVEN_UP = ("", "given-up")
"""Key of what was told of profiling: namespace and name of a pod that is not tried now -> why."""
REFUSED = ("", "refused")
"""Key of what was learnt of nodes: uid of an ensemble and node that does not take a pod of it -> why."""
LEARNT = ("", "learnt")
"""Key of what is kept of nodes of pools that were there."""
REACHED = ("", "reached")
"""Key of what pods of cascades count: uid of an ensemble -> the share of the rows that comes to each stage."""

ObjectKey = tuple[str, str]
"""Namespace and name."""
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
"""What a profile is of: the model's digest (its address where that is not known), the device type, the precision; on a
pair of devices also what the split is to be best at."""


@dataclass(frozen=True, slots=True)
class MissingProfile:
    """A profile that an ensemble waits for."""

    want: ProfileKey
    member: str
    device: Device | None
    """A free device to measure on, of a pair the first; None: there is none now."""
    given_up: str | None = None
    """Why it is not measured now: what its last pod said."""
    measuring: bool = False
    """Whether the pod that measures it is there."""
    trouble: str | None = None
    """Why that pod does not run."""
    awaits: str | None = None
    """The pool that a node is to come from for that pod."""
    second: Device | None = None
    """The cores beside the device, where a pair is measured."""
    pod: str = ""
    """Name of the pod that measures it."""
    known: tuple[Point, ...] = ()
    """What was measured earlier, where just the costs as a fold are missing."""


@dataclass(frozen=True, slots=True)
class DeviceSupply:
    """What an ensemble's plan could choose from."""

    devices: int = 0
    free: int = 0
    sources: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Rollback:
    """A rollback: the present spec did not become ready in time, and an earlier one is served."""

    edition: str
    """The one that is given up."""
    message: str
    """Why it is."""


@dataclass(frozen=True, slots=True)
class Decision:
    """The decision about an ensemble."""

    fault: str | None = None
    """Why the spec is refused; what runs goes on."""
    suspended: bool = False
    dry: bool = False
    """The plans are to be shown, not carried out."""
    digests: Mapping[str, str] = field(default_factory=dict)
    """Model digest of each member, as far as known."""
    rows: RowSize | None = None
    """Those that its models are measured with."""
    revision: str | None = None
    missing: tuple[MissingProfile, ...] = ()
    beside: tuple[MissingProfile, ...] = ()
    """Costs as folds that are measured beside what runs, and not waited for."""
    plans: Mapping[int, Plan] = field(default_factory=dict)
    """By the number of the copy."""
    frozen: bool = False
    """What runs is to be left as it is: nothing can take its place yet."""
    waiting: str | None = None
    """Why copies have no plan."""
    accelerated: Mapping[int, frozenset[str]] = field(default_factory=dict)
    """By copy, the members that run on GPUs, or ran there last, where they are not to go to cores unasked."""
    preempted_by: str | None = None
    stranded: frozenset[int] = frozenset()
    """Copies that have lost devices and have no plan: what is left of them stays as it is."""
    taken: frozenset[tuple[str, str]] = frozenset()
    """Node and name of devices that these leave: others have them, or they are not what they were planned as."""
    supply: DeviceSupply = DeviceSupply()
    """Of an ensemble that waits. It changes with every other ensemble: who has a plan is not to be looked at again."""
    carried: str | None = None
    """The spec that is carried out where that is not the one asked for, as canonical JSON."""
    away: frozenset[str] = frozenset()
    """Of the nodes that its pods are on, those that are gone or not heard of."""
    rollback: Rollback | None = None
    """Where the change to what is asked for was given up: plans and digests are those of what served before."""


@dataclass(frozen=True, slots=True)
class ClusterOverview:
    """The devices of the cluster."""

    devices: Mapping[tuple[str, str], int]
    """(type, 'used' or 'free') -> how many."""
    notes: tuple[str, ...] = ()
    """Why devices that are there are not offered."""
    learnt: str = ""
    """What is known of node pools, to be kept for an operator that starts."""


OVERVIEW = ("", "")
"""The key of the Overview among decisions, which are by (namespace, name)."""


# Ensembles as their manifests' models: each document is parsed once for as long as it stays as it is.


class EnsembleParser:
    """By uid, the last document and what it says."""

    def __init__(self) -> None:
        """Know none yet."""
        self._known: dict[str, tuple[str, InferenceEnsemble | str]] = {}

    def of(self, record: EnsembleRecord, document: str | None = None) -> InferenceEnsemble | str:
        """An ensemble, or what is wrong with its spec; `document`: another spec than the record's."""
        document = record.document if document is None else document
        known = self._known.get(record.uid)
        if known is None or known[0] != document:
            known = self._known[record.uid] = (document, _parse_ensemble(replace(record, document=document)))
        return known[1]

    def forget_all_but(self, uids: Container[str]) -> None:
        """Forget ensembles that are gone."""
        for uid in [uid for uid in self._known if uid not in uids]:
            del self._known[uid]


def _parse_ensemble(record: EnsembleRecord) -> InferenceEnsemble | str:
    try:
        return InferenceEnsemble.model_validate(record.manifest())
    except ValidationError as error:
        return "; ".join(str(fault) for fault in explain(error, InferenceEnsemble))
