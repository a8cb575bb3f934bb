"""Explains a plan as plain data, for the terminal, HTML and programs."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice

import numpy as np

from ensemble_operator.planner.model.instance import Instance, Matrix, build_instance, to_mib
from ensemble_operator.planner.model.plan import Plan
from ensemble_operator.planner.model.simplex import SteadyState
from ensemble_operator.planner.model.throughput import solve_steady_state
from ensemble_operator.planner.search.knapsack import fit_batch_sizes
from ensemble_operator.planner.variants.fusion import collapse_plan
from ensemble_operator.planner.variants.fusion_groups import is_slower_for_single_rows, select_members
from ensemble_operator.planner.variants.rows_in_flight import describe_row_bottleneck
from ensemble_operator.planner.variants.transforms import describe_transform_bottleneck

_MAX_ALTERNATIVES = 24
"""Maximum number of alternative devices evaluated to explain a cell's placement."""
_MIN_RATE_LOSS = 5e-4
_MIN_BOTTLENECK_SHARE = 0.005
"""Smaller losses and shares would be printed as zero."""
_MAX_BOTTLENECK_MEMBERS = 3


@dataclass(frozen=True, slots=True)
class DeviceUse:
    """The time and memory utilization of a device."""

    node: str
    name: str
    type: str
    time: float
    """Busy fraction; above 1 if co-located members were measured to overlap."""
    memory_mib: int
    of_mib: int
    worth: float
    """Shadow price: the relative rate gain per unit of extra device time; 0 if the device has idle time."""


@dataclass(frozen=True, slots=True)
class CellReason:
    """The reason for a cell's placement."""

    device: str
    member: str
    batch_size: int
    time: float
    """Share of the device's time."""
    rate: float
    """Throughput of the cell, in rows per second."""
    reason: str


@dataclass(frozen=True, slots=True)
class Explanation:
    """A plan's bottleneck, device utilization and placement reasons."""

    bottleneck: str
    devices: tuple[DeviceUse, ...]
    cells: tuple[CellReason, ...]


def explain_plan(plan: Plan, *, cells: int | None = None) -> Explanation:
    """Report a plan's bottleneck, the utilization of each device, and the reason for each cell's placement.

    Args:
        cells: Maximum number of cells to explain. Each needs its own search.
    """
    explanation = _explain_members(plan, cells)
    limit = describe_transform_bottleneck(plan) or describe_row_bottleneck(plan)
    return explanation if limit is None else dataclasses.replace(explanation, bottleneck=f"bottleneck: {limit}")


def _explain_members(plan: Plan, cells: int | None) -> Explanation:
    if plan.problem.folded:
        collapsed = _explain_members(collapse_plan(plan), cells)
        reasons = _expand_fused_cells(collapsed.cells, plan.problem.folded)
        return dataclasses.replace(collapsed, cells=tuple(islice(reasons, cells)))
    instance = build_instance(plan.problem, every_batch=True)
    matrix = instance.matrix(plan.matrix)
    state = solve_steady_state(instance, matrix)
    return Explanation(
        bottleneck=_describe_bottleneck(instance, state),
        devices=tuple(_explain_devices(instance, matrix, state)),
        cells=tuple(islice(_explain_cells(instance, matrix, state), cells)),
    )


def describe_skipped_fusion(plan: Plan) -> tuple[str, ...]:
    """Describe each group that is not fused because of single-row latency. The plan's bound excludes such groups."""
    problem = plan.open_problem
    if problem.combiner_rate is not None:
        return ()
    descriptions = []
    for fold in problem.folds:
        is_fused = fold.members in plan.problem.folded
        if not is_fused and is_slower_for_single_rows(problem, select_members(problem, fold.members), [fold]):
            names = ", ".join(fold.members)
            descriptions.append(
                f"{names} are not fused into one group, because a single row is faster on several devices"
            )
    return tuple(descriptions)


def _expand_fused_cells(cells: Sequence[CellReason], groups: Sequence[Sequence[str]]) -> Iterator[CellReason]:
    """Expand each fused cell into one cell per member, with an equal share of the time."""
    group_by_label = {", ".join(group): group for group in groups}
    for cell in cells:
        group = group_by_label.get(cell.member, (cell.member,))
        for name in group:
            yield dataclasses.replace(cell, member=name, time=cell.time / len(group))


def _describe_bottleneck(instance: Instance, state: SteadyState) -> str:
    type_prices = np.bincount(instance.type_of, weights=state.device_price)
    type_names = {int(type_): device.type for type_, device in zip(instance.type_of, instance.devices, strict=True)}
    type_shares = [(float(price), type_names[type_]) for type_, price in enumerate(type_prices)]
    member_shares = [
        (float(price) / state.seconds, member.name)
        for price, member in zip(state.member_price, instance.members, strict=True)
    ]
    by_type = _format_shares(sorted(type_shares, reverse=True))
    by_member = _format_shares(sorted(member_shares, reverse=True)[:_MAX_BOTTLENECK_MEMBERS])
    return f"bottleneck by device type: {by_type}; by member: {by_member}"


def _format_shares(shares: Sequence[tuple[float, str]]) -> str:
    return ", ".join(f"{name} {share:.0%}" for share, name in shares if share >= _MIN_BOTTLENECK_SHARE)


def _explain_devices(instance: Instance, matrix: Matrix, state: SteadyState) -> Iterator[DeviceUse]:
    bytes_used = instance.bytes_used(matrix)
    utilization = state.utilization
    for index, device in enumerate(instance.devices):
        yield DeviceUse(
            node=device.node,
            name=device.name,
            type=device.type,
            time=float(utilization[index]),
            memory_mib=to_mib(int(bytes_used[index])),
            of_mib=device.memory_bytes // 2**20,
            worth=float(state.device_price[index]),
        )


def _explain_cells(instance: Instance, matrix: Matrix, state: SteadyState) -> Iterator[CellReason]:
    # Identical devices have identical reasons.
    reasons: dict[tuple[int, bytes, int], str] = {}
    for cell in range(len(state.work)):
        device = int(state.cell_device[cell])
        member = int(state.cell_member[cell])
        type_ = int(instance.type_of[device])
        key = (type_, matrix[device].tobytes(), member)
        if key not in reasons:
            reasons[key] = _describe_placement(instance, matrix, state.rate, device, member)
        yield CellReason(
            device=instance.devices[device].name,
            member=instance.members[member].name,
            batch_size=int(instance.batch[type_, member, matrix[device, member] - 1]),
            time=float(state.busy[cell]),
            rate=float(state.work[cell]) * state.rate * instance.members[member].load,
            reason=reasons[key],
        )


def _describe_placement(instance: Instance, matrix: Matrix, rate: float, device: int, member: int) -> str:
    """Describe the rate without the cell or, if it is the member's only one, with it on the best other device."""
    without_cell = matrix.copy()
    without_cell[device, member] = 0
    if without_cell[:, member].any():
        loss = 1 - solve_steady_state(instance, without_cell).rate / rate
        if loss > _MIN_RATE_LOSS:
            return f"without it the rate falls by {loss:.1%}"
        return "spare capacity: the rate is the same without it"

    alternatives = []
    for other in instance.list_distinct_devices(matrix)[:_MAX_ALTERNATIVES].tolist():
        if other == device:
            continue
        moved = without_cell.copy()
        moved[other, member] = 1
        if fit_batch_sizes(instance, moved, other, np.ones(matrix.shape[1])):
            alternatives.append((solve_steady_state(instance, moved).rate, instance.devices[other].name))
    if not alternatives:
        return _describe_only_placement(instance, matrix, device, member)
    best_rate, best_device = max(alternatives)
    if best_rate >= rate * (1 - _MIN_RATE_LOSS):
        return f"the rate is the same on '{best_device}'"
    return f"on the next best device, '{best_device}', the rate falls by {1 - best_rate / rate:.1%}"


def _describe_only_placement(instance: Instance, matrix: Matrix, device: int, member: int) -> str:
    """Describe why no alternative to a member's device was found, or return an empty string if one may exist."""
    others = [other for other in range(len(instance.devices)) if other != device]
    if not others:
        return "the plan has only this device"
    profiled_types = instance.members[member].profiles
    usable = [other for other in others if instance.devices[other].type in profiled_types]
    if not usable:
        return "the plan has no other device that the member may use and has a profile for"
    were_all_tried = len(instance.list_distinct_devices(matrix)) <= _MAX_ALTERNATIVES
    return "no other device has enough free memory" if were_all_tried else ""
