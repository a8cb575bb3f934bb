"""Finds the members that can be fused: those with the same architecture and serving settings."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from statistics import median

from ensemble_operator.api.ensemble import EnsembleSpec, MemberSpec
from ensemble_operator.inventory.device import Device
from ensemble_operator.planner import PlanMember
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_operator.profiles.table import ProfileTable
from ensemble_runtime.config import Combination, DeviceKind, Hosting, OutputKind, TensorSpec
from ensemble_runtime.config.capacity.sizes import can_share_gpu_process
from ensemble_runtime.config.combining.stacking import is_stacked
from ensemble_runtime.config.fusion import (
    can_gain_from_fusion,
    can_sum_outputs,
    estimate_combining_seconds,
    has_large_outputs,
)
from ensemble_runtime.config.transforms.spec import keeps_outputs, list_module_members

_FUSION_DEVICE_KINDS = {DeviceKind.CPU, DeviceKind.GPU}
"""Device kinds that support fused groups."""
_MAX_TIMING_NOISE = 3
"""Latencies that differ by more than this factor are a real difference, not measurement noise."""


def can_be_fused(spec: EnsembleSpec, member: MemberSpec, kind: DeviceKind) -> bool:
    """Return whether the member is a candidate for fusion on this device kind, so that fusion must be profiled."""
    if kind not in spec.get_device_kinds(member):
        return False
    if any(other.partition is not None for other in spec.members):
        return False  # partitioned ensembles are planned on device pairs
    if any(output.kind is OutputKind.DETECTION for output in spec.outputs):
        return False  # each detector has its own decoder
    if kind is DeviceKind.GPU and not has_single_gpu_process(spec):
        return False
    if kind is DeviceKind.GPU and member.name in list_module_members(spec):
        return False  # modules with equal arguments run side by side anyway
    alike = sum(
        _allows_fusion(other, kind) and _get_fusion_key(other) == _get_fusion_key(member) for other in spec.members
    )
    return _allows_fusion(member, kind) and alike > 1


def has_single_gpu_process(spec: EnsembleSpec) -> bool:
    """Return whether the members on one GPU run in one process that uploads the inputs once."""
    fixed = all(tensor.fixed for tensor in (*spec.inputs, *spec.outputs))
    return fixed and spec.serving.hosting is not Hosting.ISOLATED and can_share_gpu_process(spec.members)


def is_fused_only_to_sum(outputs: Sequence[TensorSpec], kind: DeviceKind, profile: Profile) -> bool:
    """Return whether a member is too large to compute faster when fused, so that only its summed outputs can gain."""
    return has_large_outputs(outputs) and not can_gain_from_fusion(kind, profile.points[0].seconds)


def estimate_combiner_rate(
    spec: EnsembleSpec, members: Sequence[PlanMember], devices: Sequence[Device]
) -> float | None:
    """Return `Problem.combiner_rate`, if transforms split each item into rows whose outputs are worth summing."""
    if not spec.transforms or keeps_outputs(spec):
        return None
    kinds = {device.type: device.kind for device in devices}
    for member in members:
        for type_, profile in member.profiles.items():
            if profile.architecture and is_fused_only_to_sum(spec.outputs, kinds[type_], profile):
                return 1 / (len(members) * estimate_combining_seconds(spec.outputs))
    return None


def find_fusion_groups(
    spec: EnsembleSpec, digests: Mapping[str, str], devices: Sequence[Device], profiles: ProfileTable
) -> tuple[tuple[str, ...], ...]:
    """Return the groups of members that the planner may fuse, in manifest order.

    Args:
        digests: The model digest of each member.
        devices: The devices that the ensemble may use.
        profiles: The profiles, which record each member's architecture.
    """
    cascade = spec.combination.cascade
    types = {device.type: device.kind for device in devices}
    groups: dict[object, list[str]] = {}
    for member in spec.members:
        architecture = _find_architecture(spec, member, digests[member.name], types, profiles)
        if architecture is not None:
            stages = cascade.stages if cascade is not None else ()
            stage = next((i for i, names in enumerate(stages) if member.name in names), None)
            groups.setdefault((architecture, stage, *_get_fusion_key(member)), []).append(member.name)
    return tuple(tuple(names) for names in groups.values() if len(names) > 1)


def _find_architecture(
    spec: EnsembleSpec, member: MemberSpec, digest: str, kinds: Mapping[str, DeviceKind], profiles: ProfileTable
) -> str | None:
    """Return a member's architecture, if it can gain from fusion on one of these device types."""
    for type_, kind in kinds.items():
        profile = profiles.get(digest, type_, member.precision.value)
        if profile is None or not profile.architecture or not can_be_fused(spec, member, kind):
            continue
        if not is_fused_only_to_sum(spec.outputs, kind, profile) or _needs_only_sums(spec):
            return profile.architecture
    return None


def _needs_only_sums(spec: EnsembleSpec) -> bool:
    """Return whether the ensemble can serve without the outputs of single members."""
    # A row for one member, as in a patch cascade, would run its whole group.
    names_members = any(transform.parse_options().names_members for transform in spec.transforms or ())
    return can_sum_outputs(spec.outputs, spec.combination) and not names_members and not is_stacked(spec.inputs)


def equalize_latencies(members: Sequence[PlanMember], folds: Iterable[Sequence[str]]) -> tuple[PlanMember, ...]:
    """Give the members of each fusion group their median latency, unless one is much more expensive.

    Their profiles differ only by noise, except for forests with more trees. Without this step the planner would pick
    the luckiest batch size of each unfused member, and the fused group, which has one batch size, would appear slower.
    """
    equalized = {}
    for names in folds:
        group = [member for member in members if member.name in names]
        for member in group:
            profiles = {
                type_: replace(own, points=tuple(_use_median_latency(point, type_, group) for point in own.points))
                for type_, own in member.profiles.items()
            }
            equalized[member.name] = replace(member, profiles=profiles)
    return tuple(equalized.get(member.name, member) for member in members)


def _use_median_latency(point: Point, type_: str, members: Sequence[PlanMember]) -> Point:
    """Return the point with the median latency of the members that are about as fast."""
    profiles = (member.profiles[type_] for member in members if type_ in member.profiles)
    points = (known for profile in profiles if (known := profile.at(point.batch_size)))
    found = [p for p in points if point.seconds / _MAX_TIMING_NOISE < p.seconds < point.seconds * _MAX_TIMING_NOISE]
    seconds = median(known.seconds for known in found)
    if not point.further_seconds:
        return replace(point, seconds=seconds)
    further = median(known.further_seconds / known.seconds for known in found if known.further_seconds)
    return replace(point, seconds=seconds, further_seconds=further * seconds)


def split_groups_by_stage(folds: Sequence[Sequence[str]], combination: Combination) -> tuple[tuple[str, ...], ...]:
    """Split fusion groups along the cascade stages, which may have been derived from the same plan."""
    stages = combination.cascade.stages if combination.cascade is not None else ()
    staged = {name: stage for stage, names in enumerate(stages) for name in names}
    parts: dict[tuple[int, int | None], list[str]] = {}
    for i, fold in enumerate(folds):
        for name in fold:
            parts.setdefault((i, staged.get(name)), []).append(name)
    return tuple(tuple(names) for names in parts.values() if len(names) > 1)


def _allows_fusion(member: MemberSpec, kind: DeviceKind) -> bool:
    if kind is DeviceKind.GPU and member.prepare is not None:
        return False  # on a GPU, preprocessing is already shared between members
    if kind is DeviceKind.GPU and member.returns is not None:
        return False  # the fused model of a GPU has all inputs and outputs
    is_eligible = member.fuse and member.can_fuse and not member.shadow
    return is_eligible and kind in _FUSION_DEVICE_KINDS and kind in member.device_kinds


def _get_fusion_key(member: MemberSpec) -> tuple[object, ...]:
    """Return the settings that all members of a fused group must share."""
    return *member.fusion_key, member.batch_sizes, member.device_kinds
