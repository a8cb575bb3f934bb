"""Computes the devices that an ensemble holds, their price and their load, for the metrics. No I/O."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence

from ensemble_operator.controller.kube.records import ManagedPod
from ensemble_operator.controller.metrics import DeviceUsage
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.prices import NodePrices
from ensemble_operator.manifests import labels
from ensemble_operator.planner import Plan


def compute_usage(
    pods: Iterable[ManagedPod], plans: Mapping[int, Plan], rates: Mapping[str, float], prices: Mapping[str, NodePrices]
) -> list[DeviceUsage]:
    """Return an ensemble's usage of each device type. Pods count from their scheduling until they have ended.

    Args:
        plans: By replica index.
        rates: The observed rows per second, by the UID of a head pod.
        prices: By node, if known.
    """
    usages: dict[str, DeviceUsage] = {}
    for replica in _group_replicas(pods):
        devices = [device for pod in replica for device in pod.devices]
        for device in devices:
            usage = usages.setdefault(device.type, DeviceUsage(device.type, device.kind.value))
            _add_device(usage, device, prices.get(device.node))

        head = next((pod for pod in replica if pod.is_head and pod.is_available), None)
        if head is None:
            continue
        # A row passes through all types of its replica. Dividing it among them keeps sums over the types right.
        for type_, count in Counter(device.type for device in devices).items():
            _add_load(usages[type_], count / len(devices), plans.get(head.replica), rates.get(head.uid))
    return list(usages.values())


def _group_replicas(pods: Iterable[ManagedPod]) -> Iterable[Sequence[ManagedPod]]:
    """Group the pods that hold devices. A replica and its successor are separate groups."""
    replicas: dict[object, list[ManagedPod]] = defaultdict(list)
    for pod in pods:
        if pod.node and not pod.has_ended:
            replicas[pod.replica, pod.revision, pod.labels.get(labels.PLAN)].append(pod)
    return replicas.values()


def _add_device(usage: DeviceUsage, device: Device, prices: NodePrices | None) -> None:
    usage.devices += device.fraction
    if prices is None or usage.price is None:
        usage.price = None  # a partial sum would understate the cost
    else:
        usage.price += prices.compute_price(device)


def _add_load(usage: DeviceUsage, fraction: float, plan: Plan | None, rate: float | None) -> None:
    if plan is not None:
        usage.capacity = (usage.capacity or 0.0) + fraction * plan.throughput
    if rate is not None:
        usage.rate = (usage.rate or 0.0) + fraction * rate
