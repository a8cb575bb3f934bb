"""The free resources during one allocation: devices, host resources and quota.

They are booked together, and only here. No booking is temporary: to find out what would fit if a replica left, or if
another were added, callers use a copy from `without` or `copy`, and drop it. A failed attempt thus has nothing to undo.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial

from ensemble_operator.controller.policy.gpu_sharing import GROWTH
from ensemble_operator.controller.scheduler.allocation.state import Holder
from ensemble_operator.controller.scheduler.ledger import Ledger
from ensemble_operator.controller.scheduler.placement import (
    Solve,
    doubling_sizes,
    place_replica,
    uses_gpus,
)
from ensemble_operator.controller.scheduler.quota import QuotaLedger
from ensemble_operator.controller.scheduler.request import DeviceRequest, ReplicaPlacement, RunningCells
from ensemble_operator.controller.scheduler.sharing import can_sustain, place_share
from ensemble_operator.inventory.cpu import GPU_EXCLUSIVE_MILLIS
from ensemble_operator.inventory.device import Device
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import EnsembleError


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The free resources of the cluster, and the planner that places replicas on them."""

    capacity: Ledger
    """All devices, with nothing allocated. It never changes."""
    free: Ledger
    solve: Solve
    quota: QuotaLedger = field(default_factory=QuotaLedger)
    busy: frozenset[Device] = frozenset()
    """The devices that are booked for pods which belong to no replica."""

    @classmethod
    def create(cls, capacity: Ledger, solve: Solve, busy: Iterable[Device]) -> Snapshot:
        """Return a snapshot in which only the `busy` devices are taken."""
        free = capacity.clone()
        claimed = free.claim(busy)
        for node, (gpus, cores) in _count_by_node(claimed).items():
            if cores:  # GPUs in a pod with CPU devices need exclusive host cores
                free.book_millis(node, GPU_EXCLUSIVE_MILLIS * gpus)
        return cls(capacity, free, solve, busy=frozenset(claimed))

    def copy(self) -> Snapshot:
        """Return an independent copy for a trial."""
        return replace(self, free=self.free.clone(), quota=self.quota.clone())

    def without(self, holders: Iterable[Holder], busy: Iterable[Device] = ()) -> Snapshot:
        """Return a copy in which these replicas, and the pods on these `busy` devices, have released their devices."""
        trial = self.copy()
        for holder in holders:
            trial.release(holder.state.request, holder.devices)
        trial.free.release(device for device in busy if device in self.busy)
        return trial

    def list_planned_nodes(self, names: frozenset[str]) -> frozenset[str]:
        """Return those of the nodes that a pool has yet to add."""
        nodes = self.capacity.nodes
        return frozenset(name for name in nodes.keys() & names if nodes[name].pool is not None)

    def claim(self, request: DeviceRequest, devices: Iterable[Device]) -> tuple[Device, ...]:
        """Book those of a running replica's devices that are free, and return them."""
        claimed = self.free.claim(devices)
        self._book_overhead(request, claimed, 1)
        return claimed

    def release(self, request: DeviceRequest, devices: tuple[Device, ...]) -> None:
        """Release a replica's devices for the rest of the allocation."""
        self.free.release(devices)
        self._book_overhead(request, devices, -1)

    def reserve(self, request: DeviceRequest, devices: list[Device]) -> None:
        """Withhold free devices from other ensembles, without starting a pod on them."""
        self.free.take(devices)
        self.quota.charge(request, devices, 1, self.capacity.is_used_by)

    def keep(
        self, request: DeviceRequest, held: tuple[Device, ...], placed: ReplicaPlacement, *, needs_memory: bool
    ) -> None:
        """Exchange a replica's devices for those of its plan on the same nodes.

        With `needs_memory`, also book the host memory of its pods, which do not exist yet or will be replaced.
        """
        self.release(request, held)
        self._take(request, placed.devices)
        if needs_memory:
            self._book_host_memory(request, placed)

    def start(self, request: DeviceRequest, placed: ReplicaPlacement) -> None:
        """Book everything that the new pods of a placement need."""
        self._take(request, placed.devices)
        self.free.add_pods(placed.nodes, request.host.overhead.millis)
        self._book_host_memory(request, placed)

    def place(
        self,
        request: DeviceRequest,
        siblings: Mapping[str, int],
        running: RunningCells,
        solve: Solve | None = None,
        *,
        scale_up: bool = True,
    ) -> ReplicaPlacement:
        """Call `place_replica` within the namespace's remaining quota. Nothing is booked.

        A replica that may share a GPU gets a share if one fits, and otherwise as few devices as sustain its rate.

        Raises:
            EnsembleError: The replica does not fit.
        """
        request = self.quota.limit(request)
        solve = solve or self.solve
        if request.constraints.sharing and not request.demand.is_profiler:
            if (placed := place_share(request, self.free, siblings, running, self.solve)) is not None:
                return placed
            for max_devices in doubling_sizes(request.demand.max_devices):
                modest = request.with_max_devices(max_devices)
                with suppress(EnsembleError):
                    placed = place_replica(modest, self.free, siblings, running, solve, scale_up=scale_up)
                    if can_sustain(request, placed, self.solve, GROWTH):
                        return placed
        place = partial(
            place_replica, ledger=self.free, siblings=siblings, running=running, solve=solve, scale_up=scale_up
        )
        return _place_modestly(request, place)

    def try_place(
        self, request: DeviceRequest, siblings: Mapping[str, int], solve: Solve | None = None, *, scale_up: bool = True
    ) -> ReplicaPlacement | None:
        """Call `place` for a replica without running cells, and return None if it does not fit."""
        try:
            return self.place(request, siblings, {}, solve, scale_up=scale_up)
        except EnsembleError:
            return None

    def _take(self, request: DeviceRequest, devices: tuple[Device, ...]) -> None:
        self.free.take(devices)
        self._book_overhead(request, devices, 1)

    def _book_overhead(self, request: DeviceRequest, devices: tuple[Device, ...], sign: int) -> None:
        """Book (`sign` 1) or release (-1) the quota of the devices, and the overhead of one pod on each node."""
        for node, (gpus, cores) in _count_by_node(devices).items():
            millis = request.host.pod_millis + request.host.compute_gpu_millis(gpus, cores)
            self.free.book_millis(node, sign * millis)
        self.quota.charge(request, devices, sign, self.capacity.is_used_by)

    def _book_host_memory(self, request: DeviceRequest, placed: ReplicaPlacement) -> None:
        for node, size in request.host.get_pod_memory(placed).items():
            self.free.book_memory([device for device in placed.devices if device.node == node], size)


Attempt = Callable[[Snapshot], ReplicaPlacement | None]
"""Places a waiting pod in a snapshot without booking it, or returns None if it does not fit."""


def _place_modestly(request: DeviceRequest, place: Callable[[DeviceRequest], ReplicaPlacement]) -> ReplicaPlacement:
    """Place a replica. Without GPUs, it exceeds `default_cpu_devices` only if its members need more."""
    demand = request.demand
    if not 0 < demand.default_cpu_devices < demand.max_devices:
        return place(request)
    if any(device.kind is DeviceKind.GPU for device in request.problem.devices):
        placed = place(request)
        if uses_gpus(placed):
            return placed
    *smaller_sizes, _ = doubling_sizes(demand.max_devices, demand.default_cpu_devices)
    for size in smaller_sizes:
        with suppress(EnsembleError):
            return place(request.with_max_devices(size))
    return place(request)


def _count_by_node(devices: Iterable[Device]) -> dict[str, tuple[int, int]]:
    """Return the number of GPUs and of CPU devices on each node."""
    found: dict[str, tuple[int, int]] = {}
    for device in devices:
        gpus, cores = found.get(device.node, (0, 0))
        found[device.node] = (gpus, cores + 1) if device.kind is DeviceKind.CPU else (gpus + 1, cores)
    return found
