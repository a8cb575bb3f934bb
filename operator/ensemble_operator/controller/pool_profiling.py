"""Which profiles are measured on nodes that an autoscaler adds: each costs a node, so only those that are needed."""

from __future__ import annotations

from collections.abc import Callable

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.controller.decision import MissingProfile
from ensemble_operator.controller.offers import AvailableDevices
from ensemble_operator.inventory.device import Device

_FindMissing = Callable[[tuple[Device, ...]], tuple[MissingProfile, ...]]
"""The profiles that an ensemble lacks of such devices."""


def is_servable(spec: EnsembleSpec, offer: AvailableDevices) -> bool:
    """Whether each member has a device among those that are there."""
    return all(any(device.kind in member.device_kinds for device in offer.kinds) for member in spec.members)


def profiles_for_scale_up(offer: AvailableDevices, lacking: _FindMissing, *, waits: bool) -> tuple[MissingProfile, ...]:
    """What is to be measured on nodes to come: of one type of device at a time, the cheapest first.

    Args:
        offer: The devices on offer to the ensemble.
        lacking: Tells what it lacks.
        waits: Whether it found no room with all that is known: then the next type is tried.
    """
    in_vain: tuple[MissingProfile, ...] = ()
    for device in sorted(offer.ahead, key=lambda device: (device.price, device.type)):
        found = lacking((device,))
        if any(missing.given_up is None for missing in found):
            return found
        if not found and not waits:
            return ()
        in_vain += found
    return in_vain
