"""Divides the hourly price of a node among its devices."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from ensemble_operator.inventory.cpu import MILLIS, count_cores
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.node import Node
from ensemble_runtime.config import DeviceKind


@dataclass(frozen=True, slots=True)
class NodePrices:
    """The hourly prices of one GPU and of one core. The price of a GPU node is attributed to its GPUs."""

    gpu: float = 0.0
    core: float = 0.0

    def compute_price(self, device: Device) -> float:
        """Return the hourly price of a device of this node, or of a share of one."""
        if device.kind is DeviceKind.GPU:
            return self.gpu * device.fraction
        return self.core * count_cores(device)


def compute_node_prices(nodes: Iterable[Node]) -> dict[str, NodePrices]:
    """Return the prices by node, for the nodes whose pool has one."""
    prices = {}
    for node in nodes:
        if node.price is None:
            continue
        if node.total_gpus:
            prices[node.name] = NodePrices(gpu=node.price / node.total_gpus)
        elif node.cpu_millis:
            prices[node.name] = NodePrices(core=node.price * MILLIS / node.cpu_millis)
    return prices
