"""The record of a ResourceClaim: its allocated devices."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from ensemble_operator.inventory.pod_record import MANAGED_BY, MANAGER

DeviceId = tuple[str, str, str]
"""Driver, pool and name of a published device."""


@dataclass(frozen=True, slots=True)
class ClaimUsage:
    """A claim that has devices."""

    namespace: str
    name: str
    ours: bool
    devices: frozenset[DeviceId]


def parse_claim_usage(claim: Mapping[str, Any]) -> ClaimUsage | None:
    """The devices of a ResourceClaim; None where it has none. Administrators' access reserves no device."""
    metadata = claim["metadata"]
    allocation = (claim.get("status") or {}).get("allocation") or {}
    results = (allocation.get("devices") or {}).get("results") or ()
    devices = frozenset((r["driver"], r["pool"], r["device"]) for r in results if not r.get("adminAccess"))
    if not devices:
        return None
    ours = (metadata.get("labels") or {}).get(MANAGED_BY) == MANAGER
    return ClaimUsage(metadata.get("namespace") or "", metadata["name"], ours, devices)


def collect_foreign_devices(claims: Iterable[ClaimUsage]) -> frozenset[DeviceId]:
    """The devices that claims of others have."""
    return frozenset(device for claim in claims if not claim.ours for device in claim.devices)
