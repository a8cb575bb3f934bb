"""Nodes that an autoscaler is to add, and room on new ones for the pods that they were added for."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import count, islice

from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.gpu_labels import GPU
from ensemble_operator.inventory.node import InventorySource, Node, Taint
from ensemble_operator.inventory.node_record import NodeRecord
from ensemble_operator.inventory.pod_record import PodUsage
from ensemble_operator.inventory.pool import StaticPool, is_spot
from ensemble_operator.inventory.product import compute_usable_bytes, device_type
from ensemble_operator.inventory.slot_numbers import SLOTS_PER_NODE, get_planned_node_number
from ensemble_runtime.config import DeviceKind

_MAX_PLANNED_NODES = 16
"""Most nodes of a pool that are offered at a time besides those that pods wait for: the next cycle offers more."""
_MIB = 2**20


def list_planned_nodes(
    pools: Sequence[StaticPool], nodes: Iterable[NodeRecord], pods: Iterable[PodUsage], reserve_bytes: int
) -> tuple[Node, ...]:
    """The nodes that each pool can still get, and those that pods of ours wait for.

    Args:
        pools: As stated; their order gives the nodes their numbers.
        nodes: Those that are there.
        pods: What pods take.
        reserve_bytes: Memory of each GPU that is not for members.
    """
    if not pools:
        return ()
    pods = tuple(pods)
    here = Counter(pool.name for node in nodes for pool in pools if pool.owns(node.labels))
    numbers = {get_planned_node_number(device) for pod in pods for _, device in pod.holds or ()}
    awaited: dict[str, set[int]] = {pool.name: set() for pool in pools}
    for pod in pods:
        for node, device in () if pod.node else pod.holds or ():
            awaited.get(get_pool_name(node), set()).add(get_planned_node_number(device))
    found = []
    for place, pool in enumerate(pools):
        waiting = sorted(awaited[pool.name] - {0})
        left = max(0, min(_MAX_PLANNED_NODES, pool.max_nodes - here[pool.name] - len(waiting)))
        # Each pool has numbers of its own, so that none depends on how many nodes another one has.
        free = (number for number in count(place + 1, len(pools)) if number not in numbers)
        found += [_build_planned_node(pool, number, reserve_bytes) for number in (*waiting, *islice(free, left))]
    return tuple(found)


def reserve_new_nodes(
    pools: Sequence[StaticPool], nodes: Iterable[NodeRecord], pods: Iterable[PodUsage]
) -> Iterator[PodUsage]:
    """The requests of pods that wait for new nodes: these are reserved on the nodes that have come.

    The scheduler has the last word, and tells it by binding them.
    """
    pods = tuple(pods)
    waiting = [(pod, pool) for pod in pods if not pod.node and (pool := _find_awaited_pool(pod, pools)) is not None]
    if not waiting:
        return
    open_ = {node.name: node for node in nodes if node.ready and not node.cordoned}
    free = {name: Counter(node.allocatable) for name, node in open_.items()}
    for pod in pods:
        node = pod.node or next((name for name, _ in pod.holds or ()), "")
        if node in free:
            free[node].subtract(pod.requests)
    for pod, pool in sorted(waiting, key=lambda one: (one[0].namespace, one[0].name)):
        own = (name for name in sorted(open_) if pool.owns(open_[name].labels))
        came = next((name for name in own if all(free[name][r] >= n for r, n in pod.requests.items())), None)
        if came is not None:
            free[came].subtract(pod.requests)
            yield replace(pod, node=came, holds=None, broken=())


def add_pool_gpu_labels(nodes: Sequence[NodeRecord], pools: Sequence[StaticPool]) -> Sequence[NodeRecord]:
    """The nodes, with what is stated of their pool's GPUs where no label tells: clouds bring no feature discovery."""
    told = f"{GPU}.product"
    stated = [(pool, pool.gpus) for pool in pools if pool.gpus is not None]
    if not stated:
        return nodes
    found = []
    for node in nodes:
        bare = told not in node.labels and node.allocatable.get(GPU, 0) > 0
        gpus = next((gpus for pool, gpus in stated if pool.owns(node.labels)), None) if bare else None
        known = {told: gpus.type, f"{GPU}.memory": str(gpus.memory_mib)} if gpus is not None else {}
        found.append(replace(node, labels={**node.labels, **known}) if known else node)
    return found


def add_pool_prices(nodes: Iterable[Node], pools: Sequence[StaticPool]) -> tuple[Node, ...]:
    """Nodes that are there, with what is stated of the pools that they are of."""
    return tuple(_apply_pool_price(node, next((p for p in pools if p.owns(node.labels)), None)) for node in nodes)


def _apply_pool_price(node: Node, pool: StaticPool | None) -> Node:
    if pool is None:
        return replace(node, spot=True) if is_spot(node.labels) else node
    share = (pool.price or 0.0) / max(1, len(node.devices))
    devices = tuple(replace(device, price=share) for device in node.devices) if share else node.devices
    return replace(node, price=pool.price, spot=pool.spot or is_spot(node.labels), devices=devices)


def _find_awaited_pool(pod: PodUsage, pools: Iterable[StaticPool]) -> StaticPool | None:
    names = {get_pool_name(node) for node, _ in pod.holds or ()}
    return next((pool for pool in pools if pool.name in names), None)


def _make_planned_node_name(pool: str, number: int) -> str:
    """No node that is there has a slash in its name."""
    return f"{pool}/{number}"


def make_pool_wildcard(pool: str) -> str:
    """What stands for all nodes to come of a pool."""
    return f"{pool}/*"


def get_pool_name(node: str) -> str:
    """The pool of a node to come; '' of one that is there."""
    return node.rpartition("/")[0]


def _build_planned_node(pool: StaticPool, number: int, reserve_bytes: int) -> Node:
    name, awaits, first = (
        _make_planned_node_name(pool.name, number),
        tuple(sorted(pool.labels.items())),
        number * SLOTS_PER_NODE,
    )
    cpu, memory = (pool.cores or 0) * 1000, (pool.memory_mib or 0) * _MIB
    return Node(
        name=name,
        ready=True,
        devices=tuple(_build_planned_gpus(pool, name, awaits, first, reserve_bytes)),
        cpu_millis=cpu,
        memory_bytes=memory,
        cpu_free_millis=cpu,
        memory_free_bytes=memory,
        price=pool.price,
        spot=pool.spot or is_spot(pool.labels),
        taints=tuple(Taint(taint.key, taint.value, taint.effect.value) for taint in pool.taints),
        labels=pool.labels,
        source=InventorySource.STATIC,
        pool=pool.name,
        awaits=awaits,
        first_slot=first,
    )


def _build_planned_gpus(
    pool: StaticPool, node: str, awaits: tuple[tuple[str, str], ...], first: int, reserve_bytes: int
) -> Iterator[Device]:
    gpus = pool.gpus
    if gpus is None or (memory := compute_usable_bytes(gpus.memory_mib * _MIB, reserve_bytes)) <= 0:
        return
    for number in range(first, first + gpus.count):
        type_, source, price = device_type(gpus.type), InventorySource.STATIC, (pool.price or 0.0) / gpus.count
        yield Device(f"gpu{number}", node, DeviceKind.GPU, type_, memory, source=source, price=price, awaits=awaits)
