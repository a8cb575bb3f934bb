"""Which profiles are missing, and which device each is measured on."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.profile import ModelProfile
from ensemble_operator.controller.decision import ClusterState, Decision, DeviceSupply, MissingProfile, ProfileKey
from ensemble_operator.controller.kube.records import EnsembleRecord, ManagedPod, awaited_pool
from ensemble_operator.controller.scheduler.ledger import Ledger
from ensemble_operator.controller.scheduler.placement import sample_devices
from ensemble_operator.inventory.constraints import NodeConstraints, explain_unschedulable
from ensemble_operator.inventory.cpu import MILLIS
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.local import build_simulated_devices
from ensemble_operator.inventory.node import Inventory
from ensemble_operator.manifests.fusion import add_missing_fusion_costs
from ensemble_operator.manifests.objects import make_profiling_name
from ensemble_operator.manifests.profiling import RowSize, hash_profiling_inputs, is_measured, lacks_row_size
from ensemble_operator.manifests.resources import TORCH_BYTES
from ensemble_operator.planner.pairs import pair_type, possible_pair_types
from ensemble_operator.profiles.table import ProfileTable, parse_model_profiles
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.config.sizes import GPU_CELL_BYTES

# Devices that are available to ensembles, computed once for those of equal terms.


@dataclass(frozen=True, slots=True)
class AvailableDevices:
    """The devices on offer to ensembles of the same terms."""

    kinds: tuple[Device, ...]
    """One device of each kind that is there."""
    supply: DeviceSupply
    ahead: tuple[Device, ...] = ()
    """One device of each type that only nodes to come have."""


class DeviceCatalog:
    """The devices on offer to each ensemble, in one round of decisions."""

    def __init__(self, inventory: Inventory, everything: Ledger, held: Iterable[Device]) -> None:
        """Nothing is looked up yet.

        Args:
            inventory: What the cluster has.
            everything: The same as a ledger from which nothing is taken.
            held: The devices of our pods.
        """
        self._inventory, self._everything, self._held = inventory, everything, tuple(held)
        self._there = Inventory(tuple(node for node in inventory.nodes if node.pool is None))
        self._coming = Inventory(tuple(node for node in inventory.nodes if node.pool is not None))
        self._known: dict[object, AvailableDevices] = {}

    def of(self, spec: EnsembleSpec, terms: NodeConstraints) -> AvailableDevices:
        """The devices on offer to an ensemble."""
        if spec.devices.simulated:
            devices = build_simulated_devices(spec.devices.simulated)
            return AvailableDevices(
                devices, DeviceSupply(len(devices), len(devices), tuple(sorted({d.source for d in devices})))
            )
        if terms.key not in self._known:
            self._known[terms.key] = self._found(terms)
        return self._known[terms.key]

    def _found(self, terms: NodeConstraints) -> AvailableDevices:
        open_nodes = [n for n in self._inventory.nodes if n.pool is None and explain_unschedulable(n, terms) is None]
        kinds = tuple(sample_devices(self._there, terms, self._everything))
        count = sum(self._everything.kinds(node.name, terms).total() for node in open_nodes)
        types, names = {device.type for device in kinds}, {node.name for node in open_nodes}
        used = {(d.node, d.name) for d in self._held if d.type in types and d.node in names}
        supply = DeviceSupply(count, max(0, count - len(used)), tuple(sorted({d.source for d in kinds})))
        ahead = {
            device.type: device
            for device in sample_devices(self._coming, terms, self._everything)
            if device.type not in types
        }
        return AvailableDevices(kinds, supply, tuple(ahead.values()))


# The rows that ensembles give their models, which tell the ModelProfiles of one from those of another.
#
# An operator of the first release did not note which rows it measured with. What it left counts for those of the oldest
# ensemble that has the model, until something was measured for them that says so.


class RowSizes:
    """The rows of the ensembles of a cluster."""

    def __init__(self, cluster: ClusterState, spec_of: Callable[[EnsembleRecord], EnsembleSpec | str]) -> None:
        """`spec_of`: the spec of an ensemble, or what is wrong with it."""
        self._first: dict[tuple[str, str], int] = {}
        """By namespace and digest of a model, the bytes of the rows that the oldest ensemble gives it."""
        asked = {name for name, found in cluster.profiles.items() if any(lacks_row_size(one.document) for one in found)}
        there = [record for record in cluster.ensembles.values() if record.namespace in asked]
        for record in sorted(there, key=lambda record: (record.created, record.name)):
            spec, files = spec_of(record), cluster.files[record.namespace]
            if isinstance(spec, str) or spec.devices.simulated:  # nothing is measured for these
                continue
            for member in spec.members:
                if digest := member.digest or files.get(member.model.uri):
                    self._first.setdefault((record.namespace, digest), spec.row_bytes)

    def of(self, namespace: str, spec: EnsembleSpec, digests: Iterable[str]) -> RowSize:
        """Those of an ensemble whose models have these digests."""
        size = spec.row_bytes
        return RowSize(size, frozenset(one for one in digests if self._first.get((namespace, one), size) != size))


DevicePair = tuple[Device, Device]
"""Of one node, the scarce one first."""
Place = tuple[str, str]
"""Namespace and name."""


def profiling_pod_name(want: ProfileKey, terms: str = "") -> str:
    """Name of the pod that measures a profile under such terms."""
    model, device_type, precision, partition = want
    return make_profiling_name(model, device_type, precision, "", partition, terms)


def model_profile_name(want: ProfileKey, row_bytes: int | None) -> str:
    """Name of the ModelProfile that was measured with such rows; the first release did not note them."""
    return profiling_pod_name(want, "" if row_bytes is None else f"{row_bytes}B")


def find_missing_profiles(
    spec: EnsembleSpec,
    digests: Mapping[str, str],
    devices: Iterable[Device],
    table: ProfileTable,
    given_up: Mapping[str, str],
    pods: Mapping[str, ManagedPod],
    pairs: Container[str],
) -> tuple[MissingProfile, ...]:
    """Members without a single usable point on a type that they may run on, or on a pair that they may share.

    Whole cells need profiles of every type; pairs are measured where there is one, and are not waited for otherwise.
    Who writes a profile by hand for some batch sizes means those: the others are not measured.

    Args:
        spec: The ensemble's.
        digests: Model digest of each member, as far as known.
        devices: One of each kind that it may use.
        table: The profiles of its namespace.
        given_up: Pods that are not tried now, by name, and why.
        pods: Pods of ours in its namespace.
        pairs: Types of pairs of which one is free, or being measured on.
    """
    found: dict[ProfileKey, MissingProfile] = {}
    for member in spec.members:
        digest = digests.get(member.name)
        able = [device for device in devices if device.kind in member.device_kinds]
        split = [type_ for type_ in possible_pair_types(able) if type_ in pairs and member.partition is not None]
        wholes = ((device.type, None) for device in able)
        for type_, partition in (*wholes, *((type_, member.partition) for type_ in split)):
            profile = table.get(digest, type_, member.precision.value, partition) if digest else None
            if profile is None or not any(p.batch_size in member.batch_sizes for p in profile.points):
                want = (digest or member.model.uri, type_, member.precision.value, partition)
                name = profiling_pod_name(want, hash_profiling_inputs(spec, member))
                pod = pods.get(name)
                pool = awaited_pool(pod) if pod is not None else None
                trouble = pod.trouble if pod is not None and pool is None else None
                one = MissingProfile(
                    want, member.name, None, given_up.get(name), pod is not None, trouble, pool, pod=name
                )
                found.setdefault(want, one)
    return tuple(found.values())


def find_free_pairs(left: Ledger, terms: NodeConstraints) -> dict[str, DevicePair]:
    """Of each type of pairs the first that is free; a GPU's has a core for itself besides. No node comes for a pair."""
    found: dict[str, DevicePair] = {}
    for name, node in sorted(left.nodes.items()):
        if node.pool is not None or explain_unschedulable(node, terms) is not None:
            continue
        kinds = left.kinds(name, terms, MILLIS if DeviceKind.GPU in terms.kinds else 0, GPU_CELL_BYTES + TORCH_BYTES)
        some = {kind: min(count, 1 if kind.kind is DeviceKind.GPU else 2) for kind, count in kinds.items()}
        here = left.draw(name, some, terms)
        cores = [device for device in here if device.kind is DeviceKind.CPU]
        gpus = [device for device in here if device.kind is not DeviceKind.CPU]
        for first, second in zip(gpus, cores[:1] * len(gpus), strict=False) if gpus else pairwise(cores):
            found.setdefault(pair_type(first.type, second.type), (first, second))
    return found


class ProfilingDevices:
    """Assigns free devices to measurements: each device once, and one device to a profile."""

    def __init__(self, left: Ledger) -> None:
        """`left`: devices that are free and that no ensemble waits for."""
        self._left = left.clone()
        self._chosen: dict[Place, Device] = {}
        self._pairs: dict[Place, DevicePair] = {}

    def device_for(
        self, place: Place, want: ProfileKey, kinds: Iterable[Device], terms: NodeConstraints
    ) -> Device | None:
        """The device that a profile is measured on; None where none is free.

        Args:
            place: Namespace and name of the pod that measures it.
            want: The profile.
            kinds: One device of each kind that the ensemble may use.
            terms: Which nodes it may use.
        """
        if place not in self._chosen and (device := self._free(want[1], terms)) is not None:
            self._left.take([device])
            self._chosen[place] = device
        # Pods seldom request all the memory that comes with their cores: the scheduler may still find room.
        cores = (d for d in kinds if d.type == want[1] and d.kind is DeviceKind.CPU)
        return self._chosen.get(place) or next(cores, None)

    def spare(self, want: ProfileKey, terms: NodeConstraints) -> Device | None:
        """A device that is free, of a node that is there, for what nobody waits for."""
        device = self._free(want[1], terms)
        return device if device is not None and not device.awaits else None

    def pair_for(self, place: Place, want: ProfileKey, terms: NodeConstraints) -> DevicePair | None:
        """The same of a pair; None also where the profile is of a single device."""
        if place not in self._pairs and (pair := find_free_pairs(self._left, terms).get(want[1])) is not None:
            self._left.take(pair)
            self._pairs[place] = pair
        return self._pairs.get(place)

    def _free(self, kind: str, terms: NodeConstraints) -> Device | None:
        # A node comes for a measurement only where no device is free on those that are there.
        for name, node in sorted(self._left.nodes.items(), key=lambda item: (item[1].pool is not None, item[0])):
            if explain_unschedulable(node, terms) is None:
                of_kind = {k: 1 for k in self._left.kinds(name, terms) if k.type == kind}
                for device in self._left.draw(name, of_kind, terms):
                    return device
        return None


# Which profiles are measured on nodes that an autoscaler adds: each costs a node, so only those that are needed.


_FindMissing = Callable[[tuple[Device, ...]], tuple[MissingProfile, ...]]
"""The profiles that an ensemble lacks of such devices."""


def is_servable(spec: EnsembleSpec, offer: AvailableDevices) -> bool:
    """Whether each member has a device among those that are there."""
    return all(any(device.kind in member.device_kinds for device in offer.kinds) for member in spec.members)


def profiles_for_scale_up(offer: AvailableDevices, lacking: _FindMissing, *, waits: bool) -> tuple[MissingProfile, ...]:
    """What is to be measured on nodes to come: of one type of device at a time, the cheapest first.

    Args:
        offer: The devices on offer to the ensemble.
        lacking: Tells what it lacks.
        waits: Whether it found no room with all that is known: then the next type is tried.
    """
    in_vain: tuple[MissingProfile, ...] = ()
    for device in sorted(offer.ahead, key=lambda device: (device.price, device.type)):
        found = lacking((device,))
        if any(missing.given_up is None for missing in found):
            return found
        if not found and not waits:
            return ()
        in_vain += found
    return in_vain


# What small members cost as folds, where their profiles lack only that: measured one at a time, and not waited for.


def profiles_without_fusion_costs(documents: Sequence[ModelProfile]) -> ProfileTable:
    """The profiles that an operator measured and that know nothing of folds; what somebody wrote stays as it is."""
    ours = parse_model_profiles(document for document in documents if is_measured(document))
    every = parse_model_profiles(documents).profiles
    return ProfileTable({key: profile for key, profile in ours.profiles.items() if every[key].architecture is None})


def find_missing_fusion_costs(
    spec: EnsembleSpec,
    digests: Mapping[str, str],
    devices: tuple[Device, ...],
    known: ProfileTable,
    given_up: Mapping[str, str],
    pods: Mapping[str, ManagedPod],
) -> tuple[MissingProfile, ...]:
    """The members of an ensemble whose costs as folds are to be measured.

    Args:
        spec: The ensemble's.
        digests: Model digest of each member.
        devices: One of each kind that it may use.
        known: Its namespace's profiles without them.
        given_up: Pods that are not tried now, by name, and why.
        pods: Pods of ours in its namespace.
    """
    if not known.profiles:
        return ()
    found = []
    for want in add_missing_fusion_costs(spec, digests, devices, (), known):
        asked = (member for member in spec.members if digests[member.name] == want.digest)
        member = next(member for member in asked if member.precision == want.precision)
        name = profiling_pod_name(want.key, hash_profiling_inputs(spec, member))
        one = MissingProfile(want.key, member.name, None, given_up.get(name), name in pods, pod=name, known=want.known)
        found.append(one)
    return tuple(found)


def assign_fusion_profiling(
    decisions: Mapping[Any, Decision], bench: ProfilingDevices, terms: Mapping[Any, NodeConstraints]
) -> dict[Any, Decision]:
    """The decision that gets a device to measure such costs on; none while others are measured, or none is free.

    Args:
        decisions: By ensemble.
        bench: The devices that are left.
        terms: Which nodes each ensemble may use.
    """
    open_ = [(key, one) for key, decision in decisions.items() for one in decision.beside if one.given_up is None]
    if any(one.measuring for _, one in open_):
        return {}
    for key, one in open_:
        if (device := bench.spare(one.want, terms[key])) is not None:
            beside = (replace(other, device=device) if other is one else other for other in decisions[key].beside)
            return {key: replace(decisions[key], beside=tuple(beside))}
    return {}
