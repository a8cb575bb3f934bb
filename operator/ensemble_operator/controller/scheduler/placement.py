"""Chooses the nodes and devices for one replica. A single node is preferred, and existing nodes over a scale-up."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from ensemble_operator.api.cpu_types import is_cpu_type
from ensemble_operator.api.objective import Goal, Objective
from ensemble_operator.controller.scheduler.ledger import DeviceClass, Ledger, Offer, device_class, sum_offers
from ensemble_operator.controller.scheduler.request import DeviceRequest, Replica, ReplicaPlacement, RunningCells
from ensemble_operator.inventory.constraints import NodeConstraints, explain_unschedulable
from ensemble_operator.inventory.cpu import MILLIS
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.node import Inventory
from ensemble_operator.manifests.resources import PROCESSES_BYTES, TORCH_BYTES
from ensemble_operator.planner import Plan, PlanMember, Problem
from ensemble_operator.planner.variants.fusion_groups import fuse_members
from ensemble_operator.planner.variants.partitioning import split_pair_type
from ensemble_operator.profiles.profile import Profile
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import EnsembleError, OutOfMemoryError

Solve = Callable[[Problem], Plan]
"""The planner. It raises EnsembleError if a problem is infeasible, and should cache, because problems repeat."""
FitCheck = Callable[[Counter[DeviceClass]], bool]
"""Checks that a choice of devices also has the host cores that it needs."""

_NodeRank = tuple[bool, tuple[int, int], int, bool]
"""A sort key from `_NodeRanking`; the lowest is best. It is a plain tuple because one is built for every node."""

ZONE = "topology.kubernetes.io/zone"
_MAX_CANDIDATES = 4
"""Number of single-node choices to plan, the most promising first."""
_NEAR_BEST = 0.8
"""Fraction of the best score that is acceptable if a choice spreads replicas or packs nodes better."""

_ONLY_GPU_NODES = (
    "its pod has no GPU, and fits only on nodes with the taint nvidia.com/gpu; add CPU nodes, or add the taint to "
    "spec.placement.tolerations"
)

_Offers = Mapping[str, Offer]


class MemoryShortfall(NamedTuple):
    """The host memory of a node that has too little for a placement."""

    needed_bytes: int
    free_bytes: int


class _NodeChoice(NamedTuple):
    """A choice of devices on one node."""

    node: str
    devices: Counter[DeviceClass]
    rank: _NodeRank


def sample_devices(
    inventory: Inventory, constraints: NodeConstraints, ledger: Ledger | None = None
) -> tuple[Device, ...]:
    """Return one device of each class that an ensemble may use, free or not. Its members need profiles on these.

    `ledger` has nothing allocated, and saves building one from the inventory.
    """
    ledger, found = ledger or Ledger(inventory), dict[DeviceClass, Device]()
    for node in inventory.nodes:
        if explain_unschedulable(node, constraints) is None:
            kinds = ledger.count_free(node.name, constraints)
            for device in ledger.pick(node.name, {kind: 1 for kind in kinds if kind not in found}, constraints):
                found[device_class(device)] = device
    return tuple(found[kind] for kind in sorted(found))


def plan_on_devices(
    request: DeviceRequest, devices: Iterable[Device], running: RunningCells, solve: Solve, *, fixed: bool = False
) -> ReplicaPlacement:
    """Plan a replica on these devices. With `fixed`, the plan must equal the running cells.

    Raises:
        EnsembleError: No plan fits the devices.
    """
    existing = tuple(sorted(devices, key=lambda d: (d.node, d.name)))
    if not existing:
        raise OutOfMemoryError("no device is free")
    if len(existing) < request.demand.min_devices and not fixed:
        raise OutOfMemoryError(
            f"a replica needs {request.demand.min_devices} devices, but only {len(existing)} are free"
        )
    plan = solve(replace(request.problem, devices=existing, running=running, fixed=fixed))
    return ReplicaPlacement(plan, tuple(sorted(plan.devices, key=lambda d: (d.node, d.name))))


def warm_started(replaced: Replica | None, solve: Solve) -> Solve:
    """Return a planner that starts from the cells of the replaced replica, and changes them only for a gain."""
    if replaced is None:
        return solve
    return lambda problem: solve(replace(problem, running=replaced.moved_to(problem.devices)))


def plan_as_running(request: DeviceRequest, held: Replica, solve: Solve) -> ReplicaPlacement | None:
    """Return the current placement of a replica with all its devices, or None if its plan cannot be recovered."""
    if not any(member.pairs for member in request.members):  # cells do not record which members are partitioned
        with suppress(EnsembleError):  # e.g. one of its profiles was deleted
            return plan_on_devices(request, held.devices, held.running, solve, fixed=True)
    return None if held.plan is None else ReplicaPlacement(held.plan, held.plan.devices)


def restrict_to_gpus(request: DeviceRequest, index: int) -> DeviceRequest:
    """Return the request without CPU profiles for the replica's members that must stay on GPUs.

    For an idle ensemble, it has only CPU profiles instead.
    """
    if request.demand.on_cpu:
        request = _with_members(request, tuple(map(_with_cpu_profiles, request.members)))
        return replace(request, problem=replace(request.problem, objective=Objective()))
    names = request.demand.gpu_members.get(index)
    if not names:
        return request
    return _with_members(request, tuple(_without_cpu_profiles(m) if m.name in names else m for m in request.members))


def exclude_device_types(request: DeviceRequest, types: Container[str]) -> DeviceRequest:
    """Return the request without the profiles on these device types."""
    members = []
    for member in request.members:
        profiles = {type_: profile for type_, profile in member.profiles.items() if type_ not in types}
        pairs = {type_: profile for type_, profile in member.pairs.items() if split_pair_type(type_)[0] not in types}
        members.append(replace(member, profiles=profiles, pairs=pairs))
    return _with_members(request, tuple(members))


def _with_members(request: DeviceRequest, members: tuple[PlanMember, ...]) -> DeviceRequest:
    folds = []
    for fold in request.problem.folds:
        fused = fuse_members([member for member in members if member.name in fold.members])
        if fused:
            folds.append(fused)
    return replace(request, problem=replace(request.problem, members=members, folds=tuple(folds)))


def _with_cpu_profiles(member: PlanMember) -> PlanMember:
    profiles = {type_: profile for type_, profile in member.profiles.items() if is_cpu_type(type_)}
    return replace(member, profiles=profiles, pairs={})


def _without_cpu_profiles(member: PlanMember) -> PlanMember:
    profiles = {type_: profile for type_, profile in member.profiles.items() if not is_cpu_type(type_)}
    pairs = {type_: profile for type_, profile in member.pairs.items() if not is_cpu_type(type_)}
    return replace(member, profiles=profiles, pairs=pairs)


class HostMemoryError(EnsembleError):
    """A replica's pod needs more host memory than its node has free."""


def find_memory_shortfall(
    request: DeviceRequest, ledger: Ledger, placed: ReplicaPlacement, held: Sequence[Device] = ()
) -> MemoryShortfall | None:
    """Return the needed and the free bytes of a node that lacks host memory for a placement, or None.

    `held` are the replica's current devices, if the ledger still counts them and their pods as allocated.
    """
    for node, needed in request.host.get_pod_memory(placed).items():
        occupied = any(ledger.get_occupant(device) for device in placed.devices if device.node == node)
        _, free = ledger.get_free(node, request.preempting_constraints if occupied else request.constraints)
        free += ledger.get_booked_bytes(device for device in held if device.node == node)
        if needed > free:
            return MemoryShortfall(needed, max(0, free))
    return None


def fit_host_memory(
    request: DeviceRequest, ledger: Ledger, placed: ReplicaPlacement, solve: Solve, held: Sequence[Device] = ()
) -> ReplicaPlacement:
    """Return the placement, or a smaller one if its pods need more host memory than is free.

    It first gives up devices that only run additional cells, and then the largest batch sizes. See
    `find_memory_shortfall` for the arguments.

    Raises:
        HostMemoryError: Even the smallest plan needs too much.
    """
    while (shortfall := find_memory_shortfall(request, ledger, placed, held)) is not None:
        options = [(request, placed.devices[:-1])] if len(placed.running) > len(request.members) else []
        if (smaller := _without_largest_batch(request, placed)) is not None:
            options.append((smaller, placed.devices))
        for reduced, devices in options:
            with suppress(EnsembleError):
                placed, request = plan_on_devices(reduced, devices, {}, solve), reduced
                break
        else:
            needed, free = (size // 2**20 for size in shortfall)
            raise HostMemoryError(
                f"its pod needs {needed:,} MiB of host memory, and the best node has {free:,} MiB free"
            )
    return placed


def _without_largest_batch(request: DeviceRequest, placed: ReplicaPlacement) -> DeviceRequest | None:
    """Return the request without the largest batch size in use that has a smaller alternative, or None."""
    members = {member.name: member for member in request.members}
    reducible = []
    for device, name, batch_size in placed.plan.cells:
        profile = members[name].profiles.get(device.type)
        if profile and profile.points[0].batch_size < batch_size:
            reducible.append(batch_size)
    if not reducible:
        return None
    limit = max(reducible)

    def reduce(profile: Profile) -> Profile:
        points = tuple(point for point in profile.points if point.batch_size < limit)
        return replace(profile, points=points or profile.points[:1])

    smaller = (
        replace(member, profiles={type_: reduce(profile) for type_, profile in member.profiles.items()})
        for member in request.members
    )
    return _with_members(request, tuple(smaller))


def _place_on_offers(
    request: DeviceRequest,
    ledger: Ledger,
    single: Mapping[str, Offer],
    offers: Mapping[str, Offer],
    siblings: Mapping[str, int],
    running: RunningCells,
    solve: Solve,
) -> ReplicaPlacement:
    """Plan a replica on one node of `single`, or else across several of `offers`. See `place_replica`.

    Raises:
        EnsembleError: The replica does not fit. The error is that of the closest candidate.
    """
    alike: dict[Offer, list[str]] = {}
    for node, offer in single.items():
        alike.setdefault(offer, []).append(node)
    speeds = _relative_speeds(request.members, {kind for offer in alike for kind, _ in offer})
    zones = {name: node.labels.get(ZONE, "") for name, node in ledger.nodes.items()} if siblings else {}
    in_zone: Counter[str] = Counter()
    for node, count in siblings.items():
        in_zone[zones.get(node, "")] += count
    scores = _score_preferences(request.constraints, ledger, offers)
    current_nodes = frozenset(node for node, _, _ in running)
    ranking = _NodeRanking(current_nodes, siblings, zones, in_zone, scores, request.warm_nodes)

    placements = []
    errors: list[EnsembleError] = []
    for node, choice, _ in _single_node_choices(request, alike, ranking, speeds):
        try:
            placed = plan_on_devices(request, ledger.pick(node, choice, request.constraints), running, solve)
            if (shortfall := find_memory_shortfall(request, ledger, placed)) is not None:
                other = _find_node_with_memory(request, ledger, alike, choice, ranking, shortfall.needed_bytes)
                placed = plan_on_devices(request, ledger.pick(other, choice, request.constraints), running, solve)
                placed = fit_host_memory(request, ledger, placed, solve)
            placements.append(placed)
        except EnsembleError as error:
            errors.append(error)
    if placements:
        return _select_placement(request, placements, single, ranking)

    total = sum_offers(offers.values())
    speeds = _relative_speeds(request.members, total)
    for choice in _device_choices(request, total, speeds, partial(_fits_offer, request, total)):
        for per_node in sorted(doubling_sizes(choice.total()), reverse=True):  # more nodes have more host memory
            try:
                devices = _pick_across_nodes(request, ledger, offers, choice, ranking, per_node)
                return fit_host_memory(request, ledger, plan_on_devices(request, devices, running, solve), solve)
            except EnsembleError as error:
                errors.append(error)
                if not isinstance(error, HostMemoryError):
                    break
    raise _select_closest_error(errors)


def _select_placement(
    request: DeviceRequest, placements: Sequence[ReplicaPlacement], offers: _Offers, ranking: _NodeRanking
) -> ReplicaPlacement:
    """Return the single-node placement with a nearly best score that has the best-ranked, and then fullest, node."""

    def rank_placement(placed: ReplicaPlacement) -> tuple[_NodeRank, int, str]:
        node = placed.devices[0].node
        spare_devices = _count_devices(offers[node]) - len(placed.devices)
        return ranking(node), spare_devices, node

    best = max(placed.score for placed in placements)
    near_enough = 1.0 if request.objective.goal is Goal.LOWEST_COST else _NEAR_BEST
    return min((placed for placed in placements if placed.score >= near_enough * best), key=rank_placement)


def _select_closest_error(errors: Sequence[EnsembleError]) -> EnsembleError:
    for error in errors:
        if isinstance(error, HostMemoryError):  # this candidate had enough devices
            return error
    return errors[-1] if errors else OutOfMemoryError("no device is free")


def _find_node_with_memory(
    request: DeviceRequest,
    ledger: Ledger,
    alike: Mapping[Offer, list[str]],
    choice: Counter[DeviceClass],
    ranking: _NodeRanking,
    needed: int,
) -> str:
    """Return the best-ranked node that offers the devices and `needed` bytes, or else the one with the most memory."""

    def rank_node(node: str) -> tuple[int, _NodeRank, str]:
        _, free_bytes = ledger.get_free(node, request.constraints)
        return max(0, needed - free_bytes), ranking(node), node

    nodes = []
    for offer, names in alike.items():
        if choice <= Counter(dict(offer)):
            nodes += names
    return min(nodes, key=rank_node)


def find_extra_devices(request: DeviceRequest, ledger: Ledger, kept: tuple[Device, ...]) -> tuple[Device, ...]:
    """Return free devices on a replica's own nodes that it may add, up to its device limit."""
    picked: list[Device] = []
    for node in sorted({device.node for device in kept}):
        if (limit := request.demand.max_devices - len(kept) - len(picked)) <= 0:
            break
        if explain_unschedulable(ledger.nodes[node], request.constraints) is None:
            kinds = ledger.count_free(node, request.constraints)
            speeds = _relative_speeds(request.members, set(kinds))
            ordered = sorted((k for k in kinds if k in speeds), key=lambda k: (-speeds[k], k))
            fits = partial(_fits_node, request, ledger, node, kept)
            picked += ledger.pick(node, _fill_choice(Counter(), kinds, ordered, limit, fits), request.constraints)
    return tuple(picked)


def trim_to_limit(request: DeviceRequest, devices: tuple[Device, ...]) -> tuple[Device, ...]:
    """Return the most useful of the devices, up to the replica's device limit."""
    if len(devices) <= request.demand.max_devices:
        return devices
    kinds = Counter(map(device_class, devices))
    choice = next(
        _device_choices(request, kinds, _relative_speeds(request.members, set(kinds))), Counter[DeviceClass]()
    )
    kept = []
    for device in sorted(devices, key=lambda d: (d.node, d.name)):
        if choice[device_class(device)] > 0:
            choice[device_class(device)] -= 1
            kept.append(device)
    return tuple(kept)


def _relative_speeds(members: tuple[PlanMember, ...], kinds: Iterable[DeviceClass]) -> dict[DeviceClass, float]:
    """Return the speed of each usable device class: the mean over the members, each relative to its fastest class."""
    speeds = {kind: [_throughput(member, kind) for member in members] for kind in kinds}
    fastest = [max((row[m] for row in speeds.values()), default=0.0) for m in range(len(members))]
    relative = {}
    for kind, row in speeds.items():
        is_usable = any(row) or any(_can_pair_with(member, kind) for member in members)
        if is_usable:
            ratios = (speed / best for speed, best in zip(row, fastest, strict=True) if best)
            relative[kind] = sum(ratios) / len(members)
    return relative


def _throughput(member: PlanMember, kind: DeviceClass) -> float:
    """Return a member's best rows per second on a device class, whole or partitioned, or 0 if it cannot run there."""
    profiles = [profile for type_, profile in member.pairs.items() if type_.startswith(f"{kind.type}:")]
    if kind.type in member.profiles:
        profiles.append(member.profiles[kind.type])
    rates = []
    for profile in profiles:
        for point in profile.points:
            if point.memory_bytes <= kind.memory_bytes:
                rates.append(point.batch_size / point.device_seconds)
    return max(rates, default=0.0)


def _memory_fraction(member: PlanMember, kind: DeviceClass) -> float:
    """Return the minimum fraction of a device's memory that a member needs, or 1 if it has no profile there."""
    points = member.profiles[kind.type].points if kind.type in member.profiles else ()
    return min((point.memory_bytes / kind.memory_bytes for point in points), default=1.0)


def _can_pair_with(member: PlanMember, kind: DeviceClass) -> bool:
    """Return whether this CPU class can be the second device of a partitioned member."""
    return kind.kind is DeviceKind.CPU and any(type_.endswith(f":{kind.type}") for type_ in member.pairs)


@dataclass(frozen=True, slots=True)
class _NodeRanking:
    """Ranks nodes for a replica: current ones, preferred ones, those with the fewest siblings, then warm ones."""

    current_nodes: frozenset[str]
    siblings: Mapping[str, int]
    zones: Mapping[str, str]
    """Zone by node."""
    in_zone: Mapping[str, int]
    """Number of sibling replicas by zone."""
    scores: Mapping[str, int]
    """The score of the preferred node affinity, by node."""
    warm_nodes: frozenset[str]

    def __call__(self, node: str) -> _NodeRank:
        location = -self.scores.get(node, 0), self.in_zone.get(self.zones.get(node, ""), 0)
        return node not in self.current_nodes, location, self.siblings.get(node, 0), node not in self.warm_nodes


def _score_preferences(constraints: NodeConstraints, ledger: Ledger, nodes: Iterable[str]) -> dict[str, int]:
    if not constraints.preferred:
        return {}
    return {name: constraints.score_preference(ledger.nodes[name]) for name in nodes}


def _single_node_choices(
    request: DeviceRequest,
    alike: Mapping[Offer, list[str]],
    ranking: _NodeRanking,
    speeds: Mapping[DeviceClass, float],
) -> Iterator[_NodeChoice]:
    """Yield single-node device choices, the most promising first, each on the best-ranked node that offers it."""
    best: dict[frozenset[tuple[DeviceClass, int]], tuple[_NodeRank, int, str]] = {}
    for offer, nodes in alike.items():
        key = min((ranking(node), _count_devices(offer), node) for node in nodes)
        for choice in _device_choices(request, dict(offer), speeds, partial(_fits_offer, request, dict(offer))):
            chosen = frozenset(choice.items())
            best[chosen] = min(best.get(chosen, key), key)

    def rank_by_speed(choice: _NodeChoice) -> tuple[float, _NodeRank, str]:
        speed = math.fsum(speeds[kind] * count for kind, count in choice.devices.items())
        return -speed, choice.rank, choice.node

    choices = [_NodeChoice(node, Counter(dict(chosen)), rank) for chosen, (rank, _, node) in best.items()]
    choices.sort(key=rank_by_speed)
    yield from choices[:_MAX_CANDIDATES]
    # The members may not fit on any of the fastest.
    largest = sorted(choices[_MAX_CANDIDATES:], key=lambda choice: (-_total_memory(choice.devices), choice.node))
    yield from largest[:_MAX_CANDIDATES]


def _total_memory(choice: Mapping[DeviceClass, int]) -> int:
    return sum(kind.memory_bytes * count for kind, count in choice.items())


def _count_gpus_and_cpus(choice: Mapping[DeviceClass, int]) -> tuple[int, int]:
    """Return the number of GPUs and of CPU devices in a choice."""
    cores = sum(count for kind, count in choice.items() if kind.kind is DeviceKind.CPU)
    return sum(choice.values()) - cores, cores


def _fits_offer(request: DeviceRequest, offer: Mapping[DeviceClass, int], choice: Counter[DeviceClass]) -> bool:
    """Return whether a choice is within the GPU quota, and an offer has the host cores for its GPUs."""
    gpus, cores = _count_gpus_and_cpus(choice)
    for name, quota in request.constraints.gpu_quotas.items():
        if sum(count for kind, count in choice.items() if kind.quota_name == name) > quota:
            return False
    millis = MILLIS * request.constraints.cores_per_device
    return (
        not cores
        or cores * millis + request.host.compute_gpu_millis(gpus, cores) <= _count_gpus_and_cpus(offer)[1] * millis
    )


def _fits_node(
    request: DeviceRequest, ledger: Ledger, node: str, kept: tuple[Device, ...], choice: Counter[DeviceClass]
) -> bool:
    """Return whether a node has the host cores for a choice, besides the replica's current devices there."""
    kept_here = Counter(device_class(device) for device in kept if device.node == node)
    kept_gpus, kept_cores = _count_gpus_and_cpus(kept_here)
    gpus, cores = _count_gpus_and_cpus(choice)
    booked = request.host.compute_gpu_millis(kept_gpus, kept_cores)
    more = request.host.compute_gpu_millis(kept_gpus + gpus, kept_cores + cores) - booked
    return not more or ledger.has_capacity(node, MILLIS * request.constraints.cores_per_device * cores + more, 0)


def _device_choices(
    request: DeviceRequest,
    kinds: Mapping[DeviceClass, int],
    speeds: Mapping[DeviceClass, float],
    fits: FitCheck = lambda _: True,
) -> Iterator[Counter[DeviceClass]]:
    """Yield choices of up to `max_devices` devices that can run every member: the fastest, then the largest.

    If members must share devices, also yield those that they fill least, since CPU memory may hold what a GPU cannot.
    """
    orders: list[Callable[[DeviceClass], tuple[object, ...]]]
    orders = [
        lambda k: (-speeds[k], k.kind is DeviceKind.CPU, -k.memory_bytes, k),
        lambda k: (k.kind is DeviceKind.CPU, -k.memory_bytes, -speeds[k], k),
    ]
    if request.demand.max_devices < len(request.members):
        filled = {kind: math.fsum(_memory_fraction(member, kind) for member in request.members) for kind in speeds}
        orders.append(lambda k: (filled[k], -speeds[k], k))
    before: Counter[DeviceClass] | None = None
    for order in orders:
        ordered = sorted((kind for kind in kinds if kind in speeds), key=order)
        choice = _minimal_cover(request, kinds, ordered, fits)
        if choice is not None:
            paired = _with_paired_cpus(request, choice, kinds, fits)
            choice = _fill_choice(choice, kinds, ordered, request.demand.max_devices, fits)
            if choice != before:
                yield choice
                if paired is not None and paired != choice:
                    yield paired
            before = choice


def _with_paired_cpus(
    request: DeviceRequest, choice: Counter[DeviceClass], kinds: Mapping[DeviceClass, int], fits: FitCheck
) -> Counter[DeviceClass] | None:
    """Return the choice with a CPU device for each partition pair, or None if that is useless or does not fit."""

    def is_pairable(kind: DeviceClass) -> bool:
        return any(_can_pair_with(member, kind) for member in request.members)

    cores = next(filter(is_pairable, sorted(kinds)), None)
    if cores is None:
        return None
    paired = Counter(choice)
    scarce = sum(count for kind, count in choice.items() if kind.kind is not DeviceKind.CPU)
    paired[cores] = max(paired[cores], min(kinds[cores], scarce or 2))
    while paired[cores] > choice[cores] and not fits(paired):
        paired[cores] -= 1
    return paired if paired.total() <= request.demand.max_devices and paired != choice else None


def _minimal_cover(
    request: DeviceRequest, kinds: Mapping[DeviceClass, int], ordered: list[DeviceClass], fits: FitCheck
) -> Counter[DeviceClass] | None:
    """Return a small set of devices in which every member can run on one, or None."""
    choice: Counter[DeviceClass] = Counter()
    capable = []
    for member in request.members:
        capable.append([kind for kind in ordered if _throughput(member, kind)])
    for kinds_of_member in sorted(capable, key=len):  # the most constrained member chooses first
        if not any(choice[kind] for kind in kinds_of_member):
            left = (kind for kind in kinds_of_member if choice[kind] < kinds[kind])
            best = next((kind for kind in left if fits(choice + Counter([kind]))), None)
            if best is None or choice.total() >= request.demand.max_devices:
                return None
            choice[best] += 1
    return choice


def _fill_choice(
    choice: Counter[DeviceClass],
    kinds: Mapping[DeviceClass, int],
    ordered: list[DeviceClass],
    max_devices: int,
    fits: FitCheck,
) -> Counter[DeviceClass]:
    """Return the choice filled up to `max_devices` devices."""
    full = Counter(choice)
    for kind in ordered:
        more = max(0, min(kinds[kind] - full[kind], max_devices - full.total()))
        while more and not fits(full + Counter({kind: more})):
            more -= 1
        full[kind] += more
    return +full


def _pick_across_nodes(
    request: DeviceRequest,
    ledger: Ledger,
    offers: Mapping[str, Offer],
    choice: Counter[DeviceClass],
    ranking: _NodeRanking,
    per_node: int,
) -> list[Device]:
    """Pick up to `per_node` devices on each node: existing nodes first, then the replica's own, then the largest."""
    missing, picked, left = Counter(choice), list[Device](), dict(offers)
    while left and missing.total() > 0:
        of = {node: _available_subset(request, offer, missing) for node, offer in left.items()}
        node = min(
            of, key=lambda n: (ledger.nodes[n].pool is not None, ranking(n)[0], -of[n].total(), ranking(n)[1], n)
        )
        taken = Counter(sorted(of[node].elements(), key=lambda kind: (kind.kind is DeviceKind.CPU, kind))[:per_node])
        picked += (_limit_to_free_memory(request, ledger, d) for d in ledger.pick(node, taken, request.constraints))
        missing -= taken
        del left[node]
    return picked


def _limit_to_free_memory(request: DeviceRequest, ledger: Ledger, device: Device) -> Device:
    """Give a shard's CPU device the memory that its node has free for members, so that the planner spreads them."""
    if device.kind is not DeviceKind.CPU:
        return device
    _, free_bytes = ledger.get_free(device.node, request.constraints)
    for_members = free_bytes - PROCESSES_BYTES - TORCH_BYTES - request.host.overhead.memory_bytes
    return replace(device, memory_bytes=max(1, for_members))


def _available_subset(request: DeviceRequest, offer: Offer, missing: Counter[DeviceClass]) -> Counter[DeviceClass]:
    """Return the part of the missing devices that a node can provide, including host cores for the GPUs."""
    existing = missing & Counter(dict(offer))
    while not _fits_offer(request, dict(offer), existing):
        existing -= Counter([next(kind for kind in existing if kind.kind is DeviceKind.CPU)])
    return existing


def _count_devices(offer: Offer) -> int:
    return sum(count for _, count in offer)


def can_improve(request: DeviceRequest, ledger: Ledger, placed: ReplicaPlacement) -> bool:
    """Return whether more or faster free devices exist than a replica has."""
    free = ledger.count_all_free(
        request.constraints, request.host.pod_millis, request.host.pod_bytes, request.host.gpu_millis
    )
    has = Counter(map(device_class, placed.devices))
    speeds = _relative_speeds(request.members, {*free, *has})
    useful = {kind: count for kind, count in free.items() if kind in speeds}
    if not useful:
        return False
    limit = request.demand.max_devices
    if all(kind.kind is DeviceKind.CPU for kind in speeds):
        limit = request.demand.default_cpu_devices or limit
    if len(placed.devices) < limit and sum(useful.values()) > len(placed.devices):
        return True
    return max(speeds[kind] for kind in useful) > min((speeds.get(kind, 0.0) for kind in has), default=0.0)


def place_replica(
    request: DeviceRequest,
    ledger: Ledger,
    siblings: Mapping[str, int],
    running: RunningCells,
    solve: Solve,
    *,
    scale_up: bool = True,
) -> ReplicaPlacement:
    """Find devices for a replica and plan it on them. Free devices come first, then preemptible ones, then a scale-up.

    For LowestCost, planned nodes are also used if they are cheaper.

    Args:
        siblings: The ensemble's replica count by node, for spreading.
        running: The replica's current cells, so that replanning moves few of them.
        scale_up: Whether planned nodes and the GPUs of occupants may be used.

    Raises:
        EnsembleError: The replica does not fit. The error is that of the closest candidate.
    """
    if request.rank.pod_priority is None or not scale_up:
        return _place_on_free(request, ledger, siblings, running, solve, scale_up=scale_up)
    with suppress(EnsembleError):
        if uses_gpus(_place_on_free(request, ledger, siblings, running, solve, scale_up=False)):
            return _place_on_free(request, ledger, siblings, running, solve, scale_up=True)
    for max_devices in doubling_sizes(request.demand.max_devices):  # preempt few pods
        modest = replace(request.with_max_devices(max_devices), constraints=request.preempting_constraints)
        with suppress(EnsembleError):
            placed = _place_on_free(modest, ledger, siblings, running, solve, scale_up=False)
            if uses_gpus(placed):
                return placed
    return _place_on_free(request, ledger, siblings, running, solve, scale_up=True)


def uses_gpus(placed: ReplicaPlacement) -> bool:
    """Return whether any device of a placement is a GPU."""
    return any(device.kind is DeviceKind.GPU for device in placed.devices)


def doubling_sizes(max_devices: int, first: int = 1) -> Iterator[int]:
    """Yield `first`, twice as many, and so on, and finally `max_devices`."""
    size = first
    while size < max_devices:
        yield size
        size *= 2
    yield max_devices


def _place_on_free(
    request: DeviceRequest,
    ledger: Ledger,
    siblings: Mapping[str, int],
    running: RunningCells,
    solve: Solve,
    *,
    scale_up: bool,
) -> ReplicaPlacement:
    """Plan a replica on the devices that count as free under its constraints. See `place_replica`."""
    offers = ledger.offers_for_new_pod(request)

    def attempt(single: _Offers, several: _Offers) -> ReplicaPlacement:
        if request.demand.is_profiler:  # it is one pod
            several = {}
        placed = _place_on_offers(request, ledger, single, several, siblings, running, solve)
        if not has_cpu_pod_on_gpu_node(request, ledger, placed):
            return placed
        # Only the plan shows whether a pod gets a GPU.
        single = _drop_cpus_of_gpu_nodes(request, ledger, single)
        several = _drop_cpus_of_gpu_nodes(request, ledger, several)
        try:
            return _place_on_offers(request, ledger, single, several, siblings, running, solve)
        except OutOfMemoryError as error:
            raise EnsembleError(_ONLY_GPU_NODES) from error

    existing = {node: offer for node, offer in offers.items() if ledger.nodes[node].pool is None}
    if request.objective.goal is Goal.LOWEST_COST:
        cheapest = _place_cheapest(ledger, offers if scale_up else existing, attempt)
        if cheapest is not None:
            return cheapest
    if len(existing) == len(offers):
        return attempt(offers, offers)
    try:
        return attempt(existing, existing)
    except EnsembleError:
        if not scale_up:
            raise
        return attempt({node: offer for node, offer in offers.items() if node not in existing}, offers)


def has_cpu_pod_on_gpu_node(request: DeviceRequest, ledger: Ledger, placed: ReplicaPlacement) -> bool:
    """Return whether a placement has a pod without a GPU on a node whose taint would reject it."""
    with_gpus = {device.node for device in placed.devices if device.kind is DeviceKind.GPU}
    return any(request.constraints.requires_gpu(ledger.nodes[node]) for node in placed.nodes - with_gpus)


def _drop_cpus_of_gpu_nodes(request: DeviceRequest, ledger: Ledger, offers: _Offers) -> _Offers:
    remaining = dict(offers)
    for node, offer in offers.items():
        if request.constraints.requires_gpu(ledger.nodes[node]):
            remaining[node] = frozenset((kind, count) for kind, count in offer if kind.kind is DeviceKind.GPU)
    return remaining


def _place_cheapest(
    ledger: Ledger, offers: _Offers, attempt: Callable[[_Offers, _Offers], ReplicaPlacement]
) -> ReplicaPlacement | None:
    """Return the cheapest placement within one pool and price, preferring existing nodes in a tie."""
    alike: dict[tuple[str, float], dict[str, Offer]] = defaultdict(dict)
    for name, offer in offers.items():
        node = ledger.nodes[name]
        alike[node.pool or "", node.price or 0.0][name] = offer
    found = []
    for _, group in sorted(alike.items()):
        with suppress(EnsembleError):
            found.append(attempt(group, group))
    return min(found, key=lambda placed: _hourly_cost(placed, ledger), default=None)


def _hourly_cost(placed: ReplicaPlacement, ledger: Ledger) -> float:
    """Return a replica's hourly cost: the full price of a node added only for it, otherwise its devices' share."""
    total = 0.0
    for name in placed.nodes:
        node = ledger.nodes[name]
        if node.pool is not None and node.price is None:
            return math.inf  # the price is unknown
        alone = node.pool is not None and ledger.is_idle(name)
        shares = sum(device.price for device in placed.devices if device.node == name)
        total += (node.price or 0.0) if alone else shares
    return total


def find_fuller_node(
    request: DeviceRequest,
    ledger: Ledger,
    placed: ReplicaPlacement,
    targets: Iterable[str],
    siblings: Mapping[str, int],
    solve: Solve,
) -> ReplicaPlacement | None:
    """Return the replica's plan on equal devices of the first target that has them, or None.

    Args:
        placed: The current placement, on one node.
        targets: Node names, in order of preference.
        siblings: The ensemble's replica count by node. A move never reduces their spread over nodes or zones.
    """
    (source,) = placed.nodes
    offers, needed = ledger.offers_for_new_pod(request), Counter(map(device_class, placed.devices))
    other_zones = {ledger.nodes[node].labels.get(ZONE) for node in siblings} - {ledger.nodes[source].labels.get(ZONE)}
    for target in targets:
        if target not in offers or target in siblings or ledger.nodes[target].labels.get(ZONE) in other_zones:
            continue
        if needed <= Counter(dict(offers[target])) and _is_as_suitable(request, ledger, placed, target):
            devices = ledger.pick(target, needed, request.constraints)
            cells = Replica(placed.devices, placed.running).moved_to(devices)
            try:
                moved = plan_on_devices(request, devices, cells, solve, fixed=True)
            except EnsembleError:
                return None
            if find_memory_shortfall(request, ledger, moved) is None:
                return moved
    return None


def _is_as_suitable(request: DeviceRequest, ledger: Ledger, placed: ReplicaPlacement, target: str) -> bool:
    """Return whether a node admits a replica's pod, and is no less preferred than its current one."""
    constraints = request.constraints
    node = ledger.nodes[target]
    if constraints.requires_gpu(node) and not uses_gpus(placed):
        return False
    (source,) = placed.nodes
    return constraints.score_preference(node) >= constraints.score_preference(ledger.nodes[source])
