"""Builds the planner's problem from an ensemble, and applies planned cascade stages to its combination."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import product

from ensemble_operator.api.ensemble import EnsembleSpec, MemberSpec
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.fusion import equalize_latencies, estimate_combiner_rate, find_fusion_groups
from ensemble_operator.manifests.gpu_workers import require_gpu
from ensemble_operator.manifests.row_queue import build_row_queue
from ensemble_operator.manifests.shared_layers import add_sharing_groups
from ensemble_operator.manifests.transforms import add_transform_stage
from ensemble_operator.planner import OpenStages, Plan, PlanMember, Problem
from ensemble_operator.planner.variants.fusion_groups import fuse_members
from ensemble_operator.planner.variants.partitioning import pair_types, possible_pair_types
from ensemble_operator.profiles.profile import Profile
from ensemble_operator.profiles.table import ProfileRequest, ProfileTable, list_profile_types
from ensemble_runtime.config import Combination, DeviceKind, Hosting, Partition
from ensemble_runtime.config.capacity.sizes import can_share_gpu_process
from ensemble_runtime.config.combining.combination import default_stages, stage_count
from ensemble_runtime.config.transforms.spec import list_module_members
from ensemble_runtime.errors import DeviceUnavailableError, ManifestError

MIN_STAGE_RATIO = 0.001
"""The smallest fraction of rows that a member is planned for."""


def get_member_loads(spec: EnsembleSpec) -> dict[str, float]:
    """Return the fraction of rows that reaches each member, if known. Members that are absent receive all rows."""
    cascade = spec.combination.cascade
    if cascade is None or not cascade.stages or not cascade.reached:
        return {}
    loads = dict.fromkeys((member.name for member in spec.members), max(cascade.reached[-1], MIN_STAGE_RATIO))
    for stage, share in zip(cascade.stages, cascade.reached, strict=False):
        loads |= dict.fromkeys(stage, max(share, MIN_STAGE_RATIO))
    return loads


def build_open_stages(spec: EnsembleSpec) -> OpenStages | None:
    """Return the planner's input for choosing the stages, or None if they are fixed or no stage ratio is known."""
    cascade = spec.combination.cascade
    if cascade is None or cascade.stages or not cascade.reached:
        return None
    weights = tuple(member.weight for member in spec.members)
    return OpenStages(spec.combination.rule, weights, max(cascade.reached[-1], MIN_STAGE_RATIO))


def apply_planned_stages(combination: Combination, weights: Mapping[str, float], plan: Plan) -> Combination:
    """Return the combination for the runtime, with the plan's cascade stages and expected stage ratios.

    If the plan has no stages, the members run in order of cost.
    """
    cascade = combination.cascade
    if cascade is None:
        return combination
    stages, loads = cascade.stages, {member.name: member.load for member in plan.problem.members}
    known = plan.problem.open_stages is not None or any(load < 1 for load in loads.values())
    if not stages and known:
        stages = tuple(names for _, names in plan.stages)
    elif not stages:
        stages = default_stages(combination.rule, weights, plan.seconds_per_row)
    staged = {name for stage in stages for name in stage}
    firsts = (*(stage[0] for stage in stages), *([name for name in loads if name not in staged][:1]))
    reached = tuple(loads[name] for name in firsts) if known else ()
    return combination.model_copy(update={"cascade": cascade.model_copy(update={"stages": stages, "reached": reached})})


def with_stage_ratios(spec: EnsembleSpec, reached: tuple[float, ...]) -> EnsembleSpec:
    """Replace the spec's stage ratios with observed ones, unless their number does not match the stages."""
    cascade = spec.combination.cascade
    if cascade is None or len(reached) != stage_count(cascade, len(spec.members)):
        return spec
    seen = cascade.model_copy(update={"reached": reached})
    return spec.model_copy(update={"combination": spec.combination.model_copy(update={"cascade": seen})})


def select_usable_devices(spec: EnsembleSpec, devices: Sequence[Device]) -> tuple[Device, ...]:
    """Return the local devices that the ensemble may use.

    Raises:
        DeviceUnavailableError: A member has no suitable device, or the members need more than `devices.max`.
    """
    kinds = spec.devices.effective_kinds
    found = tuple(device for device in devices if device.kind in kinds)
    for i, member in enumerate(spec.members):
        if not _filter_devices(spec, member, found):
            wanted = ", ".join(kind.value for kind in kinds if kind in spec.get_device_kinds(member))
            raise DeviceUnavailableError(
                f"spec.members[{i}]: '{member.name}' may run on {wanted}; no such device is available"
            )
    return _limit_devices(spec, found)


def _limit_devices(spec: EnsembleSpec, devices: Sequence[Device]) -> tuple[Device, ...]:
    """Keep the `devices.max` most capable devices, including at least one for each member."""
    most = spec.devices.max
    if most is None or len(devices) <= most:
        return tuple(devices)
    ranked = sorted(devices, key=lambda device: (_KINDS_BY_SPEED.index(device.kind), -device.memory_bytes))
    needed = dict.fromkeys(_filter_devices(spec, member, ranked)[0].name for member in spec.members)
    if len(needed) > most:
        raise DeviceUnavailableError(f"spec.devices.max: {most}; the members' deviceKinds need {len(needed)} devices")
    chosen = list(dict.fromkeys((*needed, *(device.name for device in ranked))))[:most]
    return tuple(device for device in devices if device.name in chosen)


_KINDS_BY_SPEED = tuple(DeviceKind)
"""Device kinds, fastest first."""


def list_required_profiles(
    spec: EnsembleSpec, digests: Mapping[str, str], devices: Sequence[Device]
) -> Iterator[ProfileRequest]:
    """Yield the profiles that planning needs: each member on each device type that it may use."""
    for member in spec.members:
        for device_type in _list_device_types(spec, member, devices):
            yield ProfileRequest(digests[member.name], device_type, member.precision.value, member.batch_sizes)


def list_required_pair_profiles(
    spec: EnsembleSpec, digests: Mapping[str, str], devices: Sequence[Device]
) -> Iterator[ProfileRequest]:
    """Yield the profiles of members with `partition` on each type of device pair."""
    for member in spec.members:
        if member.partition is None:
            continue
        for device_type in pair_types(_filter_devices(spec, member, devices)):
            digest, precision = digests[member.name], member.precision.value
            yield ProfileRequest(digest, device_type, precision, member.batch_sizes, member.partition)


def build_problem(
    spec: EnsembleSpec,
    digests: Mapping[str, str],
    devices: Sequence[Device],
    profiles: ProfileTable,
    *,
    pairs: bool = False,
    folds: bool = False,
    local_cores: int | None = None,
) -> Problem:
    """Build the planner's problem.

    Args:
        digests: The model digest of each member.
        devices: The devices that the ensemble may use (see `select_usable_devices`).
        profiles: All known profiles. Batch sizes that a member does not allow are ignored.
        pairs: Whether members with `partition` may use two devices, if they have a profile for the pair.
        folds: Whether members that share layers or an architecture may be fused, if their profiles allow it.
        local_cores: The cores of this machine, for transforms. None in a cluster, where the scheduler assigns them.

    Raises:
        ManifestError: A member has no profile on any device that it may use.
    """
    require_gpu(spec, devices)
    members = []
    loads = get_member_loads(spec)
    for i, member in enumerate(spec.members):
        digest, types = digests[member.name], _list_device_types(spec, member, devices)
        whole = _select_profiles(member, digest, types, profiles)
        for device_type in whole.keys() & _find_isolated_device_types(spec, member, devices):
            points = tuple(point.one_by_one() for point in whole[device_type].points)
            whole[device_type] = replace(whole[device_type], points=points)
        split_types = possible_pair_types(_filter_devices(spec, member, devices)) if pairs and member.partition else ()
        split = _select_profiles(member, digest, split_types, profiles, member.partition)
        if not whole and not split:
            raise ManifestError(
                f"spec.members[{i}]: no profile of '{member.name}' (sha256 {digest}, {member.precision}) "
                f"on {', '.join(types)}; add a ModelProfile for it"
            )
        members.append(PlanMember(member.name, whole, split, loads.get(member.name, 1.0)))
    groups = find_fusion_groups(spec, digests, devices, profiles) if folds else ()
    equalized, objective = equalize_latencies(members, groups), spec.objective
    equalized, groups = add_sharing_groups(spec, equalized, groups, is_enabled=folds)
    fused = (fuse_members([member for member in equalized if member.name in names]) for names in groups)
    problem = Problem(
        tuple(devices),
        equalized,
        objective,
        _collect_interference(spec, digests, profiles, devices),
        node_cost=objective.node_cost,
        move_cost=objective.move_cost,
        open_stages=build_open_stages(spec),
        folds=tuple(fold for fold in fused if fold is not None),
        combiner_rate=estimate_combiner_rate(spec, members, devices) if groups else None,
    )
    problem = add_transform_stage(problem, spec, profiles, local_cores)
    return replace(problem, queue=build_row_queue(spec, problem.transform))


def _find_isolated_device_types(spec: EnsembleSpec, member: MemberSpec, devices: Sequence[Device]) -> set[str]:
    """Return the device types on which a member's cell may have its own process and one batch in flight.

    With variable shapes, that is so on a GPU up to release 0.10.0, and a plan must fit every supported runtime.
    """
    if member.name in list_module_members(spec):
        devices = [device for device in devices if device.kind is not DeviceKind.GPU]
    if spec.serving.hosting is Hosting.ISOLATED or not all(x.fixed for x in (*spec.inputs, *spec.outputs)):
        return {device.type for device in devices}
    return {
        device.type for device in devices if device.kind is DeviceKind.GPU and not can_share_gpu_process(spec.members)
    }


def _list_device_types(spec: EnsembleSpec, member: MemberSpec, devices: Sequence[Device]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(device.type for device in _filter_devices(spec, member, devices)))


def _filter_devices(spec: EnsembleSpec, member: MemberSpec, devices: Sequence[Device]) -> tuple[Device, ...]:
    kinds = spec.get_device_kinds(member)
    return tuple(device for device in devices if device.kind in kinds)


def _select_profiles(
    member: MemberSpec, digest: str, types: Iterable[str], profiles: ProfileTable, partition: Partition | None = None
) -> dict[str, Profile]:
    """Return a member's profiles by device type, with only the batch sizes that it allows."""
    selected = {}
    for device_type in types:
        profile = profiles.get(digest, device_type, member.precision.value, partition)
        if profile is None:
            continue
        points = tuple(point for point in profile.points if point.batch_size in member.batch_sizes)
        if points:
            selected[device_type] = replace(profile, points=points)
    return selected


def _collect_interference(
    spec: EnsembleSpec, digests: Mapping[str, str], profiles: ProfileTable, devices: Sequence[Device]
) -> dict[tuple[str, str, str], float]:
    types: dict[str, set[str]] = {}
    for device in devices:
        for profiled_type in list_profile_types(device.type):
            types.setdefault(profiled_type, set()).add(device.type)
    names: dict[str, list[str]] = {}
    for member in spec.members:
        names.setdefault(digests[member.name], []).append(member.name)
    factors = {}
    for (profiled_type, digest, other_digest), factor in profiles.interference.items():
        if digest not in names or other_digest not in names:
            continue
        device_types = types.get(profiled_type, (profiled_type,))
        for device_type, name, other_name in product(device_types, names[digest], names[other_digest]):
            if name != other_name:
                factors[device_type, name, other_name] = factor
    return factors
