"""Chooses free devices for one copy of an ensemble: of one node wherever one node suffices."""

from __future__ import annotations

import dataclasses
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial

from ensemble_operator.api.objective import Goal
from ensemble_operator.controller.scheduler.ledger import (
    DeviceClass,
    DeviceRequest,
    Ledger,
    Offer,
    Replica,
    ReplicaPlacement,
    RunningCells,
    device_class,
)
from ensemble_operator.inventory.constraints import NodeConstraints, explain_unschedulable
from ensemble_operator.inventory.cpu import MILLIS
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.node import Inventory
from ensemble_operator.planner.fold_parts import as_one
from ensemble_operator.planner.plan import Plan
from ensemble_operator.planner.problem import PlanMember, Problem
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import EnsembleError, OutOfMemoryError

Solve = Callable[[Problem], Plan]
"""The planner; it refuses with an EnsembleError. It should cache its answers: the same problem comes again and
again."""
FitCheck = Callable[[Counter[DeviceClass]], bool]
"""Whether a choice of devices has all that it needs besides."""

_CPU_TYPE_PREFIX = "cpu-"
"""How types of CPU devices begin."""
_NodeRank = tuple[bool, int, int]

_ZONE = "topology.kubernetes.io/zone"
_MAX_CANDIDATES = 4
"""Choices of devices on one node that are planned, the most promising first."""
_NEAR_BEST = 0.8
"""A choice of at least this part of the best rate will do, where it spreads copies or leaves less over."""


def sample_devices(inventory: Inventory, terms: NodeConstraints, ledger: Ledger | None = None) -> tuple[Device, ...]:
    """One device of each kind that an ensemble may use, held by whomever: what its members have to be profiled on.

    Args:
        inventory: The nodes to look at.
        terms: What the ensemble asks of them.
        ledger: One from which nothing is taken, where it is there already.
    """
    ledger, found = ledger or Ledger(inventory), dict[DeviceClass, Device]()
    for node in inventory.nodes:
        if explain_unschedulable(node, terms) is None:
            kinds = ledger.kinds(node.name, terms)
            for device in ledger.draw(node.name, {kind: 1 for kind in kinds if kind not in found}, terms):
                found[device_class(device)] = device
    return tuple(found[kind] for kind in sorted(found))


def plan_on_devices(
    request: DeviceRequest, devices: Iterable[Device], running: RunningCells, solve: Solve, *, fixed: bool = False
) -> ReplicaPlacement:
    """Plan a copy on these devices; `fixed`: as it runs, and not otherwise.

    Raises:
        EnsembleError: They do not do.
    """
    there = tuple(sorted(devices, key=lambda d: (d.node, d.name)))
    if not there:
        raise OutOfMemoryError("no device is free")
    plan = solve(dataclasses.replace(request.problem, devices=there, running=running, fixed=fixed))
    return ReplicaPlacement(plan, tuple(sorted(plan.devices, key=lambda d: (d.node, d.name))))


def warm_started(replaced: Replica | None, solve: Solve) -> Solve:
    """The planner for a copy that takes the place of one on other devices: it changes only the cells that pay."""
    if replaced is None:
        return solve
    return lambda problem: solve(dataclasses.replace(problem, running=replaced.moved_to(problem.devices)))


def plan_as_running(request: DeviceRequest, held: Replica, solve: Solve) -> ReplicaPlacement | None:
    """A copy that has all that it was given, as it was planned; None where its plan is unknown."""
    if not any(member.pairs for member in request.members):  # cells do not say which members are partitioned
        try:
            return plan_on_devices(request, held.devices, held.running, solve, fixed=True)
        except EnsembleError:
            pass  # e.g. a profile that it was planned by is gone
    return None if held.plan is None else ReplicaPlacement(held.plan, held.plan.devices)


def restrict_to_gpus(request: DeviceRequest, index: int) -> DeviceRequest:
    """The request of a copy of which some members do not go from GPUs to cores."""
    names = request.accelerated.get(index)
    if not names:
        return request
    members = tuple(_without_cpu_profiles(member) if member.name in names else member for member in request.members)
    alike = ([member for member in members if member.name in fold.members] for fold in request.problem.folds)
    folds = tuple(filter(None, map(as_one, alike)))
    return dataclasses.replace(request, problem=dataclasses.replace(request.problem, members=members, folds=folds))


def _without_cpu_profiles(member: PlanMember) -> PlanMember:
    profiles = {type_: profile for type_, profile in member.profiles.items() if not type_.startswith(_CPU_TYPE_PREFIX)}
    pairs = {type_: profile for type_, profile in member.pairs.items() if not type_.startswith(_CPU_TYPE_PREFIX)}
    return dataclasses.replace(member, profiles=profiles, pairs=pairs)


def _place_on_offers(
    request: DeviceRequest,
    ledger: Ledger,
    single: Mapping[str, Offer],
    offers: Mapping[str, Offer],
    siblings: Mapping[str, int],
    running: RunningCells,
    solve: Solve,
) -> ReplicaPlacement:
    """Plan a copy on one of the nodes of `single`, or else on several of `offers`; other arguments as in `place`.

    Raises:
        EnsembleError: There is no room; the message is that of the choice that came nearest.
    """
    alike = _group_by_offer(single)
    worth = _relative_speeds(request.members, {kind for offer in alike for kind, _ in offer})
    zones = {name: node.labels.get(_ZONE, "") for name, node in ledger.nodes.items()} if siblings else {}
    in_zone: Counter[str] = Counter()
    for node, count in siblings.items():
        in_zone[zones.get(node, "")] += count
    away = _NodeRanking(frozenset(node for node, _, _ in running), siblings, zones, in_zone)
    found, refusals = [], list[EnsembleError]()
    for node, choice in _single_node_choices(request, alike, away, worth):
        try:
            found.append((node, plan_on_devices(request, ledger.draw(node, choice, request.terms), running, solve)))
        except EnsembleError as error:
            refusals.append(error)
    if found:
        best = max(placed.merit for _, placed in found)
        near_enough = 1.0 if request.objective.goal is Goal.LOWEST_COST else _NEAR_BEST
        near = [(node, placed) for node, placed in found if placed.merit >= near_enough * best]
        return min(near, key=lambda f: (away(f[0]), _count_devices(offers[f[0]]) - len(f[1].devices), f[0]))[1]
    total = _sum_offers(alike if single is offers else _group_by_offer(offers))
    worth = _relative_speeds(request.members, total)
    for choice in _device_choices(request, total, worth, partial(_fits_offer, request, total)):
        try:
            return plan_on_devices(request, _pick_across_nodes(request, ledger, offers, choice, away), running, solve)
        except EnsembleError as error:
            refusals.append(error)
    raise refusals[-1] if refusals else OutOfMemoryError("no device is free")


def find_extra_devices(request: DeviceRequest, ledger: Ledger, kept: tuple[Device, ...]) -> tuple[Device, ...]:
    """Free devices that a copy may have besides what it holds: on its own nodes, as many as its limit leaves."""
    drawn: list[Device] = []
    for node in sorted({device.node for device in kept}):
        if (limit := request.most - len(kept) - len(drawn)) <= 0:
            break
        if explain_unschedulable(ledger.nodes[node], request.terms) is None:
            kinds = ledger.kinds(node, request.terms)
            worth = _relative_speeds(request.members, set(kinds))
            ordered = sorted((k for k in kinds if k in worth), key=lambda k: (-worth[k], k))
            fits = partial(_fits_node, request, ledger, node, kept)
            drawn += ledger.draw(node, _fill_choice(Counter(), kinds, ordered, limit, fits), request.terms)
    return tuple(drawn)


def trim_to_limit(request: DeviceRequest, devices: tuple[Device, ...]) -> tuple[Device, ...]:
    """As many of the devices as a copy may have, the most useful first."""
    if len(devices) <= request.most:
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
    """Speed of a device of each kind that can run any member: the members' mean, each against its fastest kind."""
    speeds = {kind: [_throughput(member, kind) for member in members] for kind in kinds}
    fastest = [max((row[m] for row in speeds.values()), default=0.0) for m in range(len(members))]
    return {
        kind: sum(speed / best for speed, best in zip(row, fastest, strict=True) if best) / len(members)
        for kind, row in speeds.items()
        if any(row) or any(_can_pair_with(member, kind) for member in members)
    }


def _throughput(member: PlanMember, kind: DeviceClass) -> float:
    """Rows per second of a member alone on a device, or over it and cores beside it; 0 where it does not run there."""
    profiles = [profile for type_, profile in member.pairs.items() if type_.startswith(f"{kind.type}:")]
    if kind.type in member.profiles:
        profiles.append(member.profiles[kind.type])
    points = (p for profile in profiles for p in profile.points if p.memory_bytes <= kind.memory_bytes)
    return max((p.batch_size / p.device_seconds for p in points), default=0.0)


def _memory_fraction(member: PlanMember, kind: DeviceClass) -> float:
    """The part of a device's memory that a member takes at least; all of it where it does not run there."""
    points = member.profiles[kind.type].points if kind.type in member.profiles else ()
    return min((point.memory_bytes / kind.memory_bytes for point in points), default=1.0)


def _can_pair_with(member: PlanMember, kind: DeviceClass) -> bool:
    """Whether a member can be partitioned over some device and these cores."""
    return kind.kind is DeviceKind.CPU and any(type_.endswith(f":{kind.type}") for type_ in member.pairs)


@dataclass(frozen=True, slots=True)
class _NodeRanking:
    """Ranks nodes for a copy: where it is already, then where the fewest copies are.

    First by zones, then by nodes.
    """

    home: frozenset[str]
    siblings: Mapping[str, int]
    zones: Mapping[str, str]
    """By node."""
    in_zone: Mapping[str, int]
    """How many of its like are in each."""

    def __call__(self, node: str) -> _NodeRank:
        return node not in self.home, self.in_zone.get(self.zones.get(node, ""), 0), self.siblings.get(node, 0)


def _single_node_choices(
    request: DeviceRequest, alike: Mapping[Offer, list[str]], away: _NodeRanking, worth: Mapping[DeviceClass, float]
) -> Iterator[tuple[str, Counter[DeviceClass]]]:
    """Choices on one node each, the most promising first: of the nodes that allow the same one, the best to take."""
    best: dict[frozenset[tuple[DeviceClass, int]], tuple[_NodeRank, int, str]] = {}
    for offer, nodes in alike.items():
        key = min((away(node), _count_devices(offer), node) for node in nodes)
        for choice in _device_choices(request, dict(offer), worth, partial(_fits_offer, request, dict(offer))):
            chosen = frozenset(choice.items())
            best[chosen] = min(best.get(chosen, key), key)
    scored = sorted(
        ((node, Counter(dict(chosen)), distance) for chosen, (distance, _, node) in best.items()),
        key=lambda one: (-math.fsum(worth[kind] * count for kind, count in one[1].items()), one[2], one[0]),
    )
    yield from ((node, choice) for node, choice, _ in scored[:_MAX_CANDIDATES])
    roomy = sorted(scored[_MAX_CANDIDATES:], key=lambda one: (-_total_memory(one[1]), one[0]))
    yield from ((node, choice) for node, choice, _ in roomy[:_MAX_CANDIDATES])


def _total_memory(choice: Mapping[DeviceClass, int]) -> int:
    return sum(kind.memory_bytes * count for kind, count in choice.items())


def _always_fits(_: Counter[DeviceClass]) -> bool:
    return True


def _count_gpus_and_cpus(choice: Mapping[DeviceClass, int]) -> tuple[int, int]:
    """How many devices of a choice are GPUs, and how many are CPU devices."""
    cores = sum(count for kind, count in choice.items() if kind.kind is DeviceKind.CPU)
    return sum(choice.values()) - cores, cores


def _fits_offer(request: DeviceRequest, offer: Mapping[DeviceClass, int], choice: Counter[DeviceClass]) -> bool:
    """Whether what a node offers has the cores that drive the GPUs of a choice, too."""
    gpus, cores = _count_gpus_and_cpus(choice)
    millis = MILLIS * request.terms.cores_per_device
    return not cores or cores * millis + request.host_millis(gpus, cores) <= _count_gpus_and_cpus(offer)[1] * millis


def _fits_node(
    request: DeviceRequest, ledger: Ledger, node: str, kept: tuple[Device, ...], choice: Counter[DeviceClass]
) -> bool:
    """The same of a choice beside what a copy has on a node already."""
    has = _count_gpus_and_cpus(Counter(device_class(device) for device in kept if device.node == node))
    gpus, cores = _count_gpus_and_cpus(choice)
    more = request.host_millis(has[0] + gpus, has[1] + cores) - request.host_millis(*has)
    return not more or ledger.room(node, MILLIS * request.terms.cores_per_device * cores + more, 0)


def _device_choices(
    request: DeviceRequest,
    kinds: Mapping[DeviceClass, int],
    worth: Mapping[DeviceClass, float],
    fits: FitCheck = _always_fits,
) -> Iterator[Counter[DeviceClass]]:
    """Up to `most` devices such that every member has one that can run it: the fastest, then the largest.

    Where members have to share devices, also those that they fill least: cores may hold what a GPU does not.
    """
    orders: list[Callable[[DeviceClass], tuple[object, ...]]]
    orders = [lambda k: (-worth[k], -k.memory_bytes, k), lambda k: (-k.memory_bytes, -worth[k], k)]
    if request.most < len(request.members):
        filled = {kind: math.fsum(_memory_fraction(member, kind) for member in request.members) for kind in worth}
        orders.append(lambda k: (filled[k], -worth[k], k))
    before: Counter[DeviceClass] | None = None
    for order in orders:
        ordered = sorted((kind for kind in kinds if kind in worth), key=order)
        choice = _minimal_cover(request, kinds, ordered, fits)
        if choice is not None:
            paired = _with_paired_cpus(request, choice, kinds, fits)
            choice = _fill_choice(choice, kinds, ordered, request.most, fits)
            if choice != before:
                yield choice
                if paired is not None and paired != choice:
                    yield paired
            before = choice


def _with_paired_cpus(
    request: DeviceRequest, choice: Counter[DeviceClass], kinds: Mapping[DeviceClass, int], fits: FitCheck
) -> Counter[DeviceClass] | None:
    """The choice with cores for each device, so that members may be partitioned; None where none can or has room."""
    cores = next(
        (kind for kind in sorted(kinds) if any(_can_pair_with(member, kind) for member in request.members)), None
    )
    if cores is None:
        return None
    paired = Counter(choice)
    scarce = sum(count for kind, count in choice.items() if kind.kind is not DeviceKind.CPU)
    paired[cores] = max(paired[cores], min(kinds[cores], scarce or 2))
    while paired[cores] > choice[cores] and not fits(paired):
        paired[cores] -= 1
    return paired if paired.total() <= request.most and paired != choice else None


def _minimal_cover(
    request: DeviceRequest, kinds: Mapping[DeviceClass, int], ordered: list[DeviceClass], fits: FitCheck
) -> Counter[DeviceClass] | None:
    """As few devices as will do for every member to have one that can run it; None where that cannot be."""
    choice: Counter[DeviceClass] = Counter()
    able = [[kind for kind in ordered if _throughput(member, kind)] for member in request.members]
    for kinds_of_member in sorted(able, key=len):
        if not any(choice[kind] for kind in kinds_of_member):
            left = (kind for kind in kinds_of_member if choice[kind] < kinds[kind])
            best = next((kind for kind in left if fits(choice + Counter([kind]))), None)
            if best is None or choice.total() >= request.most:
                return None
            choice[best] += 1
    return choice


def _fill_choice(
    choice: Counter[DeviceClass],
    kinds: Mapping[DeviceClass, int],
    ordered: list[DeviceClass],
    most: int,
    fits: FitCheck,
) -> Counter[DeviceClass]:
    """The choice, filled up to `most` devices."""
    full = Counter(choice)
    for kind in ordered:
        more = max(0, min(kinds[kind] - full[kind], most - full.total()))
        while more and not fits(full + Counter({kind: more})):
            more -= 1
        full[kind] += more
    return +full


def _pick_across_nodes(
    request: DeviceRequest,
    ledger: Ledger,
    offers: Mapping[str, Offer],
    choice: Counter[DeviceClass],
    away: _NodeRanking,
) -> list[Device]:
    """Devices of a choice: of nodes that are there, of those where the copy is, then of those that have the most."""
    missing, drawn, left = Counter(choice), list[Device](), dict(offers)
    while left and missing.total() > 0:
        of = {node: _available_subset(request, offer, missing) for node, offer in left.items()}
        node = min(of, key=lambda n: (ledger.nodes[n].pool is not None, away(n)[0], -of[n].total(), away(n)[1], n))
        drawn += ledger.draw(node, of[node], request.terms)
        missing -= of[node]
        del left[node]
    return drawn


def _available_subset(request: DeviceRequest, offer: Offer, missing: Counter[DeviceClass]) -> Counter[DeviceClass]:
    """What of the devices that are missing a node offers, with the cores that drive its GPUs."""
    there = missing & Counter(dict(offer))
    while not _fits_offer(request, dict(offer), there):
        there -= Counter([next(kind for kind in there if kind.kind is DeviceKind.CPU)])
    return there


def _group_by_offer(offers: Mapping[str, Offer]) -> dict[Offer, list[str]]:
    alike: dict[Offer, list[str]] = {}
    for node, offer in offers.items():
        alike.setdefault(offer, []).append(node)
    return alike


def _sum_offers(alike: Mapping[Offer, list[str]]) -> Counter[DeviceClass]:
    total: Counter[DeviceClass] = Counter()
    for offer, nodes in alike.items():
        total.update({kind: count * len(nodes) for kind, count in offer})
    return total


def _count_devices(offer: Offer) -> int:
    return sum(count for _, count in offer)


def can_improve(request: DeviceRequest, ledger: Ledger, placed: ReplicaPlacement) -> bool:
    """Whether free devices could serve a copy better than those that it has: there are more of them, or faster ones."""
    free = ledger.variety(request.terms, request.pod_millis, request.pod_bytes, request.gpu_millis)
    has = Counter(map(device_class, placed.devices))
    worth = _relative_speeds(request.members, {*free, *has})
    useful = {kind: count for kind, count in free.items() if kind in worth}
    if not useful:
        return False
    if len(placed.devices) < request.most and sum(useful.values()) > len(placed.devices):
        return True
    return max(worth[kind] for kind in useful) > min((worth.get(kind, 0.0) for kind in has), default=0.0)


# Chooses the nodes of a new copy: existing ones, or nodes that an autoscaler is to add.


_Offers = Mapping[str, Offer]


def place_replica(
    request: DeviceRequest,
    ledger: Ledger,
    siblings: Mapping[str, int],
    running: RunningCells,
    solve: Solve,
    *,
    ahead: bool = True,
) -> ReplicaPlacement:
    """Find devices for a copy that holds none, and plan it on them: on nodes to come only where no others will do.

    Args:
        request: The ensemble.
        ledger: What is free.
        siblings: By node, how many copies of the ensemble are there: copies spread.
        running: Cells that are there, so that a copy that has to be planned anew moves little.
        solve: The planner.
        ahead: Whether it may be a node to come.

    Raises:
        EnsembleError: There is no room; the message is that of the choice that came nearest.
    """
    millis, size = request.added
    offers = ledger.offers(
        request.terms, request.pod_millis + millis, request.pod_bytes + size, request.gpu_millis, request.avoid
    )

    def attempt(single: _Offers, several: _Offers) -> ReplicaPlacement:
        return _place_on_offers(request, ledger, single, several, siblings, running, solve)

    there = {node: offer for node, offer in offers.items() if ledger.nodes[node].pool is None}
    by_price = request.objective.goal is Goal.LOWEST_COST
    if by_price and (cheapest := _place_cheapest(ledger, offers if ahead else there, attempt)) is not None:
        return cheapest
    if len(there) == len(offers):
        return attempt(offers, offers)
    try:
        return attempt(there, there)
    except EnsembleError:
        if not ahead:
            raise
        return attempt({node: offer for node, offer in offers.items() if node not in there}, offers)


def _place_cheapest(
    ledger: Ledger, offers: _Offers, attempt: Callable[[_Offers, _Offers], ReplicaPlacement]
) -> ReplicaPlacement | None:
    """The cheapest plan on nodes of one price; of equal ones that on nodes that are there."""
    alike: dict[tuple[str, float], dict[str, Offer]] = defaultdict(dict)
    for name, offer in offers.items():
        node = ledger.nodes[name]
        alike[node.pool or "", node.price or 0.0][name] = offer
    found = []
    for _, group in sorted(alike.items()):
        try:
            found.append(attempt(group, group))
        except EnsembleError:
            continue
    return min(found, key=lambda placed: _hourly_cost(placed, ledger), default=None)


def _hourly_cost(placed: ReplicaPlacement, ledger: Ledger) -> float:
    """What a copy costs an hour: a node that comes for it alone as a whole, of others its devices' share."""
    total = 0.0
    for name in placed.nodes:
        node = ledger.nodes[name]
        if node.pool is not None and node.price is None:
            return math.inf  # unknown
        alone = node.pool is not None and ledger.untouched(name)
        shares = sum(device.price for device in placed.devices if device.node == name)
        total += (node.price or 0.0) if alone else shares
    return total
