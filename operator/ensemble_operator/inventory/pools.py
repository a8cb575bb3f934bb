"""Nodes that an autoscaler is to add, and room on new ones for the pods that they were added for."""

from __future__ import annotations

import hashlib
import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import count, islice

from pydantic import TypeAdapter, ValidationError

from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.gpu_labels import GPU, get_resource_name, offer_labelled_gpus
from ensemble_operator.inventory.node import InventorySource, Node, NodeRecord, Taint, compute_usable_bytes
from ensemble_operator.inventory.static import StaticGpus, StaticPool, is_spot
from ensemble_operator.inventory.usage import PodUsage
from ensemble_runtime.config import DeviceKind, Schema
from ensemble_runtime.config.base import device_type

# Numbers of slots: those of nodes to come tell which node that was to be, wherever their pod has landed.
#
# A slot keeps its name when its node comes, and no other slot of the cluster has the same: so a plan for a node to come
# is the same plan on the node that came, and the pods that serve it stay.


SLOTS_PER_NODE = 10_000
"""More than any node has of one kind: the slots of the N-th node to come have numbers from N times this on."""

_SLOT_NUMBER = re.compile(r"\d{1,9}$")


def get_planned_node_number(name: str) -> int:
    """Which node to come an anonymous slot belongs to; 0: none, its node was there."""
    found = _SLOT_NUMBER.search(name)
    return int(found[0]) // SLOTS_PER_NODE if found else 0


def get_pod_group(device: Device) -> str:
    """What the devices of one pod have in common: their node, or the node to come that they were planned on."""
    if device.uuid is not None or device.kind is DeviceKind.SIMULATED:
        return device.node
    number = get_planned_node_number(device.name)
    return f"+{number}" if number else device.node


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


# What nodes of a pool have, as seen on earlier ones: it takes precedence over what is stated.


class NodeShape(Schema):
    """What pods can have of a node."""

    gpus: StaticGpus | None = None
    cores: int
    memory_mib: int


NodeShapes = Mapping[str, NodeShape]
"""By what tells a pool as it is stated: who states it otherwise means another."""
_SHAPES = TypeAdapter(dict[str, NodeShape])


def observe_node_shapes(
    pools: Sequence[StaticPool], nodes: Iterable[NodeRecord], pods: Iterable[PodUsage], before: NodeShapes
) -> NodeShapes:
    """What is known of the pools by now.

    Args:
        pools: As stated.
        nodes: Those that are there.
        pods: What pods take; daemons take their part of every node.
        before: What was known.
    """
    if not pools:
        return {}
    daemons: dict[str, Counter[str]] = {}
    for pod in pods:
        if pod.daemon:
            daemons.setdefault(pod.node, Counter()).update(pod.requests)
    found = {key: before[key] for pool in pools if (key := _make_pool_key(pool)) in before}
    ready = [node for node in nodes if node.ready]
    for pool in pools:
        own = [_measure_node(node, daemons.get(node.name, {})) for node in ready if pool.owns(node.labels)]
        # GPUs are told of later than their node, and not at all while their plugin starts anew.
        key = _make_pool_key(pool)
        expects = pool.gpus is not None or (key in found and found[key].gpus is not None)
        whole = [shape for shape in own if shape.cores > 0 and (shape.gpus is not None or not expects)]
        if whole:
            found[key] = min(whole, key=_rank_shape)
    return found


def apply_node_shapes(pools: Iterable[StaticPool], shapes: NodeShapes) -> tuple[StaticPool, ...]:
    """The pools with what is known of their nodes; without pools of which nothing is known."""
    known = (pool.model_copy(update=dict(shapes.get(_make_pool_key(pool), ()))) for pool in pools)
    return tuple(pool for pool in known if pool.cores and pool.memory_mib)


def dump_node_shapes(shapes: NodeShapes) -> str:
    """As it is kept, for an operator that starts while a pool is empty."""
    plain = {name: shape.model_dump(mode="json", by_alias=True, exclude_none=True) for name, shape in shapes.items()}
    return json.dumps(plain, sort_keys=True)


def parse_node_shapes(text: str) -> NodeShapes:
    """What was kept; nothing where that cannot be read."""
    try:
        return _SHAPES.validate_json(text)
    except ValidationError:
        return {}


def _make_pool_key(pool: StaticPool) -> str:
    stated = pool.model_dump_json(include={"labels", "gpus", "cores", "memory_mib"})
    return f"{pool.name}-{hashlib.sha256(stated.encode()).hexdigest()[:8]}"


def _measure_node(node: NodeRecord, daemons: Mapping[str, int]) -> NodeShape:
    gpus = [device for device in offer_labelled_gpus(node, {}, (), 0).devices if get_resource_name(device) == GPU]
    alike = StaticGpus(type=gpus[0].type, count=len(gpus), memory_mib=gpus[0].memory_bytes // _MIB) if gpus else None
    cores = (node.allocatable.get("cpu", 0) - daemons.get("cpu", 0)) // 1000
    memory = (node.allocatable.get("memory", 0) - daemons.get("memory", 0)) // _MIB
    return NodeShape(gpus=alike, cores=max(0, cores), memory_mib=max(0, memory))


def _rank_shape(shape: NodeShape) -> tuple[int, int, int, int]:
    count, memory = (shape.gpus.count, shape.gpus.memory_mib) if shape.gpus else (0, 0)
    return count, memory, shape.cores, shape.memory_mib
