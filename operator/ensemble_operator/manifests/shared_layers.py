"""Finds the members that can be fused because they have layers in common, such as a frozen backbone."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import combinations

from ensemble_operator.api.ensemble import EnsembleSpec, MemberSpec
from ensemble_operator.planner import PlanMember
from ensemble_operator.planner.variants.fusion_groups import fuse_members
from ensemble_operator.planner.variants.shared_layers import find_deepest_layer
from ensemble_runtime.config import OutputKind

_MIN_SHARED_TIME = 0.1
"""A smaller fraction does not make up for holding all members on each of their devices."""

_Group = tuple[str, ...]


def list_sharing_candidates(spec: EnsembleSpec, member: MemberSpec) -> list[MemberSpec]:
    """Return the other members with which the settings allow a member to share layers."""
    if not (_allows_sharing(spec) and _is_eligible(member)):
        return []
    others = (other for other in spec.members if other.name != member.name and _is_eligible(other))
    return [other for other in others if _get_sharing_key(spec, other) == _get_sharing_key(spec, member)]


def has_sharing_candidates(spec: EnsembleSpec, member: MemberSpec) -> bool:
    """Return whether the settings allow a member to share layers with any other."""
    return bool(list_sharing_candidates(spec, member))


def add_sharing_groups(
    spec: EnsembleSpec,
    members: Sequence[PlanMember],
    architectures: Sequence[_Group],
    *,
    is_enabled: bool,
) -> tuple[tuple[PlanMember, ...], tuple[_Group, ...]]:
    """Return the members with only the fusion costs that apply to them, and all groups that the planner may fuse.

    Args:
        members: The spec's members with their profiles.
        architectures: The groups that may be fused because of their architecture. Each stays as it is, unless sharing
            layers is faster.
    """
    is_possible = is_enabled and _allows_sharing(spec)
    sharing = _find_sharing_groups(spec, members, architectures) if is_possible else ()
    return _keep_one_fusion_cost(members, sharing), (*_remove_sharing_members(architectures, sharing), *sharing)


def _find_sharing_groups(
    spec: EnsembleSpec, members: Sequence[PlanMember], architectures: Sequence[_Group]
) -> tuple[_Group, ...]:
    alike: dict[object, list[PlanMember]] = {}
    for settings, member in zip(spec.members, members, strict=True):
        has_layers = any(profile.layers for profile in member.profiles.values())
        if has_layers and _is_eligible(settings):
            alike.setdefault(_get_sharing_key(spec, settings), []).append(member)
    groups = []
    for candidates in alike.values():
        for group in _group_connected(candidates):
            names = tuple(member.name for member in group)
            rivals = [rival for rival in architectures if not set(rival).isdisjoint(names)]
            if not rivals or _is_sharing_faster(members, names, rivals):
                groups.append(names)
    return tuple(groups)


def _remove_sharing_members(architectures: Sequence[_Group], sharing: Sequence[_Group]) -> list[_Group]:
    """Return what remains of the groups of one architecture without the members that share layers."""
    taken = {name for group in sharing for name in group}
    remaining = (tuple(name for name in group if name not in taken) for group in architectures)
    return [group for group in remaining if len(group) > 1]


def _keep_one_fusion_cost(members: Sequence[PlanMember], sharing: Sequence[_Group]) -> tuple[PlanMember, ...]:
    """Keep only the layers of sharing members, and only `further_seconds` of the others.

    The planner may split a group, and then derives the kind and the cost of the parts from the profiles alone.
    """
    names = {name for group in sharing for name in group}
    return tuple(_drop_stacking_cost(member) if member.name in names else _drop_layers(member) for member in members)


def _drop_layers(member: PlanMember) -> PlanMember:
    profiles = {type_: replace(profile, layers=(), has_no_layers=False) for type_, profile in member.profiles.items()}
    return replace(member, profiles=profiles)


def _drop_stacking_cost(member: PlanMember) -> PlanMember:
    profiles = {}
    for type_, profile in member.profiles.items():
        points = tuple(replace(point, further_seconds=0.0) for point in profile.points)
        profiles[type_] = replace(profile, points=points)
    return replace(member, profiles=profiles)


def _allows_sharing(spec: EnsembleSpec) -> bool:
    is_partitioned = any(member.partition is not None for member in spec.members)
    has_detectors = any(output.kind is OutputKind.DETECTION for output in spec.outputs)
    crops_outputs = any(tensor.padding_of for tensor in spec.inputs)
    return not (is_partitioned or has_detectors or crops_outputs)


def _is_eligible(member: MemberSpec) -> bool:
    return member.fuse and member.can_share_layers and not member.shadow


def _get_sharing_key(spec: EnsembleSpec, member: MemberSpec) -> tuple[object, ...]:
    stages = spec.combination.cascade.stages if spec.combination.cascade is not None else ()
    stage = next((index for index, names in enumerate(stages) if member.name in names), None)
    # A profile belongs to a file, so it does not show which of several inputs a member passes to which layer.
    wiring = tuple(sorted(member.inputs.items())) if len(spec.inputs) > 1 else ()
    return *member.sharing_key, member.batch_sizes, member.device_kinds, stage, wiring


def _group_connected(members: Sequence[PlanMember]) -> list[list[PlanMember]]:
    """Return the groups in which each member shares enough layers with another one."""
    labels = {member.name: member.name for member in members}
    for first, second in combinations(members, 2):
        kept, replaced = labels[first.name], labels[second.name]
        if kept != replaced and _has_shared_layers(first, second):
            labels = {name: kept if label == replaced else label for name, label in labels.items()}
    groups: dict[str, list[PlanMember]] = {}
    for member in members:
        groups.setdefault(labels[member.name], []).append(member)
    return [group for group in groups.values() if len(group) > 1]


def _has_shared_layers(first: PlanMember, second: PlanMember) -> bool:
    for type_ in first.profiles.keys() & second.profiles.keys():
        digests = {layer.digest for layer in first.profiles[type_].layers}
        if find_deepest_layer(second.profiles[type_], digests).time >= _MIN_SHARED_TIME:
            return True
    return False


def _is_sharing_faster(members: Sequence[PlanMember], sharing: _Group, architectures: Sequence[_Group]) -> bool:
    """Return whether a sharing group saves more time than the groups of one architecture that it would break up."""
    remaining = _remove_sharing_members(architectures, [sharing])
    with_sharing = _estimate_saved_seconds(_keep_one_fusion_cost(members, [sharing]), [sharing, *remaining])
    return with_sharing > _estimate_saved_seconds(_keep_one_fusion_cost(members, []), architectures)


def _estimate_saved_seconds(members: Sequence[PlanMember], groups: Sequence[_Group]) -> float:
    """Return the seconds per row that fusion saves at the largest batch size, summed over the device types."""
    saved = 0.0
    for names in groups:
        group = [member for member in members if member.name in names]
        fold = fuse_members(group)
        if fold is None:
            continue
        for type_, profile in fold.profiles.items():
            fused = profile.points[-1]
            separate = (member.profiles[type_].at(fused.batch_size) for member in group)
            saved += (sum(point.seconds for point in separate if point) - fused.seconds) / fused.batch_size
    return saved
