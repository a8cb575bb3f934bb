"""Lists the profiles of an ensemble's members on this machine, and converts them to ModelProfile documents."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from ensemble_operator.api.ensemble import API_VERSION
from ensemble_operator.planner.variants.partitioning import pair_types
from ensemble_operator.profiles.profile import Profile
from ensemble_operator.profiles.table import dump_profile_spec
from ensemblectl.running.local.planning import PlanningInput
from ensemblectl.running.local.profile_store import read_cpu_model


def list_member_profiles(prepared: PlanningInput) -> Iterator[tuple[str, Profile]]:
    """Yield each member's name with its profile for each type of local device."""
    types = dict.fromkeys((*(device.type for device in prepared.devices), *pair_types(prepared.devices)))
    for member in prepared.ensemble.spec.members:
        for device_type in types:
            digest = prepared.digests[member.name]
            if profile := prepared.profiles.get(digest, device_type, member.precision.value, member.partition):
                yield member.name, profile


def build_profile_document(name: str, profile: Profile, prepared: PlanningInput) -> dict[str, Any]:
    """Build a ModelProfile document. A CPU profile is annotated with the CPU model, as it is valid for no other."""
    metadata: dict[str, Any] = {
        "name": f"{name}-{profile.device_type}-{profile.precision}".lower().replace(".", "-").replace(":", "-")[:63]
    }
    if "cpu-" in profile.device_type:
        metadata["annotations"] = {"ensembles.dev/cpu": read_cpu_model()}
    spec = dump_profile_spec(profile, prepared.row_bytes)
    for (device_type, one, other), factor in prepared.profiles.interference.items():
        if (device_type, one) == (profile.device_type, profile.digest):
            spec.setdefault("interference", []).append({"sha256": other, "factor": factor})
    return {"apiVersion": API_VERSION, "kind": "ModelProfile", "metadata": metadata, "spec": spec}
