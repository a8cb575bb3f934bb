"""Places replicas on shares of GPUs, and decides when they move.

A share is a `Device` with its own name, so rollouts, drains and preemption treat it like any other device. The ledger
takes the GPU with its first share and releases it with its last, and only one namespace has shares on it. A pod is
built for the memory of its share. GPU time is only bookkeeping, so it follows the traffic without a restart.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain, count

from ensemble_operator.api.objective import Goal, Objective
from ensemble_operator.controller.policy.gpu_sharing import GROWTH, MAX_GPU_TIME, MAX_SHARES, Load, SharedGpu, rank_gpus
from ensemble_operator.controller.scheduler.ledger import GpuShares, Ledger
from ensemble_operator.controller.scheduler.placement import Solve, find_memory_shortfall, plan_on_devices
from ensemble_operator.controller.scheduler.request import DeviceRequest, Replica, ReplicaPlacement, RunningCells
from ensemble_operator.inventory.constraints import explain_unschedulable
from ensemble_operator.inventory.cpu import GPU_MILLIS
from ensemble_operator.inventory.device import Device, GpuShare
from ensemble_operator.inventory.gpu_labels import GPU
from ensemble_operator.manifests.objects import hash_json
from ensemble_operator.manifests.resources import SHARE_HEADROOM, compute_share_bytes
from ensemble_operator.planner import Plan
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import EnsembleError

_MIN_RATE = 1.0
"""The requests per second that are reserved for a replica without `objective.rate`, even if it is idle."""
_BATCH_MEMORY = 1.25
"""Larger batch sizes are used while they need at most this multiple of the memory of the smallest."""


def get_share(devices: Sequence[Device]) -> GpuShare | None:
    """Return the share of a replica with these devices, or None if they are its own."""
    return devices[0].share if devices else None


def compute_request_rate(request: DeviceRequest) -> float:
    """Return the requests per second that each replica must sustain: the stated or the observed rate, if higher."""
    rows = request.objective.request_rows
    stated = _MIN_RATE if request.objective.rate is None else request.objective.rate / rows
    return max(stated, (request.demand.observed_rate or 0.0) / rows / max(1, request.demand.replicas))


def update_share(request: DeviceRequest, device: Device) -> Device:
    """Return a held share with the ensemble's current rate and latency target. Other devices are unchanged."""
    if (share := device.share) is None:
        return device
    rate = compute_request_rate(request)
    if request.demand.observed_rate is None:  # after a restart, the traffic is unknown for a moment
        rate = max(rate, share.rate)
    return replace(device, share=replace(share, rate=rate, p99_seconds=_get_target(request)))


def can_sustain(request: DeviceRequest, placed: ReplicaPlacement, solve: Solve, growth: float = 1.0) -> bool:
    """Return whether a plan that has its devices to itself serves the ensemble's rate, with dynamic batching."""
    rows, target = request.objective.request_rows, _get_target(request)
    rate = growth * compute_request_rate(request) * rows
    if rate > MAX_GPU_TIME * placed.plan.rate:
        return False
    if target is None:
        return True
    problem = replace(request.problem, objective=Objective(goal=Goal.LATENCY, rate=rate, request_rows=rows))
    try:
        simulated = plan_on_devices(
            replace(request, problem=problem), placed.devices, placed.running, solve, fixed=True
        )
    except EnsembleError:
        return True  # e.g. a profile was deleted, which is no reason to move
    return (simulated.plan.p99_seconds or 0.0) <= target


def has_outgrown(request: DeviceRequest, ledger: Ledger, placed: ReplicaPlacement, solve: Solve) -> bool:
    """Return whether a replica needs other devices. On an overloaded GPU, only the one that grew most does."""
    if get_share(placed.devices) is None:
        return not can_sustain(request, placed, solve)
    (device,) = placed.devices
    gpu, shares = ledger.shared_gpus[device.gpu_slot]
    if _to_shared_gpu(gpu, (device,) if gpu.is_partitioned else shares).has_time():
        return False
    if gpu.is_partitioned or is_alone(request, shares):
        return not can_sustain(request, placed, solve)
    by_name = {sharer.name: sharer.share for sharer in shares if sharer.share}
    growths = {name: (share.rate - share.planned_rate) * share.seconds for name, share in by_name.items()}
    if max(growths.values()) <= 0:  # no rate has grown, so a latency target was lowered
        growths = {name: -(share.p99_seconds or math.inf) for name, share in by_name.items()}
    return max(growths, key=lambda name: (growths[name], name)) == device.name


def is_alone(request: DeviceRequest, shares: Sequence[Device]) -> bool:
    """Return whether these shares all belong to the ensemble."""
    return all(one.share is not None and one.share.ensemble == request.key for one in shares)


def keep_share(request: DeviceRequest, held: Replica, solve: Solve) -> ReplicaPlacement | None:
    """Return a changed replica's cells on its current share, or None if they no longer fit."""
    (device,) = held.devices
    assert device.share is not None
    with suppress(EnsembleError):
        plan = plan_on_devices(request, held.devices, held.running, solve, fixed=True).plan
        load = _to_load(request, plan)
        if load.memory_bytes <= device.memory_bytes and math.isclose(load.seconds, device.share.seconds, rel_tol=0.1):
            return ReplicaPlacement(plan, held.devices)
    return None


def place_share(
    request: DeviceRequest,
    ledger: Ledger,
    siblings: Mapping[str, int],
    running: RunningCells,
    solve: Solve,
    *,
    join_only: bool = False,
) -> ReplicaPlacement | None:
    """Place a replica on the fullest GPU of its namespace that has capacity, or else on a free GPU, or return None.

    Args:
        siblings: The ensemble's replica count by node. Replicas spread over nodes, and never share one GPU.
        running: The cells of a released replica. On the same GPU it keeps its share's name, so its old pod stops first.
        join_only: Whether only GPUs with other ensembles qualify.
    """
    gpus = {shared.gpu.gpu_slot: shared for shared in _list_shared_gpus(request, ledger, siblings)}
    if join_only:
        gpus = {slot: shared for slot, shared in gpus.items() if not is_alone(request, shared.shares)}
    else:
        gpus |= {gpu.gpu_slot: GpuShares(gpu, ()) for gpu in _list_free_gpus(request, ledger)}
    kinds = {(gpu.type, gpu.memory_bytes): gpu for gpu, _ in gpus.values()}

    def rank_slot(slot: tuple[str, str]) -> tuple[bool, int, int]:
        node, _ = slot
        _, shares = gpus[slot]
        return not shares, -request.constraints.score_preference(ledger.nodes[node]), siblings.get(node, 0)

    for compact in (True, False):
        plans = {}
        for kind, gpu in kinds.items():
            if plan := _plan(request, gpu, solve, compact=compact):
                plans[kind] = plan
        loads = {kind: _to_load(request, plan) for kind, plan in plans.items()}
        options = {
            slot: (_to_shared_gpu(gpu, shares, replacing=request.key), loads[gpu.type, gpu.memory_bytes])
            for slot, (gpu, shares) in gpus.items()
            if (gpu.type, gpu.memory_bytes) in loads
        }
        ranked = sorted(rank_gpus(options), key=rank_slot)
        # The packing model ignores batching, with which a replica that is alone sustains much more.
        alone = []
        for slot, (option, load) in options.items():
            is_isolated = option.partitioned or is_alone(request, gpus[slot].shares)
            if is_isolated and option.with_load(load).has_memory():
                alone.append(slot)
        for slot in dict.fromkeys((*ranked, *alone)):
            gpu, shares = gpus[slot]
            kind = gpu.type, gpu.memory_bytes
            device = _make_share(request, gpu, shares, loads[kind], running)
            cells = {(device.node, device.name, member): size for _, member, size in plans[kind].cells}
            with suppress(EnsembleError):
                placed = plan_on_devices(request, (device,), cells, solve, fixed=True)
                fits = slot in ranked or can_sustain(request, placed, solve, GROWTH)
                if fits and find_memory_shortfall(request, ledger, placed) is None:
                    return placed
    return None


def _list_shared_gpus(request: DeviceRequest, ledger: Ledger, siblings: Mapping[str, int]) -> Iterator[GpuShares]:
    """Yield the GPUs that the ensemble's namespace shares and on which it may start a pod, with their shares."""
    constraints, (millis, size) = request.constraints, request.host.overhead
    millis += GPU_MILLIS
    if DeviceKind.GPU not in constraints.kinds or (constraints.millis is not None and constraints.millis < millis):
        return
    needs_dra = constraints.pinned or constraints.gpu_quotas.get(GPU) == 0
    for _, shared in sorted(ledger.shared_gpus.items()):
        gpu, shares = shared
        node = ledger.nodes[gpu.node]
        if shares[0].tenant != request.namespace:  # all shares of a GPU have one tenant
            continue
        has_sibling = siblings.get(gpu.node) and any(is_alone(request, (share,)) for share in shares)
        if has_sibling or gpu.node in request.avoided_nodes or gpu.name in node.closed_gpus:
            continue
        if needs_dra and gpu.driver is None:
            continue
        if not ledger.can_add_pod(gpu.node, millis, request.host.pod_bytes + size):
            continue
        is_schedulable = explain_unschedulable(node, constraints) is None
        if is_schedulable and gpu.type not in constraints.explain_unsupported_gpus(node):
            yield shared


def _list_free_gpus(request: DeviceRequest, ledger: Ledger) -> Iterator[Device]:
    """Yield a free, shareable GPU of each class on each node, starting with the nodes that have the fewest."""
    millis, size = request.host.overhead
    arguments = (
        request.constraints,
        request.host.pod_millis + millis,
        request.host.pod_bytes + size,
        request.host.gpu_millis,
    )
    if not any(kind.pinnable or kind.slots for kind in ledger.count_all_free(*arguments)):
        return
    offers = ledger.offers_for_new_pod(request)
    for node in sorted(offers, key=lambda n: (sum(c for kind, c in offers[n] if kind.kind is DeviceKind.GPU), n)):
        wanted = {}
        for kind, _ in offers[node]:
            if kind.pinnable or kind.slots:
                wanted[kind] = 1
        for gpu in ledger.pick(node, wanted, request.constraints):
            if gpu.driver is not None or gpu.slots:
                yield gpu


def _plan(request: DeviceRequest, gpu: Device, solve: Solve, *, compact: bool) -> Plan | None:
    """Plan the ensemble on one GPU, with little memory or with all of it. Return None if that is infeasible."""
    smallest = []
    for member in request.members:
        profile = member.profiles.get(gpu.type)
        if profile is None or not profile.points:
            return None
        smallest.append(min(profile.points, key=lambda point: point.memory_bytes))
    context = max(point.context_bytes for point in smallest)
    budget = int((gpu.memory_bytes - compute_share_bytes((), request.demand.gpu_processes)) / SHARE_HEADROOM)
    if compact:
        budget = min(budget, context + int(_BATCH_MEMORY * sum(p.memory_bytes - p.context_bytes for p in smallest)))
    try:
        return plan_on_devices(request, (replace(gpu, memory_bytes=max(1, budget)),), {}, solve).plan
    except EnsembleError:
        return None


def _to_load(request: DeviceRequest, plan: Plan) -> Load:
    """Return the load of a plan on one GPU."""
    profiles, rows = {member.name: member.profiles for member in plan.problem.members}, request.objective.request_rows
    seconds, cells = 0.0, []
    for device, member, size in plan.cells:
        points = [point for point in profiles[member][device.type].points if point.batch_size <= size]
        full, rest = divmod(rows, size)
        seconds += full * points[-1].whole_seconds
        if rest:
            seconds += next(point.whole_seconds for point in points if point.batch_size >= rest)
        cells.append(points[-1])
    memory = compute_share_bytes(cells, request.demand.gpu_processes)
    return Load(memory, seconds, compute_request_rate(request), _get_target(request))


def _to_shared_gpu(gpu: Device, shares: Sequence[Device], replacing: str = "") -> SharedGpu:
    """Convert a GPU for packing. An ensemble's old and new pod need memory twice, but split one load."""
    loads, counted = [], {replacing}
    for device in sorted(shares, key=lambda one: -one.share.rate if one.share else 0.0):
        share = device.share
        assert share is not None
        timed = share.ensemble not in counted
        loads.append(Load(device.memory_bytes, share.seconds, share.rate * timed, share.p99_seconds if timed else None))
        counted.add(share.ensemble)
    return SharedGpu(gpu.memory_bytes, tuple(loads), gpu.slots or MAX_SHARES, gpu.is_partitioned)


def _make_share(
    request: DeviceRequest, gpu: Device, shares: Sequence[Device], load: Load, running: RunningCells
) -> Device:
    prefix = f"{gpu.name[:48].rstrip('-')}-share-"
    taken = {sharer.name for sharer in shares}
    on_node = (name for node, name, _ in running if node == gpu.node)
    previous = (name for name in on_node if name.startswith(prefix))
    fresh = (prefix + hash_json([request.key, number], 6) for number in count())
    name = next(name for name in chain(previous, fresh) if name not in taken)
    share = GpuShare(gpu.name, gpu.memory_bytes, request.key, load.seconds, load.rate, load.rate, load.p99_seconds)
    return replace(gpu, name=name, memory_bytes=load.memory_bytes, share=share)


def _get_target(request: DeviceRequest) -> float | None:
    return None if request.objective.p99_ms is None else request.objective.p99_ms / 1000
