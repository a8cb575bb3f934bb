"""Finds the parts of stored profiles that an ensemble needs, and that have not been measured.

A profile belongs to a model file, but its fusion costs and its layers may have been left out: the ensemble that was
profiled had no use for them, or an earlier release wrote it. A measurement that finds nothing is recorded too, so each
part is requested once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import product

from ensemble_operator.api.ensemble import EnsembleSpec, MemberSpec
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.fusion import can_be_fused
from ensemble_operator.manifests.shared_layers import has_sharing_candidates
from ensemble_operator.profiles.profile import Profile
from ensemble_operator.profiles.table import ProfileRequest, ProfileTable
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.config.fusion import can_gain_from_fusion, can_gain_from_summing


def add_missing_parts(
    spec: EnsembleSpec,
    digests: Mapping[str, str],
    devices: Sequence[Device],
    missing: Iterable[ProfileRequest],
    measured: ProfileTable,
    *,
    may_share: Callable[[EnsembleSpec, MemberSpec], bool] = has_sharing_candidates,
) -> tuple[ProfileRequest, ...]:
    """Extend the missing profiles with requests for the fusion costs and layers that stored profiles lack.

    Args:
        digests: The model digest of each member.
        devices: The devices that the ensemble may use.
        missing: The profile points that planning needs.
        measured: Measured profiles only. Profiles that users wrote are never extended.
        may_share: Returns whether a member's layers are worth measuring.
    """
    wanted = {want.key: want for want in missing}
    kinds = {device.type: device.kind for device in devices}
    for member, (type_, kind) in product(spec.members, kinds.items()):
        want = ProfileRequest(digests[member.name], type_, member.precision.value, ())
        want = wanted.get(want.key, want)
        profile = measured.get(*want.key)
        if profile is None or kind not in spec.get_device_kinds(member):
            continue

        lacks_costs = _has_unmeasured_costs(member, profile) and _can_gain(spec, kind, profile)
        lacks_layers = not (profile.layers or profile.has_no_layers)
        if lacks_layers and may_share(spec, member):
            wanted[want.key] = replace(want, known=profile.points, needs_layers=True)
        elif (lacks_costs or want.batch_sizes) and can_be_fused(spec, member, kind):
            wanted[want.key] = replace(want, known=profile.points)
    return tuple(wanted.values())


def _has_unmeasured_costs(member: MemberSpec, profile: Profile) -> bool:
    """Return whether fusion was never tried at one of the member's batch sizes."""
    if profile.architecture is None:
        return True
    if not any(point.further_seconds for point in profile.points):
        return False  # the model cannot be fused at any size
    allowed = [point for point in profile.points if point.batch_size in member.batch_sizes]
    return not all(point.further_seconds or point.is_unfusable for point in allowed)


def _can_gain(spec: EnsembleSpec, kind: DeviceKind, profile: Profile) -> bool:
    """Return whether the runtime reports fusion costs for a member of this speed."""
    if can_gain_from_fusion(kind, profile.points[0].seconds):
        return True
    row_seconds = min(point.seconds / point.batch_size for point in profile.points)
    return can_gain_from_summing(spec.combination.to_member_outputs(spec.outputs), row_seconds)
