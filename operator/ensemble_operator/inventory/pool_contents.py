"""What nodes of a pool have, as seen on earlier ones: it takes precedence over what is stated."""

from __future__ import annotations

import hashlib
import json
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from pydantic import TypeAdapter, ValidationError

from ensemble_operator.inventory.gpu_labels import GPU, get_resource_name, offer_labelled_gpus
from ensemble_operator.inventory.gpus import StaticGpus
from ensemble_operator.inventory.node_record import NodeRecord
from ensemble_operator.inventory.pod_record import PodUsage
from ensemble_operator.inventory.pool import StaticPool
from ensemble_runtime.config import Schema

_MIB = 2**20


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
