"""The array representation of a problem, which all planner algorithms use.

Devices and members are sorted into a canonical order, so that their input order cannot change a plan.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import NoReturn

import numpy as np
import numpy.typing as npt

from ensemble_operator.api.objective import Goal
from ensemble_operator.inventory.device import Device
from ensemble_operator.planner.model.problem import PlanMember, Problem
from ensemble_operator.profiles.profile import Point
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import ManifestError, OutOfMemoryError

Matrix = npt.NDArray[np.int16]
"""Devices x members in canonical order: 0 = no worker, k = the member's option k - 1 on that device type."""
Floats = npt.NDArray[np.float64]
Ints = npt.NDArray[np.int64]

_RANK = {DeviceKind.GPU: 0, DeviceKind.SIMULATED: 1, DeviceKind.CPU: 2}


@dataclass(frozen=True)
class Instance:
    """A problem as arrays, over D devices, T device types, M members and K options.

    Devices of one type differ only in name and node. An option is a batch size of a member on a type. Options increase
    in memory and decrease in seconds per row: a batch size that needs more memory and is no faster cannot raise
    throughput.
    """

    problem: Problem
    device_order: tuple[int, ...]
    member_order: tuple[int, ...]
    type_of: Ints
    """(D,) the type of each device."""
    node_of: Ints
    """(D,) the node of each device."""
    capacity: Ints
    """(T,) memory of a device in bytes, excluding one process context."""
    is_cpu: npt.NDArray[np.bool_]
    """(T,) whether the type is a CPU set. Packing uses CPUs last."""
    options: Ints
    """(T, M) number of options; 0 if the type cannot run the member."""
    batch: Ints
    """(T, M, K) batch size."""
    seconds: Floats
    """(T, M, K) device seconds per ensemble row at full batches, scaled by the member's load; infinite for unused
    options.
    """
    memory: Ints
    """(T, M, K) memory of the cell in bytes, excluding the shared context."""
    factor: Floats
    """(T, M, M) interference factors; 1 if unmeasured or modeled by `lost`."""
    lost: Floats
    """(T, M, M) extra seconds of one member's batch after another's.

    A CPU device runs one batch at a time, and the cost of switching processes and refilling caches does not depend on
    the batch size.
    """
    price: Floats = field(default_factory=lambda: np.zeros(0))
    """(T,) hourly price of a device; zero or empty if the objective ignores prices."""
    copying: Floats | None = None
    """(T, M, K) transfer seconds of a full batch that overlap with other batches on the device; None means zero."""
    load: Floats = field(default_factory=lambda: np.ones(1))
    """(M,) fraction of the ensemble's rows that reach each member."""

    @property
    def shape(self) -> tuple[int, int]:
        """The number of devices and of members."""
        return len(self.device_order), len(self.member_order)

    @cached_property
    def counts(self) -> Ints:
        """(T,) number of devices of each type."""
        return np.bincount(self.type_of, minlength=len(self.capacity))

    @cached_property
    def nodes(self) -> int:
        return int(self.node_of.max()) + 1

    @cached_property
    def interferes(self) -> bool:
        """Whether any interference factor differs from 1."""
        return bool((self.factor != 1).any())

    @cached_property
    def loses(self) -> bool:
        """Whether switching between members has a cost."""
        return bool(self.lost.any())

    @cached_property
    def running(self) -> Matrix:
        """The running cells as a matrix, with -1 for a batch size that is not among the options."""
        matrix = np.zeros(self.shape, np.int16)
        if not self.problem.running:
            return matrix
        devices = {(d.node, d.name): i for i, d in enumerate(self.devices)}
        members = {self.problem.members[j].name: i for i, j in enumerate(self.member_order)}
        for (node, device, member), batch in self.problem.running.items():
            row, column = devices.get((node, device)), members.get(member)
            if row is None or column is None:
                continue
            kind = self.type_of[row]
            known = self.batch[kind, column, : self.options[kind, column]].tolist()
            matrix[row, column] = known.index(batch) + 1 if batch in known else -1
        return matrix

    @property
    def devices(self) -> tuple[Device, ...]:
        """Devices in canonical order."""
        return tuple(self.problem.devices[i] for i in self.device_order)

    def bytes_used(self, matrix: Matrix) -> Ints:
        """Return the bytes allocated on each device, shape (D,)."""
        rows, columns = np.nonzero(matrix)
        held = self.memory[self.type_of[rows], columns, matrix[rows, columns] - 1]
        return np.bincount(rows, weights=held, minlength=len(matrix)).astype(np.int64)

    def fits(self, matrix: Matrix) -> bool:
        """Return whether every member has a cell and no device exceeds its memory."""
        return bool((self.bytes_used(matrix) <= self.capacity[self.type_of]).all() and (matrix != 0).any(axis=0).all())

    def batches(self, matrix: Matrix) -> tuple[tuple[int, ...], ...]:
        """Convert option indices to batch sizes, in the problem's order of devices and members."""
        out = np.zeros(self.shape, np.int64)
        rows, columns = np.nonzero(matrix)
        sizes = self.batch[self.type_of[rows], columns, matrix[rows, columns] - 1]
        out[np.asarray(self.device_order)[rows], np.asarray(self.member_order)[columns]] = sizes
        return tuple(tuple(row) for row in out.tolist())

    def matrix(self, batches: Sequence[Sequence[int]]) -> Matrix:
        """Convert batch sizes to option indices; the inverse of `batches`."""
        out = np.zeros(self.shape, np.int16)
        sizes = np.asarray(batches, np.int64)[np.ix_(self.device_order, self.member_order)]
        for d, m in zip(*np.nonzero(sizes), strict=True):
            out[d, m] = int(np.flatnonzero(self.batch[self.type_of[d], m] == sizes[d, m])[0]) + 1
        return out


def build(problem: Problem, *, every_batch: bool = False) -> Instance:
    """Convert a problem to arrays.

    Args:
        problem: Devices, members and their profiles.
        every_batch: Keep batch sizes that are dominated in throughput, since they may lower latency.

    Returns:
        The instance, in canonical order.

    Raises:
        ManifestError: A member has no profile on any device, or a profile is invalid.
        OutOfMemoryError: A member is larger than every device that could run it.
    """
    devices = sorted(range(len(problem.devices)), key=lambda i: _device_key(problem.devices[i]))
    ordered = [problem.devices[i] for i in devices]
    members = sorted(range(len(problem.members)), key=lambda i: problem.members[i].name)
    kinds: dict[_DeviceType, int] = {}
    by_price = problem.objective.goal is Goal.LOWEST_COST
    types = [_device_type(device, by_price) for device in ordered]
    for type_of in types:
        kinds.setdefault(type_of, len(kinds))
    points = [
        [_select_options(problem.members[j], type_, memory, every_batch) for j in members]
        for _, type_, memory, _ in kinds
    ]
    for column, j in enumerate(members):
        if not any(row[column] for row in points):
            _raise_unplaceable(problem.members[j], ordered)
    nodes = {node: i for i, node in enumerate(sorted({d.node for d in problem.devices}))}
    most = max(len(p) for row in points for p in row)
    shape = (len(kinds), len(members), most)
    batch, memory = np.zeros(shape, np.int64), np.full(shape, 2**62, np.int64)
    seconds, copying = np.full(shape, np.inf), np.zeros(shape)
    contexts = [min((p.context_bytes for column in row for p in column), default=0) for row in points]
    for t, row in enumerate(points):
        for m, column_points in enumerate(row):
            for k, point in enumerate(column_points):
                batch[t, m, k], memory[t, m, k] = point.batch_size, point.memory_bytes - contexts[t]
                seconds[t, m, k] = point.device_seconds / point.batch_size
                copying[t, m, k] = point.whole_seconds - point.device_seconds
    factor, lost = _interference_arrays(problem, list(kinds), members)
    load = np.array([problem.members[j].load for j in members])
    return Instance(
        problem=problem,
        device_order=tuple(devices),
        member_order=tuple(members),
        type_of=np.array([kinds[type_of] for type_of in types]),
        node_of=np.array([nodes[d.node] for d in ordered]),
        capacity=np.array([memory_ - context for (_, _, memory_, _), context in zip(kinds, contexts, strict=True)]),
        price=np.array([price for *_, price in kinds]),
        is_cpu=np.array([kind == DeviceKind.CPU for kind, *_ in kinds]),
        options=np.array([[len(p) for p in row] for row in points]),
        batch=batch,
        seconds=seconds * load[:, None],
        copying=copying,
        load=load,
        memory=memory,
        factor=factor,
        lost=lost,
    )


_DeviceType = tuple[str, str, int, float]
"""Kind, name, bytes and price."""


def _device_type(device: Device, by_price: bool) -> _DeviceType:
    return device.kind.value, device.type, device.memory_bytes, device.price if by_price else 0.0


def _device_key(device: Device) -> tuple[int, str, int, str, str]:
    return _RANK[device.kind], device.type, -device.memory_bytes, device.node, device.name


def _select_options(member: PlanMember, type_: str, memory: int, every_batch: bool) -> list[Point]:
    profile = member.profiles.get(type_)
    points = profile.points if profile else ()
    for point in points:
        if point.batch_size < 1 or not 0 < point.seconds < math.inf or point.memory_bytes < 0:
            raise ManifestError(
                f"profile of member '{member.name}' on '{type_}': {point} is invalid; run `ensemblectl profile` again"
            )
    fitting = sorted(
        (p for p in points if p.memory_bytes <= memory), key=lambda p: (p.memory_bytes, _seconds_per_row(p))
    )
    if every_batch:
        return fitting
    kept: list[Point] = []
    for point in fitting:
        if not kept or _seconds_per_row(point) < _seconds_per_row(kept[-1]):
            kept.append(point)
    return kept


def _seconds_per_row(point: Point) -> float:
    return point.device_seconds / point.batch_size


def _raise_unplaceable(member: PlanMember, devices: list[Device]) -> NoReturn:
    able = [d for d in devices if d.type in member.profiles and member.profiles[d.type].points]
    if not able:
        types = ", ".join(sorted({d.type for d in devices}))
        raise ManifestError(
            f"member '{member.name}': no profile on any of the device types {types}; "
            "profile it there, or allow a device kind that it has a profile for"
        )
    need = {d.type: min(p.memory_bytes for p in member.profiles[d.type].points) for d in able}
    nearest = min(able, key=lambda d: need[d.type] - d.memory_bytes)
    least, have = need[nearest.type], nearest.memory_bytes
    raise OutOfMemoryError(
        f"member '{member.name}' needs {mib(least)} MiB at its smallest batch size; device '{nearest.name}' has "
        f"{mib(have)} MiB, so it is short of {mib(least - have)} MiB"
    )


def mib(count: int) -> int:
    """Convert bytes to MiB, rounding up."""
    return -(-count // 2**20)


def _interference_arrays(problem: Problem, kinds: list[_DeviceType], order: list[int]) -> tuple[Floats, Floats]:
    """Return the interference factors and, for members that slow each other on CPU, the switching costs."""
    factor = np.ones((len(kinds), len(order), len(order)))
    lost = np.zeros(factor.shape)
    members = [problem.members[j] for j in order]
    column = {member.name: i for i, member in enumerate(members)}
    for (type_, one, other), value in problem.interference.items():
        if one not in column or other not in column:
            continue
        pair = [column[one], column[other]], [column[other], column[one]]
        profiles = [members[i].profiles[type_] for i in pair[0] if type_ in members[i].profiles]
        for t, (kind, name, *_) in enumerate(kinds):
            if name == type_ and kind == DeviceKind.CPU and value < 1 and len(profiles) == 2:
                lost[t][pair] = sum(profile.middle.seconds for profile in profiles) * (1 / value - 1) / 2
            elif name == type_:
                factor[t][pair] = value
    return factor, lost
