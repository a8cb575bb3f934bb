"""Node pools: the nodes that an autoscaler can add, and their shape as observed on existing nodes.

The slots of a planned node have numbers that are unique in the cluster, and keep them when the node is created. A plan
for a planned node is therefore still valid on the real node, and its pods are not replaced.
"""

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
from ensemble_operator.inventory.gpu_platforms import read_gpu_platform
from ensemble_operator.inventory.node import InventorySource, Node, NodeRecord, Taint, compute_usable_bytes
from ensemble_operator.inventory.static import StaticGpus, StaticPool, is_spot
from ensemble_operator.inventory.usage import PodUsage
from ensemble_runtime.config import DeviceKind, Schema
from ensemble_runtime.config.base import device_type

SLOTS_PER_NODE = 10_000
"""The slots of the N-th planned node are numbered from N times this value, which exceeds any real device count."""

_SLOT_NUMBER = re.compile(r"\d{1,9}$")


def get_planned_node_number(name: str) -> int:
    """Return the number of the planned node that a slot belongs to, or 0 if it was planned on an existing node."""
    found = _SLOT_NUMBER.search(name)
    return int(found[0]) // SLOTS_PER_NODE if found else 0


def get_pod_group(device: Device) -> str:
    """Return the key that the devices of one pod share: their node, or the planned node that they were assigned to."""
    if device.uuid is not None or device.kind is DeviceKind.SIMULATED:
        return device.node
    number = get_planned_node_number(device.name)
    return f"+{number}" if number else device.node


_MAX_PLANNED_NODES = 16
"""The maximum number of new nodes that a pool offers in one cycle, in addition to those with pending pods."""
_MIB = 2**20


def list_planned_nodes(
    pools: Sequence[StaticPool], nodes: Iterable[NodeRecord], pods: Iterable[PodUsage], reserve_bytes: int
) -> tuple[Node, ...]:
    """Return the nodes that each pool can still add, and those that our pending pods wait for.

    Args:
        pools: The configured pools. Their order determines the node numbers.
        reserve_bytes: The memory of each GPU that members may not use.
    """
    if not pools:
        return ()
    pods = tuple(pods)
    here = Counter(pool.name for node in nodes for pool in pools if pool.owns(node.labels))
    numbers = {get_planned_node_number(device) for pod in pods for _, device in pod.holds or ()}
    awaited: dict[str, set[int]] = {pool.name: set() for pool in pools}
    for pod in pods:
        if pod.node:
            continue
        for node, device in pod.holds or ():
            awaited.get(get_pool_name(node), set()).add(get_planned_node_number(device))
    found = []
    for place, pool in enumerate(pools):
        waiting = sorted(awaited[pool.name] - {0})
        left = max(0, min(_MAX_PLANNED_NODES, pool.max_nodes - here[pool.name] - len(waiting)))
        # Each pool has its own sequence of numbers, which is independent of the size of other pools.
        free = (number for number in count(place + 1, len(pools)) if number not in numbers)
        found += [_build_planned_node(pool, number, reserve_bytes) for number in (*waiting, *islice(free, left))]
    return tuple(found)


def reserve_new_nodes(
    pools: Sequence[StaticPool], nodes: Iterable[NodeRecord], pods: Iterable[PodUsage]
) -> Iterator[PodUsage]:
    """Reserve capacity on newly created nodes for the pending pods that triggered the scale-up.

    The reservation lasts until the Kubernetes scheduler binds the pods.
    """
    pods = tuple(pods)
    waiting = []
    for pod in pods:
        if pod.node:
            continue
        pool = _find_awaited_pool(pod, pools)
        if pool is not None:
            waiting.append((pod, pool))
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
        chosen = next((name for name in own if all(free[name][r] >= n for r, n in pod.requests.items())), None)
        if chosen is not None:
            free[chosen].subtract(pod.requests)
            yield replace(pod, node=chosen, holds=None, broken=())


def add_pool_gpu_labels(nodes: Sequence[NodeRecord], pools: Sequence[StaticPool]) -> Sequence[NodeRecord]:
    """Add the pool's GPU type to nodes that lack GPU feature discovery labels, as cloud nodes often do."""
    product_label = f"{GPU}.product"
    stated = [(pool, pool.gpus) for pool in pools if pool.gpus is not None]
    if not stated:
        return nodes
    found = []
    for node in nodes:
        bare = product_label not in node.labels and node.allocatable.get(GPU, 0) > 0
        gpus = next((gpus for pool, gpus in stated if pool.owns(node.labels)), None) if bare else None
        known = {product_label: gpus.type, f"{GPU}.memory": str(gpus.memory_mib)} if gpus is not None else {}
        found.append(replace(node, labels={**node.labels, **known}) if known else node)
    return found


def add_pool_prices(nodes: Iterable[Node], pools: Sequence[StaticPool]) -> tuple[Node, ...]:
    """Add the price and spot status of their pools to existing nodes."""
    return tuple(_apply_pool_price(node, next((p for p in pools if p.owns(node.labels)), None)) for node in nodes)


def _apply_pool_price(node: Node, pool: StaticPool | None) -> Node:
    if pool is None:
        return replace(node, spot=True) if is_spot(node.labels) else node
    share = (pool.price or 0.0) / max(1, len(node.devices))
    devices = tuple(replace(device, price=share) for device in node.devices) if share else node.devices
    return replace(node, price=pool.price, spot=pool.spot or is_spot(node.labels), devices=devices, removable=True)


def _find_awaited_pool(pod: PodUsage, pools: Iterable[StaticPool]) -> StaticPool | None:
    names = {get_pool_name(node) for node, _ in pod.holds or ()}
    return next((pool for pool in pools if pool.name in names), None)


def make_pool_wildcard(pool: str) -> str:
    """Return the name that stands for all planned nodes of a pool."""
    return f"{pool}/*"


def get_pool_name(node: str) -> str:
    """Return the pool of a planned node, or '' for an existing node."""
    return node.rpartition("/")[0]


def _build_planned_node(pool: StaticPool, number: int, reserve_bytes: int) -> Node:
    name = f"{pool.name}/{number}"  # no real node has a slash in its name
    awaits, first = tuple(sorted(pool.labels.items())), number * SLOTS_PER_NODE
    cpu, memory = (pool.cores or 0) * 1000, (pool.memory_mib or 0) * _MIB
    gpus = tuple(_build_planned_gpus(pool, name, awaits, first, reserve_bytes))
    return Node(
        name=name,
        ready=True,
        devices=gpus,
        gpu_platforms={gpu.type: read_gpu_platform(gpu, None) for gpu in gpus[:1]},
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


class NodeShape(Schema):
    """The resources of a pool's node that are available to pods."""

    gpus: StaticGpus | None = None
    cores: int
    memory_mib: int


NodeShapes = Mapping[str, NodeShape]
"""Observed shapes, keyed by a hash of the pool's configuration. Editing a pool discards its observed shape."""
_SHAPES = TypeAdapter(dict[str, NodeShape])


def observe_node_shapes(
    pools: Sequence[StaticPool], nodes: Iterable[NodeRecord], pods: Iterable[PodUsage], before: NodeShapes
) -> NodeShapes:
    """Update the shapes of the pools from their existing nodes.

    Args:
        pods: The resource usage of pods. DaemonSet pods reduce the capacity of every node.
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
        # GPUs are reported later than their node, and not at all while the device plugin restarts.
        key = _make_pool_key(pool)
        expects_gpus = pool.gpus is not None or (key in found and found[key].gpus is not None)
        complete = [shape for shape in own if _is_complete(shape, expects_gpus=expects_gpus)]
        if complete:
            found[key] = min(complete, key=_rank_shape)
    return found


def apply_node_shapes(pools: Iterable[StaticPool], shapes: NodeShapes) -> tuple[StaticPool, ...]:
    """Override the configured resources of pools with observed ones, and drop pools whose resources are unknown."""
    known = (pool.model_copy(update=dict(shapes.get(_make_pool_key(pool), ()))) for pool in pools)
    return tuple(pool for pool in known if pool.cores and pool.memory_mib)


def dump_node_shapes(shapes: NodeShapes) -> str:
    """Serialize the shapes, so that a restarted operator knows them while a pool is empty."""
    plain = {name: shape.model_dump(mode="json", by_alias=True, exclude_none=True) for name, shape in shapes.items()}
    return json.dumps(plain, sort_keys=True)


def parse_node_shapes(text: str) -> NodeShapes:
    """Parse stored shapes. Malformed text gives an empty mapping."""
    try:
        return _SHAPES.validate_json(text)
    except ValidationError:
        return {}


def _make_pool_key(pool: StaticPool) -> str:
    stated = pool.model_dump_json(include={"labels", "gpus", "cores", "memory_mib"})
    return f"{pool.name}-{hashlib.sha256(stated.encode()).hexdigest()[:8]}"


def _measure_node(node: NodeRecord, daemons: Mapping[str, int]) -> NodeShape:
    gpus = [d for d in offer_labelled_gpus(node, {}, (), 0).devices if get_resource_name(d) == GPU and not d.slots]
    alike = StaticGpus(type=gpus[0].type, count=len(gpus), memory_mib=gpus[0].memory_bytes // _MIB) if gpus else None
    cores = (node.allocatable.get("cpu", 0) - daemons.get("cpu", 0)) // 1000
    memory = (node.allocatable.get("memory", 0) - daemons.get("memory", 0)) // _MIB
    return NodeShape(gpus=alike, cores=max(0, cores), memory_mib=max(0, memory))


def _is_complete(shape: NodeShape, *, expects_gpus: bool) -> bool:
    lacks_gpus = expects_gpus and shape.gpus is None
    return shape.cores > 0 and not lacks_gpus


def _rank_shape(shape: NodeShape) -> tuple[int, int, int, int]:
    count, memory = (shape.gpus.count, shape.gpus.memory_mib) if shape.gpus else (0, 0)
    return count, memory, shape.cores, shape.memory_mib
