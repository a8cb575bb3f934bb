"""Finds the device types that each ensemble may use, the profiles that it lacks, and devices to measure them on."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.profile import ModelProfile
from ensemble_operator.controller.decision import (
    Candidate,
    ClusterIndex,
    DeviceSupply,
    InvalidSpec,
    MissingProfile,
    ObjectKey,
    ProfileKey,
    RolloutDecision,
)
from ensemble_operator.controller.kube.records import EnsembleRecord, awaited_pool
from ensemble_operator.controller.scheduler.ledger import Ledger
from ensemble_operator.controller.scheduler.placement import sample_devices
from ensemble_operator.inventory.constraints import NodeConstraints, explain_unschedulable
from ensemble_operator.inventory.cpu import MILLIS
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.node import Inventory
from ensemble_operator.inventory.simulated import build_simulated_devices
from ensemble_operator.manifests.fusion import add_missing_fusion_costs
from ensemble_operator.manifests.objects import make_profiling_name
from ensemble_operator.manifests.profiling import RowSize, hash_profiling_inputs, is_measured, lacks_row_size
from ensemble_operator.manifests.resources import TORCH_BYTES
from ensemble_operator.manifests.transform_profiling import PROFILER_RESOURCES
from ensemble_operator.planner.variants.partitioning import pair_type, possible_pair_types
from ensemble_operator.profiles.table import ProfileTable, parse_model_profiles
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.config.sizes import GPU_CELL_BYTES

DevicePair = tuple[Device, Device]
"""Two devices of one node, the GPU first."""
_FindMissing = Callable[[tuple[Device, ...]], tuple[MissingProfile, ...]]
"""Returns the profiles that an ensemble lacks for these devices."""


@dataclass(frozen=True, slots=True)
class AvailableDevices:
    """The devices available to ensembles with the same constraints."""

    kinds: tuple[Device, ...]
    """One device of each class on existing nodes."""
    supply: DeviceSupply
    ahead: tuple[Device, ...] = ()
    """One device of each type that only planned nodes have."""


class DeviceCatalog:
    """Computes the available devices once per cycle for each distinct set of constraints."""

    def __init__(self, inventory: Inventory, capacity: Ledger, held: Iterable[Device]) -> None:
        """Take a ledger of the inventory with nothing allocated, and the devices that the operator's pods hold."""
        self._inventory, self._capacity, self._held = inventory, capacity, tuple(held)
        self._existing = Inventory(tuple(node for node in inventory.nodes if node.pool is None))
        self._planned = Inventory(tuple(node for node in inventory.nodes if node.pool is not None))
        self._known: dict[object, AvailableDevices] = {}

    def get(self, spec: EnsembleSpec, constraints: NodeConstraints) -> AvailableDevices:
        """Return the devices available to an ensemble."""
        if spec.devices.simulated:
            devices = build_simulated_devices(spec.devices.simulated)
            return AvailableDevices(
                devices, DeviceSupply(len(devices), len(devices), tuple(sorted({d.source for d in devices})))
            )
        if constraints.key not in self._known:
            self._known[constraints.key] = self._compute(constraints)
        return self._known[constraints.key]

    def _compute(self, constraints: NodeConstraints) -> AvailableDevices:
        open_nodes = [
            n for n in self._inventory.nodes if n.pool is None and explain_unschedulable(n, constraints) is None
        ]
        kinds = tuple(sample_devices(self._existing, constraints, self._capacity))
        count = sum(self._capacity.count_free(node.name, constraints).total() for node in open_nodes)
        types, names = {device.type for device in kinds}, {node.name for node in open_nodes}
        used = {d.gpu_slot for d in self._held if d.type in types and d.node in names}
        supply = DeviceSupply(count, max(0, count - len(used)), tuple(sorted({d.source for d in kinds})))
        ahead = {
            device.type: device
            for device in sample_devices(self._planned, constraints, self._capacity)
            if device.type not in types
        }
        return AvailableDevices(kinds, supply, tuple(ahead.values()))


class RowSizes:
    """Determines the row size that selects each ensemble's ModelProfiles.

    Profiles of the first release record no row size. They apply to the oldest ensemble with that model, until a profile
    with a row size replaces them.
    """

    def __init__(
        self, cluster: ClusterIndex, parse_spec: Callable[[EnsembleRecord], EnsembleSpec | InvalidSpec]
    ) -> None:
        """Index the ensembles. `parse_spec` returns a spec or its validation error."""
        self._oldest: dict[tuple[str, str], int] = {}
        """By namespace and model digest, the row size in bytes of the oldest ensemble."""
        selected = {
            name for name, found in cluster.profiles.items() if any(lacks_row_size(one.document) for one in found)
        }
        existing = [record for record in cluster.state.ensembles.values() if record.namespace in selected]
        for record in sorted(existing, key=lambda record: (record.created, record.name)):
            spec, files = parse_spec(record), cluster.digests_by_uri[record.namespace]
            if isinstance(spec, InvalidSpec) or spec.devices.simulated:  # these are never profiled
                continue
            for member in spec.members:
                if digest := member.digest or files.get(member.model.uri):
                    self._oldest.setdefault((record.namespace, digest), spec.row_bytes)

    def get(self, namespace: str, spec: EnsembleSpec, digests: Iterable[str]) -> RowSize:
        """Return the row size of an ensemble whose models have these digests."""
        size = spec.row_bytes
        return RowSize(size, frozenset(one for one in digests if self._oldest.get((namespace, one), size) != size))


def model_profile_name(key: ProfileKey, row_bytes: int | None) -> str:
    """Return the name of the ModelProfile for this row size, which is None for profiles of the first release."""
    return make_profiling_name(key, "" if row_bytes is None else f"{row_bytes}B")


def find_missing_profiles(
    spec: EnsembleSpec,
    digests: Mapping[str, str],
    devices: Iterable[Device],
    table: ProfileTable,
    cluster: ClusterIndex,
    namespace: str,
    pairs: Container[str] = (),
) -> tuple[MissingProfile, ...]:
    """Return the profiles for which a member has no usable point, on a device type or pair that it may use.

    Every single device type needs a profile. Pairs are profiled only if one is available. A hand-written profile with
    some of the batch sizes counts as complete.

    Args:
        digests: Model digest by member, if known.
        devices: One device of each class that the ensemble may use.
        table: The profiles of its namespace.
        pairs: The pair types that are free or being profiled.
    """
    failures, pods = cluster.profiling_failures.get(namespace, {}), cluster.managed_pods.get(namespace, {})
    found: dict[ProfileKey, MissingProfile] = {}
    for member in spec.members:
        digest = digests.get(member.name)
        kinds = spec.get_device_kinds(member)
        usable = [device for device in devices if device.kind in kinds]
        split = [type_ for type_ in possible_pair_types(usable) if type_ in pairs and member.partition is not None]
        wholes = ((device.type, None) for device in usable)
        for type_, partition in (*wholes, *((type_, member.partition) for type_ in split)):
            profile = table.get(digest, type_, member.precision.value, partition) if digest else None
            if profile is None or not any(p.batch_size in member.batch_sizes for p in profile.points):
                key = (digest or member.model.uri, type_, member.precision.value, partition)
                name = make_profiling_name(key, hash_profiling_inputs(spec, member))
                pod = pods.get(name)
                pool = awaited_pool(pod) if pod is not None else None
                problem = pod.problem if pod is not None and pool is None else None
                one = MissingProfile(
                    key, member.name, None, failures.get(name), pod is not None, problem, pool, pod=name
                )
                found.setdefault(key, one)
    return tuple(found.values())


def find_free_pairs(left: Ledger, constraints: NodeConstraints) -> dict[str, DevicePair]:
    """Return the first free pair of each type on existing nodes, leaving a host core for the GPU."""
    found: dict[str, DevicePair] = {}
    for name, node in sorted(left.nodes.items()):
        if node.pool is not None or explain_unschedulable(node, constraints) is not None:
            continue
        kinds = left.count_free(
            name, constraints, MILLIS if DeviceKind.GPU in constraints.kinds else 0, GPU_CELL_BYTES + TORCH_BYTES
        )
        some = {kind: min(count, 1 if kind.kind is DeviceKind.GPU else 2) for kind, count in kinds.items()}
        here = left.pick(name, some, constraints)
        cores = [device for device in here if device.kind is DeviceKind.CPU]
        gpus = [device for device in here if device.kind is not DeviceKind.CPU]
        for first, second in zip(gpus, cores[:1] * len(gpus), strict=False) if gpus else pairwise(cores):
            found.setdefault(pair_type(first.type, second.type), (first, second))
    return found


class ProfilingDevices:
    """Assigns free devices to profiling pods, one to one."""

    def __init__(self, left: Ledger, missing: Iterable[MissingProfile], released: Iterable[Device]) -> None:
        """Prepare the assignments of one cycle.

        Args:
            left: The devices that are neither allocated nor reserved.
            missing: The missing profiles of all ensembles.
            released: The devices of profiling pods that have finished, but have not freed them yet.
        """
        self._left = left.clone()
        running = (one for one in missing if one.measuring and one.problem is None)
        self._busy_types = {one.key[1] for one in running if not one.is_transform}
        """The device types on which a profiling pod runs or starts, and which therefore become free soon."""
        self._busy_types.update(device.type for device in released)
        self._chosen: dict[ObjectKey, Device] = {}
        self._pairs: dict[ObjectKey, DevicePair] = {}

    def assign(
        self, namespace: str, missing: MissingProfile, samples: Iterable[Device], constraints: NodeConstraints
    ) -> MissingProfile:
        """Return a missing profile with the device or the pair to measure it on, if one is free."""
        if missing.is_transform:
            return replace(missing, needs_gpu_node=constraints.can_use_gpus and not self._has_cpu_node(constraints))
        pod_key = namespace, missing.pod
        device = self.device_for(pod_key, missing.key, samples, constraints)
        pair = None if device else self.pair_for(pod_key, missing.key, constraints)
        return replace(missing, device=device) if pair is None else replace(missing, device=pair[0], second=pair[1])

    def _has_cpu_node(self, constraints: NodeConstraints) -> bool:
        """Return whether a node has capacity for the transforms' profiling pod, and admits it without a GPU."""
        return any(
            self._left.can_add_pod(name, PROFILER_RESOURCES.cpu_millis, PROFILER_RESOURCES.memory_bytes)
            for name, node in self._left.nodes.items()
            if explain_unschedulable(node, constraints) is None and not constraints.requires_gpu(node)
        )

    def device_for(
        self, pod_key: ObjectKey, key: ProfileKey, samples: Iterable[Device], constraints: NodeConstraints
    ) -> Device | None:
        """Return the device for a profiling pod, or None if none is free.

        `samples` holds one device of each class that the ensemble may use.
        """
        if pod_key not in self._chosen and (device := self._free(key[1], constraints)) is not None:
            self._left.take([device])
            self._chosen[pod_key] = device
            self._busy_types.add(device.type)
        if key[1] in self._busy_types:  # a pod that is pinned to a full node would miss the device that becomes free
            return self._chosen.get(pod_key)
        # Pods rarely request all the memory of their cores, so kube-scheduler may still find capacity.
        return next((d for d in samples if d.type == key[1] and d.kind is DeviceKind.CPU), None)

    def spare(self, key: ProfileKey, constraints: NodeConstraints) -> Device | None:
        """Return a free device of an existing node for background profiling, or None."""
        device = self._free(key[1], replace(constraints, priority=None))
        return device if device is not None and not device.awaits else None

    def pair_for(self, pod_key: ObjectKey, key: ProfileKey, constraints: NodeConstraints) -> DevicePair | None:
        """Return the device pair for a profiling pod, or None if none is free or the profile is not for a pair."""
        if pod_key not in self._pairs and (pair := find_free_pairs(self._left, constraints).get(key[1])) is not None:
            self._left.take(pair)
            self._pairs[pod_key] = pair
        return self._pairs.get(pod_key)

    def _free(self, kind: str, constraints: NodeConstraints) -> Device | None:
        # Preempt or scale up for profiling only if no existing node has a free device.
        if constraints.priority is not None:
            device = self._free(kind, replace(constraints, priority=None))
            if device is not None and not device.awaits:
                return device
        nodes = self._left.nodes.values()
        for node in sorted(nodes, key=lambda node: (node.pool is not None, constraints.requires_gpu(node), node.name)):
            name = node.name
            if explain_unschedulable(node, constraints) is None:
                of_kind = {k: 1 for k in self._left.count_free(name, constraints) if k.type == kind}
                for device in self._left.pick(name, of_kind, constraints):
                    return device
        return None


def is_servable(spec: EnsembleSpec, offer: AvailableDevices) -> bool:
    """Return whether every member can run on a device of an existing node."""
    offered = {device.kind for device in offer.kinds}
    return all(offered.intersection(spec.get_device_kinds(member)) for member in spec.members)


def profiles_for_scale_up(
    offer: AvailableDevices, find_missing: _FindMissing, *, waiting: bool
) -> tuple[MissingProfile, ...]:
    """Return the profiles to measure on planned nodes. Each costs a node, so take one type at a time, cheapest first.

    If the ensemble is `waiting`, it fits on none of the profiled types, so the next type is tried.
    """
    failed: tuple[MissingProfile, ...] = ()
    for device in sorted(offer.ahead, key=lambda device: (device.price, device.type)):
        found = find_missing((device,))
        if any(missing.last_error is None for missing in found):
            return found
        if not found and not waiting:
            return ()
        failed += found
    return failed


def profiles_without_fusion_costs(documents: Sequence[ModelProfile]) -> ProfileTable:
    """Return the measured profiles that lack fusion costs. Hand-written profiles are never extended."""
    measured = parse_model_profiles(document for document in documents if is_measured(document))
    every = parse_model_profiles(documents).profiles
    return ProfileTable({key: profile for key, profile in measured.profiles.items() if every[key].architecture is None})


def find_missing_fusion_costs(
    spec: EnsembleSpec,
    digests: Mapping[str, str],
    devices: tuple[Device, ...],
    known: ProfileTable,
    cluster: ClusterIndex,
    namespace: str,
) -> tuple[MissingProfile, ...]:
    """Return the profiles whose fusion costs should be measured in the background.

    `known` holds the namespace's profiles that lack fusion costs. See `find_missing_profiles` for the other arguments.
    """
    if not known.profiles:
        return ()
    failures, pods = cluster.profiling_failures.get(namespace, {}), cluster.managed_pods.get(namespace, {})
    found = []
    for key in add_missing_fusion_costs(spec, digests, devices, (), known):
        selected = (member for member in spec.members if digests[member.name] == key.digest)
        member = next(member for member in selected if member.precision == key.precision)
        name = make_profiling_name(key.key, hash_profiling_inputs(spec, member))
        one = MissingProfile(key.key, member.name, None, failures.get(name), name in pods, pod=name, known=key.known)
        found.append(one)
    return tuple(found)


def add_estimates(table: ProfileTable, estimates: Mapping[str, str]) -> ProfileTable:
    """Fill in the missing profiles of each digest in `estimates` from those of the digest that it maps to."""
    guessed = {
        (new, *key[1:]): replace(profile, digest=new)
        for new, old in estimates.items()
        for key, profile in table.profiles.items()
        if key[0] == old and (new, *key[1:]) not in table.profiles
    }
    return replace(table, profiles={**table.profiles, **guessed}) if guessed else table


def add_candidate_profiles(
    candidate: Candidate, serving: RolloutDecision, estimated: Iterable[str], measured: ProfileTable
) -> Candidate:
    """Return the candidate with the profiles of its new models, and with stand-ins for the `estimated` members."""
    profiled = {key[0] for key in measured.profiles}
    estimates = {}
    for name in estimated:
        old = serving.digests[name]
        if old != candidate.digests[name]:
            estimates[candidate.digests[name]] = old if old in profiled else serving.state.estimates.get(old, old)
    changed = [m for m in candidate.spec.members if candidate.digests[m.name] != serving.digests[m.name]]
    profiles = {
        (member.name, key[1]): profile
        for member in changed
        for key, profile in measured.profiles.items()
        if (key[0], key[2]) == (candidate.digests[member.name], member.precision.value)
    }
    return replace(candidate, profiles=profiles, estimates=estimates)
