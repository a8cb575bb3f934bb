"""Devices that are available to ensembles, computed once for those of equal terms."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.controller.copy_placement import sample_devices
from ensemble_operator.controller.decision import DeviceSupply
from ensemble_operator.controller.ledger import Ledger
from ensemble_operator.inventory.constraints import NodeConstraints, explain_unschedulable
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.local import build_simulated_devices
from ensemble_operator.inventory.node import Inventory


@dataclass(frozen=True, slots=True)
class AvailableDevices:
    """The devices on offer to ensembles of the same terms."""

    kinds: tuple[Device, ...]
    """One device of each kind that is there."""
    supply: DeviceSupply
    ahead: tuple[Device, ...] = ()
    """One device of each type that only nodes to come have."""


class DeviceCatalog:
    """The devices on offer to each ensemble, in one round of decisions."""

    def __init__(self, inventory: Inventory, everything: Ledger, held: Iterable[Device]) -> None:
        """Nothing is looked up yet.

        Args:
            inventory: What the cluster has.
            everything: The same as a ledger from which nothing is taken.
            held: The devices of our pods.
        """
        self._inventory, self._everything, self._held = inventory, everything, tuple(held)
        self._there = Inventory(tuple(node for node in inventory.nodes if node.pool is None))
        self._coming = Inventory(tuple(node for node in inventory.nodes if node.pool is not None))
        self._known: dict[object, AvailableDevices] = {}

    def of(self, spec: EnsembleSpec, terms: NodeConstraints) -> AvailableDevices:
        """The devices on offer to an ensemble."""
        if spec.devices.simulated:
            devices = build_simulated_devices(spec.devices.simulated)
            return AvailableDevices(
                devices, DeviceSupply(len(devices), len(devices), tuple(sorted({d.source for d in devices})))
            )
        if terms.key not in self._known:
            self._known[terms.key] = self._found(terms)
        return self._known[terms.key]

    def _found(self, terms: NodeConstraints) -> AvailableDevices:
        open_nodes = [n for n in self._inventory.nodes if n.pool is None and explain_unschedulable(n, terms) is None]
        kinds = tuple(sample_devices(self._there, terms, self._everything))
        count = sum(self._everything.kinds(node.name, terms).total() for node in open_nodes)
        types, names = {device.type for device in kinds}, {node.name for node in open_nodes}
        used = {(d.node, d.name) for d in self._held if d.type in types and d.node in names}
        supply = DeviceSupply(count, max(0, count - len(used)), tuple(sorted({d.source for d in kinds})))
        ahead = {
            device.type: device
            for device in sample_devices(self._coming, terms, self._everything)
            if device.type not in types
        }
        return AvailableDevices(kinds, supply, tuple(ahead.values()))
