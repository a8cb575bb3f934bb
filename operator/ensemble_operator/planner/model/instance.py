"""The array representation of a problem, which all planner algorithms use.

Devices and members are sorted into a canonical order, so that their input order cannot change a plan.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple, NoReturn

import numpy as np
import numpy.typing as npt

from ensemble_operator.api.objective import Goal
from ensemble_operator.inventory.device import Device
from ensemble_operator.planner.model.problem import PlanMember, Problem
from ensemble_operator.profiles.profile import Point
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import ManifestError, OutOfMemoryError

Matrix = npt.NDArray[np.int16]
"""Devices x members in canonical order: 0 = no cell, k = the member's option k - 1 on that device type."""
Floats = npt.NDArray[np.float64]
Ints = npt.NDArray[np.int64]
Bools = npt.NDArray[np.bool_]

UNAVAILABLE_BYTES = 2**62
"""The memory of an option that does not exist, so that it fits on no device."""
_KIND_ORDER = {DeviceKind.GPU: 0, DeviceKind.SIMULATED: 1, DeviceKind.CPU: 2}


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
    is_cpu: Bools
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
        """The number of nodes."""
        return int(self.node_of.max()) + 1

    @cached_property
    def has_interference(self) -> bool:
        """Whether any interference factor differs from 1."""
        return bool((self.factor != 1).any())

    @cached_property
    def has_switching_cost(self) -> bool:
        """Whether switching between members has a cost."""
        return bool(self.lost.any())

    @cached_property
    def running(self) -> Matrix:
        """The running cells as a matrix, with -1 for a batch size that is not among the options."""
        matrix = np.zeros(self.shape, np.int16)
        if not self.problem.running:
            return matrix
        rows = {(device.node, device.name): row for row, device in enumerate(self.devices)}
        columns = {member.name: column for column, member in enumerate(self.members)}
        for (node, device, member), batch_size in self.problem.running.items():
            row = rows.get((node, device))
            column = columns.get(member)
            if row is None or column is None:
                continue
            type_ = self.type_of[row]
            batch_sizes = self.batch[type_, column, : self.options[type_, column]].tolist()
            matrix[row, column] = batch_sizes.index(batch_size) + 1 if batch_size in batch_sizes else -1
        return matrix

    @cached_property
    def devices(self) -> tuple[Device, ...]:
        """Devices in canonical order."""
        return tuple(self.problem.devices[index] for index in self.device_order)

    @cached_property
    def members(self) -> tuple[PlanMember, ...]:
        """Members in canonical order."""
        return tuple(self.problem.members[index] for index in self.member_order)

    def bytes_used(self, matrix: Matrix) -> Ints:
        """Return the bytes allocated on each device, shape (D,)."""
        devices, members = np.nonzero(matrix)
        cell_bytes = self.memory[self.type_of[devices], members, matrix[devices, members] - 1]
        return np.bincount(devices, weights=cell_bytes, minlength=len(matrix)).astype(np.int64)

    def bytes_free(self, matrix: Matrix) -> Ints:
        """Return the bytes left on each device, shape (D,); negative if it is overcommitted."""
        return self.capacity[self.type_of] - self.bytes_used(matrix)

    def fits(self, matrix: Matrix) -> bool:
        """Return whether every member has a cell and no device exceeds its memory."""
        is_within_memory = (self.bytes_free(matrix) >= 0).all()
        is_every_member_served = (matrix != 0).any(axis=0).all()
        return bool(is_within_memory and is_every_member_served)

    def batches(self, matrix: Matrix) -> tuple[tuple[int, ...], ...]:
        """Convert option indices to batch sizes, in the problem's order of devices and members."""
        devices, members = np.nonzero(matrix)
        rows = np.asarray(self.device_order)[devices]
        columns = np.asarray(self.member_order)[members]
        batches = np.zeros(self.shape, np.int64)
        batches[rows, columns] = self.batch[self.type_of[devices], members, matrix[devices, members] - 1]
        return tuple(tuple(row) for row in batches.tolist())

    def matrix(self, batches: Sequence[Sequence[int]]) -> Matrix:
        """Convert batch sizes to option indices; the inverse of `batches`."""
        matrix = np.zeros(self.shape, np.int16)
        sizes = np.asarray(batches, np.int64)[np.ix_(self.device_order, self.member_order)]
        for device, member in zip(*np.nonzero(sizes), strict=True):
            is_match = self.batch[self.type_of[device], member] == sizes[device, member]
            matrix[device, member] = int(np.flatnonzero(is_match)[0]) + 1
        return matrix

    def list_distinct_devices(self, matrix: Matrix) -> Ints:
        """Return the first of each set of devices that have the same type and the same cells."""
        typed_rows = np.column_stack([self.type_of, matrix])
        _, first = np.unique(typed_rows, axis=0, return_index=True)
        return np.sort(first)


class _DeviceType(NamedTuple):
    """The properties that interchangeable devices have in common."""

    kind: DeviceKind
    name: str
    memory_bytes: int
    price: float


class _OptionArrays(NamedTuple):
    """The costs of all options. See the fields of `Instance`."""

    capacity: Ints
    options: Ints
    batch: Ints
    seconds: Floats
    memory: Ints
    copying: Floats


def build_instance(problem: Problem, *, every_batch: bool = False) -> Instance:
    """Convert a problem to arrays, in canonical order.

    Args:
        problem: Devices, members and their profiles.
        every_batch: Keep batch sizes that are dominated in throughput, since they may lower latency.

    Raises:
        ManifestError: A member has no profile on any device, or a profile is invalid.
        OutOfMemoryError: A member is larger than every device that could run it.
    """
    device_order = sorted(range(len(problem.devices)), key=lambda index: _rank_device(problem.devices[index]))
    member_order = sorted(range(len(problem.members)), key=lambda index: problem.members[index].name)
    devices = [problem.devices[index] for index in device_order]
    members = [problem.members[index] for index in member_order]

    types, type_of = _group_by_type(devices, by_price=problem.objective.goal is Goal.LOWEST_COST)
    _, node_of = np.unique([device.node for device in devices], return_inverse=True)
    points = [[_select_options(member, type_, every_batch) for member in members] for type_ in types]
    arrays = _tabulate_options(types, points)
    for column, member in enumerate(members):
        if not arrays.options[:, column].any():
            _raise_unplaceable(member, devices)

    factor, switching_seconds = _tabulate_interference(problem, types, members)
    load = np.array([member.load for member in members])
    return Instance(
        problem=problem,
        device_order=tuple(device_order),
        member_order=tuple(member_order),
        type_of=type_of,
        node_of=node_of,
        capacity=arrays.capacity,
        price=np.array([type_.price for type_ in types]),
        is_cpu=np.array([type_.kind == DeviceKind.CPU for type_ in types]),
        options=arrays.options,
        batch=arrays.batch,
        seconds=arrays.seconds * load[:, None],
        copying=arrays.copying,
        load=load,
        memory=arrays.memory,
        factor=factor,
        lost=switching_seconds,
    )


def to_mib(count: int) -> int:
    """Convert bytes to MiB, rounding up."""
    return -(-count // 2**20)


def _rank_device(device: Device) -> tuple[int, str, int, str, str]:
    return _KIND_ORDER[device.kind], device.type, -device.memory_bytes, device.node, device.name


def _group_by_type(devices: Sequence[Device], *, by_price: bool) -> tuple[list[_DeviceType], Ints]:
    """Return the distinct types in order of appearance, and the index of each device's type."""
    indices: dict[_DeviceType, int] = {}
    type_of = []
    for device in devices:
        price = device.price if by_price else 0.0
        type_ = _DeviceType(device.kind, device.type, device.memory_bytes, price)
        type_of.append(indices.setdefault(type_, len(indices)))
    return list(indices), np.array(type_of)


def _select_options(member: PlanMember, type_: _DeviceType, every_batch: bool) -> list[Point]:
    """Return the member's profile points that fit on the type, in order of increasing memory."""
    profile = member.profiles.get(type_.name)
    if profile is None:
        return []
    for point in profile.points:
        is_valid = point.batch_size >= 1 and 0 < point.seconds < math.inf and point.memory_bytes >= 0
        if not is_valid:
            raise ManifestError(
                f"profile of member '{member.name}' on '{type_.name}': {point} is invalid; "
                "run `ensemblectl profile` again"
            )
    fitting = [point for point in profile.points if point.memory_bytes <= type_.memory_bytes]
    fitting.sort(key=lambda point: (point.memory_bytes, _compute_row_seconds(point)))
    if every_batch:
        return fitting
    frontier = fitting[:1]
    for point in fitting[1:]:
        if _compute_row_seconds(point) < _compute_row_seconds(frontier[-1]):
            frontier.append(point)
    return frontier


def _compute_row_seconds(point: Point) -> float:
    return point.device_seconds / point.batch_size


def _tabulate_options(types: Sequence[_DeviceType], points: Sequence[Sequence[Sequence[Point]]]) -> _OptionArrays:
    """Convert profile points, indexed by type, member and option, to arrays."""
    options = np.array([[len(member_points) for member_points in type_points] for type_points in points])
    shape = (*options.shape, int(options.max()))
    capacity = np.array([type_.memory_bytes for type_ in types])
    batch = np.zeros(shape, np.int64)
    seconds = np.full(shape, np.inf)
    memory = np.full(shape, UNAVAILABLE_BYTES, np.int64)
    copying = np.zeros(shape)
    for type_, type_points in enumerate(points):
        # The cells of a device share one process context, so it is charged to the device.
        contexts = [point.context_bytes for member_points in type_points for point in member_points]
        context_bytes = min(contexts, default=0)
        capacity[type_] -= context_bytes
        for member, member_points in enumerate(type_points):
            for option, point in enumerate(member_points):
                index = (type_, member, option)
                batch[index] = point.batch_size
                seconds[index] = _compute_row_seconds(point)
                memory[index] = point.memory_bytes - context_bytes
                copying[index] = point.whole_seconds - point.device_seconds
    return _OptionArrays(capacity, options, batch, seconds, memory, copying)


def _tabulate_interference(
    problem: Problem, types: Sequence[_DeviceType], members: Sequence[PlanMember]
) -> tuple[Floats, Floats]:
    """Return the interference factors and, for members that slow each other on CPU, the switching costs."""
    factor = np.ones((len(types), len(members), len(members)))
    switching_seconds = np.zeros(factor.shape)
    columns = {member.name: column for column, member in enumerate(members)}
    for (type_name, first, second), ratio in problem.interference.items():
        if first not in columns or second not in columns:
            continue
        pair = [columns[first], columns[second]]
        profiles = [members[column].profiles[type_name] for column in pair if type_name in members[column].profiles]
        for index, type_ in enumerate(types):
            if type_.name != type_name:
                continue
            is_switching_cost = type_.kind == DeviceKind.CPU and ratio < 1 and len(profiles) == 2
            if is_switching_cost:
                # Running one batch of each member takes two switches.
                round_seconds = sum(profile.middle.seconds for profile in profiles)
                switching_seconds[index, pair, pair[::-1]] = round_seconds * (1 / ratio - 1) / 2
            else:
                factor[index, pair, pair[::-1]] = ratio
    return factor, switching_seconds


def _raise_unplaceable(member: PlanMember, devices: Sequence[Device]) -> NoReturn:
    min_bytes = {
        type_name: min(point.memory_bytes for point in profile.points)
        for type_name, profile in member.profiles.items()
        if profile.points
    }
    profiled = [device for device in devices if device.type in min_bytes]
    if not profiled:
        types = ", ".join(sorted({device.type for device in devices}))
        raise ManifestError(
            f"member '{member.name}': no profile on any of the device types {types}; "
            "profile it there, or allow a device kind that it has a profile for"
        )
    nearest = min(profiled, key=lambda device: min_bytes[device.type] - device.memory_bytes)
    needed = min_bytes[nearest.type]
    available = nearest.memory_bytes
    raise OutOfMemoryError(
        f"member '{member.name}' needs {to_mib(needed)} MiB at its smallest batch size; device '{nearest.name}' has "
        f"{to_mib(available)} MiB, so it is short of {to_mib(needed - available)} MiB"
    )
