"""Sizes the replicas of autoscaled ensembles, and turns the autoscaler's target into replica indices.

A replica never changes its size. Replicas of another size are kept beside the desired ones until those can take over,
so resizing and moving between GPUs and CPU interrupt no request.

Only the smallest size and the running ones are solved at first. The others follow when the autoscaler sets a target,
which it does before the load needs them.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Container, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import count, islice
from typing import NamedTuple

from ensemble_operator.api.autoscaling import Autoscaling, Scale
from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.objective import Objective
from ensemble_operator.controller.policy.autoscaling import ScalingOptions, limit_replicas, list_replica_sizes
from ensemble_operator.controller.rollout.adoption import AdoptedPod
from ensemble_operator.controller.scheduler.demand import Demand, is_served_by_others
from ensemble_operator.controller.scheduler.ledger import Ledger, sum_offers
from ensemble_operator.controller.scheduler.placement import Solve, place_replica, restrict_to_gpus
from ensemble_operator.controller.scheduler.profiles import AvailableDevices
from ensemble_operator.controller.scheduler.request import DeviceRequest
from ensemble_operator.inventory.cpu import MILLIS
from ensemble_operator.manifests.gateway_capacity import compute_gateway_rate
from ensemble_operator.planner import Plan
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import EnsembleError

_SIZING_SECONDS = 2.0
"""Time per cycle after which no further replica size is solved. One takes up to a few seconds."""
_MIN_GOODPUT_RATIO = 0.1

BuildRequest = Callable[[Demand, int | None], DeviceRequest]
"""Builds the request for a demand, with a limit of devices per replica other than the spec's."""


class Shape(NamedTuple):
    """The size of a replica."""

    devices: int
    is_idle: bool
    """Whether it is an idle ensemble's CPU replica."""


@dataclass
class _Sizes:
    """The replica sizes that meet an ensemble's latency target."""

    goodput: dict[int, float] = field(default_factory=dict)
    gpu_members: frozenset[str] = frozenset()
    """The members that these sizes run on GPUs."""
    idle_devices: int = 0
    idle_rate: float = 0.0
    is_complete: bool = True

    def get_rate(self, shape: Shape) -> float | None:
        """Return the capacity of one replica, or None if no replica may have this shape."""
        if not shape.is_idle:
            return self.goodput.get(shape.devices)
        return self.idle_rate if shape.devices == self.idle_devices else None


@dataclass
class _EnsembleState:
    """The scaling state of one ensemble."""

    inputs: object = None
    sizes: _Sizes = field(default_factory=_Sizes)
    steps: Iterator[None] | None = None
    """The remaining work, which ends by replacing `sizes`."""
    needs_all_sizes: bool = False
    shapes: dict[int, Shape] | None = None
    """The desired and the retiring replicas. None until they are recovered from the pods."""
    scale: Scale | None = None
    is_settled: bool = False


class ReplicaScaler:
    """Keeps the replica sizes and the replicas of each autoscaled ensemble between cycles."""

    def __init__(self, solve: Solve) -> None:
        """Create a scaler that plans with `solve`."""
        self._solve = solve
        self._states: dict[str, _EnsembleState] = {}
        self._capacity: Ledger
        self._seconds_left = 0.0
        self._spare: dict[object, int] = {}

    def begin_cycle(self, capacity: Ledger, uids: Container[str]) -> None:
        """Start a cycle on a ledger with nothing allocated, and drop the state of all but the ensembles `uids`."""
        self._capacity, self._seconds_left, self._spare = capacity, _SIZING_SECONDS, {}
        self._states = {uid: state for uid, state in self._states.items() if uid in uids}

    def get_indices(self, uid: str, pods: Collection[AdoptedPod]) -> frozenset[int]:
        """Return the replicas of the last cycle, or else those that have pods."""
        state = self._states.setdefault(uid, _EnsembleState())
        if state.shapes and is_served_by_others(state.shapes, pods):
            state.shapes = None
        if state.shapes is not None:
            return frozenset(state.shapes)
        return frozenset(pod.replica for pod in pods if pod.serving)

    def has_sizes(self, uid: str) -> bool:
        """Return whether a replica size is known that meets the ensemble's latency target."""
        return bool(self._states[uid].sizes.goodput)

    def size_replicas(self, demand: Demand, build: BuildRequest, offer: AvailableDevices, target: Scale | None) -> bool:
        """Continue to solve the replica sizes that the ensemble needs, and return whether they are complete."""
        state, spec, request = self._states[demand.record.uid], demand.spec, build(demand, None)
        assert spec.autoscaling is not None
        limit = min(request.demand.max_devices, spec.autoscaling.max_devices // spec.autoscaling.min_replicas)
        types = frozenset(device.type for device in (*offer.kinds, *offer.ahead))
        supply = min(offer.supply.devices, spec.autoscaling.max_devices)
        transform = request.problem.transform
        costs = request.members, transform and (transform.seconds, transform.rows)
        inputs = demand.spec_revision, costs, types, limit, supply, spec.autoscaling.idle is None
        if inputs != state.inputs or (state.steps is None and not state.sizes.goodput):
            state.sizes, state.needs_all_sizes = _Sizes(), False
            state.steps = self._solve_sizes(state, demand, build, limit)
        if target is not None and not target.idle and not state.needs_all_sizes:
            state.needs_all_sizes, state.steps = True, self._solve_sizes(state, demand, build, limit)
        state.inputs = inputs
        while state.steps is not None and self._seconds_left > 0:
            started, steps, state.steps = time.monotonic(), state.steps, None
            with suppress(StopIteration):
                next(steps)
                state.steps = steps
            self._seconds_left -= time.monotonic() - started
        return state.steps is None

    def _solve_sizes(self, state: _EnsembleState, demand: Demand, build: BuildRequest, limit: int) -> Iterator[None]:
        """Solve sizes, yielding after each plan. GPUs are preferred; an ensemble that has run on them stays there."""
        spec, request, sizes = demand.spec, build(demand, None), _Sizes()
        assert spec.autoscaling is not None
        running = {min(len(replica.devices), limit) for replica in demand.held.values()}
        candidates = sorted({*list_replica_sizes(limit), *running})
        on_gpus: frozenset[str] = frozenset()
        if DeviceKind.GPU in demand.constraints.kinds:
            on_gpus = frozenset(m.name for m in spec.members if DeviceKind.GPU in spec.get_device_kinds(m))
        for members in dict.fromkeys((on_gpus, on_gpus if request.demand.gpu_members else frozenset())):
            for devices in filter(None, candidates[-1:] if spec.devices.simulated else candidates):
                if sizes.goodput and (sizes.gpu_members != members or demand.spec.devices.sharing):
                    break  # a replica on a shared GPU is as small as possible
                if sizes.goodput and not state.needs_all_sizes and devices not in running:
                    sizes.is_complete = False
                    continue
                sized = build(demand, devices)
                plan = self._plan(spec, replace(sized, demand=replace(sized.demand, gpu_members={0: members})))
                if plan is not None and (goodput := _get_goodput(spec, plan)) > sizes.goodput.get(len(plan.devices), 0):
                    sizes.goodput[len(plan.devices)], sizes.gpu_members = goodput, members
                yield
        if spec.autoscaling.idle and sizes.gpu_members:
            yield from self._solve_idle_size(sizes, demand, build, limit)
        state.sizes = sizes

    def _solve_idle_size(self, sizes: _Sizes, demand: Demand, build: BuildRequest, limit: int) -> Iterator[None]:
        """Record the smallest CPU replica in `sizes`, yielding after each size that has no plan."""
        for devices in list_replica_sizes(limit):
            sized = build(demand, devices)
            plan = self._plan(demand.spec, replace(sized, demand=replace(sized.demand, on_cpu=True)))
            if plan is not None:
                sizes.idle_devices = len(plan.devices)
                sizes.idle_rate = plan.throughput
                return
            yield

    def _plan(self, spec: EnsembleSpec, request: DeviceRequest) -> Plan | None:
        """Plan one replica as if no ensemble held a device or any quota. Return None if that is infeasible."""
        request = replace(
            request,
            constraints=replace(request.constraints, gpu_quotas={}, millis=None),
            avoided_nodes=frozenset(),
            host=replace(request.host, compute_memory=lambda _: {}),
        )
        try:
            if spec.devices.simulated:
                return self._solve(request.problem)
            return place_replica(restrict_to_gpus(request, 0), self._capacity, {}, {}, self._solve).plan
        except EnsembleError:
            return None

    def apply_target(
        self, demand: Demand, build: BuildRequest, pods: Collection[AdoptedPod], target: Scale | None
    ) -> tuple[Demand, DeviceRequest]:
        """Return the demand and the request for the autoscaler's target. Without one, the scale stays as it is."""
        state, settings = self._states[demand.record.uid], demand.spec.autoscaling
        assert settings is not None
        sizes = state.sizes
        if not sizes.goodput:
            return _keep_replicas(demand, build, settings, is_sizing=state.steps is not None)
        serving = [pod for pod in pods if pod.serving]
        unready = {pod.replica for pod in serving if not pod.ready}
        ready = {pod.replica for pod in serving} - unready
        if state.shapes is None:
            state.shapes = _recover_shapes(demand, sizes)
        scale = _make_feasible(target or state.scale or _recover_scale(state.shapes, ready, settings), sizes, settings)
        shape = Shape(scale.devices, scale.idle)
        shapes = _update_shapes(state.shapes, shape, demand)

        # Replicas of the desired shape stay, the ready ones first. New ones take indices that no pod has.
        kept = [index for index in shapes if shapes[index] == shape]
        kept.sort(key=lambda index: (index not in ready, index not in demand.held, index))
        used = shapes.keys() | {pod.replica for pod in pods}
        unused = (index for index in count() if index not in used)
        desired = kept[: scale.replicas]
        desired += islice(unused, scale.replicas - len(desired))

        # Replicas of another shape serve until the desired ones are all ready, or have as much capacity.
        retiring = {}
        for index, old in shapes.items():
            if old != shape and index in ready:
                retiring[index] = old
        taken_over = len(ready.intersection(desired))
        old_rate = sum(sizes.get_rate(old) or math.inf for old in retiring.values())
        if taken_over == scale.replicas or taken_over * (sizes.get_rate(shape) or 0.0) >= old_rate:
            retiring = {}
        state.scale, state.shapes = scale, retiring | dict.fromkeys(desired, shape)
        state.is_settled = taken_over == scale.replicas == len({pod.replica for pod in serving})
        demand = _with_indices(demand, frozenset(state.shapes))
        if retiring:  # they keep their plans
            demand = replace(demand, up_to_date=demand.up_to_date.union(retiring))
        request = build(demand, scale.devices)
        return demand, _apply_scale(request, scale, sizes, has_retiring=bool(retiring))

    def list_options(
        self,
        demand: Demand,
        plans: Mapping[int, Plan],
        request: DeviceRequest | None = None,
        free: Ledger | None = None,
    ) -> ScalingOptions | None:
        """Return the autoscaler's input after the allocation that left `free`, or None if no size is known."""
        state, settings = self._states.get(demand.record.uid), demand.spec.autoscaling
        if settings is None or state is None or not state.sizes.goodput:
            return None
        assert state.scale is not None and state.shapes is not None
        sizes, scale, shapes = state.sizes, state.scale, state.shapes
        # The Service balances evenly, so the slowest replica limits all. It may be on slower devices than predicted.
        shape = Shape(scale.devices, is_idle=False)
        actual = [_get_goodput(demand.spec, plans[i]) for i in plans if shapes.get(i) == shape]
        ratio = max(_MIN_GOODPUT_RATIO, min(actual) / sizes.goodput[scale.devices]) if actual and not scale.idle else 1
        obtainable = {}
        if request is not None and free is not None and not (request.rank.preempts or demand.spec.devices.sharing):
            spare = min(self._count_spare(request, free, gpus=bool(sizes.gpu_members)), settings.max_devices)
            existing = Counter(shapes.get(index) for index in plans)
            obtainable = {
                devices: existing[Shape(devices, is_idle=False)] + spare // devices for devices in sizes.goodput
            }
        goodput = {devices: ratio * rate for devices, rate in sizes.goodput.items()}
        return ScalingOptions(
            scale, goodput, obtainable, sizes.idle_devices, sizes.idle_rate, state.is_settled, sizes.is_complete
        )

    def _count_spare(self, request: DeviceRequest, free: Ledger, *, gpus: bool) -> int:
        """Count the free GPUs or CPU devices within the quota, including those that node pools can add."""
        constraints = request.preempting_constraints
        key = constraints.key, request.host.pod_millis, request.host.pod_bytes, request.host.gpu_millis, gpus
        if key not in self._spare:
            offers = free.offers(constraints, request.host.pod_millis, request.host.pod_bytes, request.host.gpu_millis)
            spare: Counter[str] = Counter()
            for kind, number in sum_offers(offers.values()).items():
                if (kind.kind is DeviceKind.GPU) == gpus:
                    spare[kind.quota_name] += number
            total = sum(min(number, constraints.gpu_quotas.get(name, number)) for name, number in spare.items())
            if not gpus and constraints.millis is not None:
                total = min(total, constraints.millis // (constraints.cores_per_device * MILLIS))
            self._spare[key] = total
        return self._spare[key]


def _apply_scale(request: DeviceRequest, scale: Scale, sizes: _Sizes, *, has_retiring: bool) -> DeviceRequest:
    """Return the request with replicas of the scale's size. While others retire, none moves for another reason."""
    gpu_members = (
        dict.fromkeys(request.demand.indices, sizes.gpu_members) if sizes.gpu_members else request.demand.gpu_members
    )
    demand = replace(
        request.demand,
        is_autoscaled=True,
        min_devices=1 if request.constraints.sharing else scale.devices,
        on_cpu=scale.idle,
        gpu_members=gpu_members,
    )
    moves = replace(
        request.moves,
        replans=request.moves.replans and not has_retiring and not scale.idle,
        movable=frozenset() if has_retiring else request.moves.movable,
        yielding=frozenset() if has_retiring else request.moves.yielding,
    )
    return replace(request, demand=demand, moves=moves)


def _get_goodput(spec: EnsembleSpec, plan: Plan) -> float:
    return min(plan.end_to_end_goodput or 0.0, compute_gateway_rate(spec, plan))


def _with_indices(demand: Demand, indices: frozenset[int]) -> Demand:
    spec = demand.spec.model_copy(update={"replicas": len(indices)})
    return replace(demand, spec=spec, replica_indices=indices, outdated=demand.outdated & indices)


def _keep_replicas(
    demand: Demand, build: BuildRequest, settings: Autoscaling, *, is_sizing: bool
) -> tuple[Demand, DeviceRequest]:
    """Keep the present replicas while no size is known. If none meets the target, the planner reports the reason."""
    demand = _with_indices(demand, demand.replica_indices or frozenset(range(settings.min_replicas)))
    request = build(demand, None)
    # Simulating the goodput of every running plan at once would block the first cycle after a restart.
    problem = replace(request.problem, objective=Objective()) if is_sizing else request.problem
    limit = min(request.demand.max_devices, max(1, settings.max_devices // len(demand.replica_indices)))
    moves = replace(request.moves, replans=False, movable=frozenset(), yielding=frozenset())
    return demand, replace(request.with_max_devices(limit), problem=problem, moves=moves)


def keep_scale(demand: Demand, request: DeviceRequest, settings: Autoscaling) -> DeviceRequest:
    """Return the request of an ensemble whose autoscaling is paused. A lost replica gets the size of the others."""
    allowed = max(1, settings.max_devices // demand.spec.replicas)
    size = max((len(replica.devices) for replica in demand.held.values()), default=0)
    moves = replace(request.moves, replans=False, movable=frozenset(), yielding=frozenset())
    return replace(request.with_max_devices(size or min(request.demand.max_devices, allowed)), moves=moves)


def _update_shapes(shapes: Mapping[int, Shape], desired: Shape, demand: Demand) -> dict[int, Shape]:
    """Return the shapes in which each replica has the desired one, unless that would cost it its pods."""
    # With these, the device count does not determine a replica's size.
    ignores_count = demand.spec.devices.simulated or demand.spec.devices.sharing
    updated = {}
    for index, shape in shapes.items():
        needs_new_pods = index not in demand.held or index in demand.outdated
        is_equivalent = ignores_count and shape.is_idle == desired.is_idle
        updated[index] = desired if needs_new_pods or is_equivalent else shape
    return updated


def _recover_shapes(demand: Demand, sizes: _Sizes) -> dict[int, Shape]:
    shapes = {}
    for index, held in demand.held.items():
        if index in demand.replica_indices:
            is_idle = bool(sizes.gpu_members) and all(device.kind is DeviceKind.CPU for device in held.devices)
            shapes[index] = Shape(len(held.devices), is_idle)
    return shapes


def _recover_scale(shapes: Mapping[int, Shape], ready: Container[int], settings: Autoscaling) -> Scale:
    """Return the scale of the replicas that serve most, or the smallest scale if there are none."""
    if not shapes:
        return Scale(settings.min_replicas, 0)
    replicas = Counter(shapes.values())
    serving = Counter(shape for index, shape in shapes.items() if index in ready)

    def rank_shape(shape: Shape) -> tuple[bool, bool, int, Shape]:
        return serving[shape] > 0, not shape.is_idle, serving[shape] * shape.devices, shape

    shape = max(replicas, key=rank_shape)
    return Scale(replicas[shape], shape.devices, shape.is_idle)


def _make_feasible(scale: Scale, sizes: _Sizes, settings: Autoscaling) -> Scale:
    """Return the scale or, if its size is no longer possible, about as many devices in the nearest size."""
    if sizes.get_rate(Shape(scale.devices, scale.idle)) is not None:
        return scale
    if scale.idle and sizes.idle_devices:
        return replace(scale, devices=sizes.idle_devices)
    wanted = 0 if scale.idle else scale.devices
    devices = min(sizes.goodput, key=lambda size: (abs(size - wanted), size))
    replicas = scale.replicas if devices >= wanted else math.ceil(scale.replicas * wanted / devices)
    return limit_replicas(Scale(replicas, devices), settings)
