"""Finds the device types that each ensemble may use, and the profiles that it lacks."""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from ensemble_operator.api.cpu_types import is_cpu_type, make_cpu_type, to_generic_type
from ensemble_operator.api.ensemble import EnsembleSpec, MemberSpec
from ensemble_operator.api.profile import ModelProfile
from ensemble_operator.controller.decision import (
    Candidate,
    ClusterIndex,
    DeviceSupply,
    InvalidSpec,
    MissingProfile,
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
from ensemble_operator.inventory.unpinned import build_unscheduled_device, is_unscheduled
from ensemble_operator.manifests.objects import make_profiling_name
from ensemble_operator.manifests.profile_completion import add_missing_parts
from ensemble_operator.manifests.profiling import (
    GPU_PROFILER_BYTES,
    RowSize,
    hash_profiling_inputs,
    is_measured,
    lacks_row_size,
)
from ensemble_operator.planner.variants.partitioning import is_pair, pair_type, possible_pair_types
from ensemble_operator.profiles.table import ProfileTable, parse_model_profiles
from ensemble_runtime.config import DeviceKind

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

    def get_with_future_nodes(self, spec: EnsembleSpec, constraints: NodeConstraints) -> AvailableDevices:
        """Like `get`. If no node has a device, assume that an autoscaler adds one with cores like the others."""
        offer = self.get(spec, constraints)
        can_run_on_cpu = all(DeviceKind.CPU in spec.get_device_kinds(member) for member in spec.members)
        if offer.kinds or offer.ahead or not can_run_on_cpu:
            return offer
        usable = (node for node in self._existing.nodes if explain_unschedulable(node, constraints) is None)
        node_labels = next((node.labels for node in usable), dict[str, str]())
        device = build_unscheduled_device(0, make_cpu_type(constraints.cores_per_device, node_labels))
        return replace(offer, kinds=(device,))

    def find_dry_types(self, constraints: NodeConstraints, avoided_nodes: Collection[str]) -> set[str]:
        """Return the device types that only avoided planned nodes would provide."""
        if not avoided_nodes:
            return set()
        others = Inventory(tuple(node for node in self._planned.nodes if node.name not in avoided_nodes))
        types = {device.type for device in sample_devices(self._planned, constraints, self._capacity)}
        return types - {device.type for device in sample_devices(others, constraints, self._capacity)}

    def _compute(self, constraints: NodeConstraints) -> AvailableDevices:
        open_nodes = []
        for node in self._inventory.nodes:
            if node.pool is None and explain_unschedulable(node, constraints) is None:
                open_nodes.append(node)
        kinds = tuple(sample_devices(self._existing, constraints, self._capacity))
        count = sum(self._capacity.count_free(node.name, constraints).total() for node in open_nodes)
        types = {device.type for device in kinds}
        closed_gpus = {node.name: node.closed_gpus for node in open_nodes}
        used = set()
        for device in self._held:
            node_name, name = device.gpu_slot
            is_counted = device.type in types and node_name in closed_gpus and name not in closed_gpus[node_name]
            if is_counted:
                used.add(device.gpu_slot)
        supply = DeviceSupply(count, max(0, count - len(used)), tuple(sorted({d.source for d in kinds})))
        ahead = {
            device.type: device
            for device in sample_devices(self._planned, constraints, self._capacity)
            if device.type not in types
        }
        return AvailableDevices(kinds, supply, tuple(ahead.values()))


def list_planning_devices(held: Iterable[Device], offer: AvailableDevices) -> tuple[Device, ...]:
    """Return a device of each type that an ensemble holds or may use. For one name, the current inventory wins."""
    devices = {(device.node, device.name): device for device in held}
    for device in (*offer.kinds, *offer.ahead):
        before = devices.get((device.node, device.name), device)
        if before.type != device.type and to_generic_type(before.type) == to_generic_type(device.type):
            # Only the node's labels have changed, and the running plan still needs the profiles of its type.
            devices[before.node, before.type] = replace(before, name=before.type)
        devices[device.node, device.name] = device
    return tuple(devices.values())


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
        namespaces = set()
        for namespace, profiles in cluster.profiles.items():
            if any(lacks_row_size(profile.document) for profile in profiles):
                namespaces.add(namespace)
        existing = [record for record in cluster.state.ensembles.values() if record.namespace in namespaces]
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
    found: dict[ProfileKey, MissingProfile] = {}
    for member in spec.members:
        digest = digests.get(member.name)
        keys = _list_profile_keys(spec, member, digest or member.model.uri, devices, pairs)
        lacking = keys
        if digest is not None:
            lacking = [key for key in keys if not _has_usable_profile(table, key, member)]
        for key in lacking:
            name = make_profiling_name(key, hash_profiling_inputs(spec, member))
            missing = MissingProfile(key, member.name, None, pod=name, is_essential=len(lacking) == len(keys))
            found.setdefault(key, _add_pod_state(missing, cluster, namespace))
    return tuple(found.values())


def _list_profile_keys(
    spec: EnsembleSpec, member: MemberSpec, model: str, devices: Iterable[Device], pairs: Container[str]
) -> list[ProfileKey]:
    kinds = spec.get_device_kinds(member)
    usable = [device for device in devices if device.kind in kinds]
    precision = member.precision.value
    keys: list[ProfileKey] = [(model, device.type, precision, None) for device in usable]
    if member.partition is not None:
        keys += [(model, type_, precision, member.partition) for type_ in possible_pair_types(usable) if type_ in pairs]
    return keys


def _has_usable_profile(table: ProfileTable, key: ProfileKey, member: MemberSpec) -> bool:
    profile = table.get(*key)
    return profile is not None and any(point.batch_size in member.batch_sizes for point in profile.points)


def _add_pod_state(missing: MissingProfile, cluster: ClusterIndex, namespace: str) -> MissingProfile:
    missing = replace(missing, last_error=cluster.profiling_failures.get(namespace, {}).get(missing.pod))
    pod = cluster.managed_pods.get(namespace, {}).get(missing.pod)
    if pod is None:
        return missing
    if is_unscheduled(pod.devices) and pod.reason == "Unschedulable":
        return replace(missing, measuring=True, problem=f"NoDeviceToMeasureOn: {pod.problem}")
    pool = awaited_pool(pod)
    return replace(missing, measuring=True, problem=pod.problem if pool is None else None, awaited_pool=pool)


def list_free_pair_types(left: Ledger, constraints: NodeConstraints) -> set[str]:
    """Return the types of the pairs that are free on existing nodes, leaving a host core for the GPU."""
    types: set[str] = set()
    host_millis = MILLIS if DeviceKind.GPU in constraints.kinds else 0
    for name, node in left.nodes.items():
        if node.pool is not None or explain_unschedulable(node, constraints) is not None:
            continue
        free = left.count_free(name, constraints, host_millis, GPU_PROFILER_BYTES)
        gpu_types = [kind.type for kind in free if kind.kind is not DeviceKind.CPU]
        for cores in (kind for kind in free if kind.kind is DeviceKind.CPU):
            types.update(pair_type(gpu_type, cores.type) for gpu_type in gpu_types)
            if not gpu_types and free[cores] >= 2:
                types.add(pair_type(cores.type, cores.type))
    return types


def should_wait_for_profiles(
    needed: Sequence[MissingProfile], offer: AvailableDevices, *, is_stalled: bool, can_replan: bool
) -> bool:
    """Return whether a new ensemble waits for more profiles, instead of starting with those that it has.

    It starts once all members are profiled on one device type. While other profiles are being measured, it waits for
    a GPU instead of a CPU and for a pair, and for all of them if it could not move later.
    """
    pending = [profile.device_type for profile in needed if profile.last_error is None]
    if not pending:
        return False
    if any(profile.is_essential for profile in needed):
        return True
    if is_stalled:
        return False
    if not can_replan or any(map(is_pair, pending)):
        return True
    complete = {device.type for device in offer.kinds} - {profile.device_type for profile in needed}
    awaits_gpu = not all(map(is_cpu_type, pending))
    return all(map(is_cpu_type, complete)) if awaits_gpu else not complete


def is_servable(spec: EnsembleSpec, offer: AvailableDevices) -> bool:
    """Return whether every member can run on a device of an existing node."""
    offered = {device.kind for device in offer.kinds}
    return all(offered.intersection(spec.get_device_kinds(member)) for member in spec.members)


def profiles_for_scale_up(
    offer: AvailableDevices, find_missing: _FindMissing, dry_types: Container[str], *, waiting: bool
) -> tuple[MissingProfile, ...]:
    """Return the profiles to measure on planned nodes. Each costs a node, so take one type at a time, cheapest first.

    Args:
        dry_types: The types whose pools have all failed to scale up. They come last.
        waiting: Whether the ensemble fits on none of the profiled types, so that the next type is tried.
    """
    missing_by_type = {device.type: find_missing((device,)) for device in offer.ahead}

    def rank_type(device: Device) -> tuple[bool, bool, float, str]:
        # A pod keeps waiting for its pool, even when a cheaper pool is due for another attempt.
        has_pod = any(missing.measuring for missing in missing_by_type[device.type])
        return device.type in dry_types, not has_pod, device.price, device.type

    failed: tuple[MissingProfile, ...] = ()
    for device in sorted(offer.ahead, key=rank_type):
        found = missing_by_type[device.type]
        if any(missing.last_error is None for missing in found):
            return found
        if not found and not waiting:
            return ()
        failed += found
    return failed


def select_extensible_profiles(documents: Sequence[ModelProfile]) -> ProfileTable:
    """Return the measured profiles, except those whose architecture or layers a user has stated."""
    measured = parse_model_profiles(document for document in documents if is_measured(document))
    written = parse_model_profiles(document for document in documents if not is_measured(document))
    stated = {key for key, profile in written.profiles.items() if profile.architecture or profile.layers}
    return ProfileTable({key: profile for key, profile in measured.profiles.items() if key not in stated})


def find_incomplete_profiles(
    spec: EnsembleSpec,
    digests: Mapping[str, str],
    devices: tuple[Device, ...],
    known: ProfileTable,
    cluster: ClusterIndex,
    namespace: str,
) -> tuple[MissingProfile, ...]:
    """Return the profiles whose fusion costs or layers should be measured in the background.

    `known` holds the namespace's extensible profiles. See `find_missing_profiles` for the other arguments.
    """
    if not known.profiles:
        return ()
    failures, pods = cluster.profiling_failures.get(namespace, {}), cluster.managed_pods.get(namespace, {})
    found = []
    for key in add_missing_parts(spec, digests, devices, (), known):
        selected = (member for member in spec.members if digests[member.name] == key.digest)
        member = next(member for member in selected if member.precision == key.precision)
        name = make_profiling_name(key.key, hash_profiling_inputs(spec, member))
        one = MissingProfile(key.key, member.name, None, failures.get(name), name in pods, pod=name, known=key.known)
        stored = known.get(*key.key)
        found.append(replace(one, known_type=stored.device_type if stored else None, needs_layers=key.needs_layers))
    return tuple(found)


def add_estimates(table: ProfileTable, estimates: Mapping[str, str]) -> ProfileTable:
    """Fill in the missing profiles of each digest in `estimates` from those of the digest that it maps to."""
    guessed = {}
    for new, old in estimates.items():
        for (digest, device_type, precision, partition), profile in table.profiles.items():
            if digest != old:
                continue
            key = (new, device_type, precision, partition)
            if key not in table.profiles:
                guessed[key] = replace(profile, digest=new)
    return replace(table, profiles={**table.profiles, **guessed}) if guessed else table


def _choose_stand_in(digest: str, serving: RolloutDecision, measured: ProfileTable) -> str:
    """Return a serving model's digest, or that of its own stand-in if some device type still depends on that."""

    def list_types(wanted: str) -> set[str]:
        return {device_type for profiled, device_type, _, _ in measured.profiles if profiled == wanted}

    earlier = serving.state.estimates.get(digest, digest)
    return digest if list_types(digest) >= list_types(earlier) else earlier


def add_candidate_profiles(
    candidate: Candidate, serving: RolloutDecision, estimated: Iterable[str], measured: ProfileTable
) -> Candidate:
    """Return the candidate with the profiles of its new models, and with stand-ins for the `estimated` members."""
    estimates = {}
    for name in estimated:
        old = serving.digests[name]
        if old != candidate.digests[name]:
            estimates[candidate.digests[name]] = _choose_stand_in(old, serving, measured)
    changed = [m for m in candidate.spec.members if candidate.digests[m.name] != serving.digests[m.name]]
    profiles = {}
    for member in changed:
        for (digest, device_type, precision, _), profile in measured.profiles.items():
            if digest == candidate.digests[member.name] and precision == member.precision.value:
                profiles[member.name, device_type] = profile
    return replace(candidate, profiles=profiles, estimates=estimates)
