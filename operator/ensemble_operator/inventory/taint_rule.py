"""The record of a DeviceTaintRule: taints that an administrator puts on published devices."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from ensemble_operator.inventory.claim_record import DeviceId


@dataclass(frozen=True, slots=True)
class TaintRule:
    """A taint, and the devices that it is for."""

    driver: str | None
    pool: str | None
    device: str | None
    effect: str

    def covers(self, device: DeviceId) -> bool:
        """Whether a device has the taint; what is not stated fits all."""
        wanted = (self.driver, self.pool, self.device)
        return all(want in (None, there) for want, there in zip(wanted, device, strict=True))


def parse_taint_rule(body: Mapping[str, Any]) -> TaintRule | None:
    """Read a DeviceTaintRule as the API server gives it; None where it is for no device: an empty selector fits all."""
    selector = body["spec"].get("deviceSelector")
    if selector is None:
        return None
    return TaintRule(
        selector.get("driver"), selector.get("pool"), selector.get("device"), body["spec"]["taint"]["effect"]
    )
