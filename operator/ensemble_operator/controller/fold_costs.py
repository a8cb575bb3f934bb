"""What small members cost as folds, where their profiles lack only that: measured one at a time, and not waited for."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.profile import ModelProfile
from ensemble_operator.controller.decision import Decision, MissingProfile
from ensemble_operator.controller.missing_profiles import ProfilingDevices, profiling_pod_name
from ensemble_operator.controller.records import ManagedPod
from ensemble_operator.inventory.constraints import NodeConstraints
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.fusion import add_missing_fusion_costs
from ensemble_operator.manifests.profiling import hash_profiling_inputs, is_measured
from ensemble_operator.profiles.table import ProfileTable, parse_model_profiles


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
