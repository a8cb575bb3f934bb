"""Explains a plan as plain data, for the terminal, HTML and programs."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice

import numpy as np

from ensemble_operator.inventory.device import Device
from ensemble_operator.planner.model.instance import Instance, Matrix, build, mib
from ensemble_operator.planner.model.plan import Plan
from ensemble_operator.planner.model.problem import Problem
from ensemble_operator.planner.model.throughput import Steady, steady
from ensemble_operator.planner.search.knapsack import refit
from ensemble_operator.planner.solve import EVALUATIONS, make_plan
from ensemble_operator.planner.variants.fusion import with_one_column_each
from ensemble_operator.planner.variants.fusion_groups import members_named, slows_single_rows
from ensemble_runtime.errors import EnsembleError, ManifestError

_MAX_ALTERNATIVES = 24
"""Maximum number of alternative devices evaluated to explain a cell's placement."""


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


@dataclass(frozen=True, slots=True)
class OneMore:
    """The effect of adding one device of a type."""

    type: str
    rate: float
    """Rows per second with the extra device."""
    gain: float
    """Ratio of that rate to the plan's rate."""
    is_complete: bool = True
    """False if the search was stopped early, so that a longer one may find a better plan."""


def explain(plan: Plan, *, cells: int | None = None) -> Explanation:
    """Report a plan's bottleneck, the utilization of each device, and the reason for each cell's placement.

    Args:
        cells: Maximum number of cells to explain. Each needs its own search.
    """
    if plan.problem.folded:
        found = explain(with_one_column_each(plan), cells=cells)
        return dataclasses.replace(
            found, cells=tuple(islice(_expand_fused_cells(found.cells, plan.problem.folded), cells))
        )
    instance = build(plan.problem, every_batch=True)
    matrix = instance.matrix(plan.matrix)
    state = steady(instance, matrix)
    used, busy = instance.bytes_used(matrix), np.bincount(state.cell_device, state.busy, len(matrix))
    uses = [
        DeviceUse(
            device.node,
            device.name,
            device.type,
            float(busy[i]),
            mib(int(used[i])),
            device.memory_bytes // 2**20,
            float(state.device_price[i]),
        )
        for i, device in enumerate(instance.devices)
    ]
    return Explanation(
        _describe_bottleneck(instance, state),
        tuple(uses),
        tuple(islice(_explain_cells(instance, matrix, state), cells)),
    )


def _expand_fused_cells(cells: Sequence[CellReason], folds: Sequence[Sequence[str]]) -> Iterator[CellReason]:
    """Expand each fused cell into one cell per member, with an equal share of the time."""
    members = {", ".join(fold): fold for fold in folds}
    for cell in cells:
        fold = members.get(cell.member, (cell.member,))
        yield from (dataclasses.replace(cell, member=name, time=cell.time / len(fold)) for name in fold)


def describe_skipped_fusion(plan: Plan) -> tuple[str, ...]:
    """Describe each group that is not fused because of single-row latency. The plan's bound excludes such groups."""
    problem = plan.open_problem
    return tuple(
        f"{', '.join(fold.members)} are not fused into one group, because a single row is faster on several devices"
        for fold in problem.folds
        if fold.members not in plan.problem.folded
        and slows_single_rows(problem, members_named(problem, fold.members), [fold])
    )


def one_more(
    plan: Plan, *, evaluations: int = EVALUATIONS, stop: Callable[[], bool] = lambda: False
) -> tuple[OneMore, ...]:
    """Solve the `what_if` problem with one extra device of each type, and return the results, best first.

    Fusion, partitioning and cascade stages are chosen again, so the rate can be lower than the plan's.

    Args:
        plan: The plan. The extra device is added to a node that already has its type.
        evaluations: Maximum matrices to evaluate per type.
        stop: Polled often. Once true, the current search returns its best result and other types are skipped.
    """
    outcomes = []
    problem = dataclasses.replace(plan.open_problem, move_cost=0.0)
    for type_ in sorted({d.type for d in problem.devices}):
        if stop():
            break
        try:
            rate = make_plan(what_if(problem, {type_: 1}), evaluations=evaluations, stop=stop).rate
        except EnsembleError:  # the search was stopped, or the objective needs a fusion that is ruled out
            continue
        outcomes.append(OneMore(type_, rate, rate / plan.rate, is_complete=not stop()))
    return tuple(sorted(outcomes, key=lambda o: -o.rate))


def what_if(problem: Problem, change: Mapping[str, int]) -> Problem:
    """Return the problem with devices added (+) or removed (-) by type.

    Added devices are copies of an existing one. The last devices of a type are removed first.

    Raises:
        ManifestError: There is no device of the type, or too few to remove.
    """
    devices = list(problem.devices)
    for type_, count in change.items():
        alike = [d for d in devices if d.type == type_]
        if alike and len(alike) + count < 0:
            raise ManifestError(f"what-if: cannot remove {-count} devices of type '{type_}'; there are {len(alike)}")
        if not alike:
            types = ", ".join(sorted({d.type for d in problem.devices}))
            raise ManifestError(f"what-if: got device type '{type_}', expected one of {types}")
        names = {d.name for d in devices}
        fresh = [n for i in range(len(names) + max(count, 0)) if (n := f"{type_.lower()}-more-{i}") not in names]
        devices += [dataclasses.replace(alike[0], name=n, uuid=None, source="what-if") for n in fresh[: max(count, 0)]]
        for gone in alike[len(alike) + count :] if count < 0 else ():
            devices.remove(gone)
    return dataclasses.replace(problem, devices=tuple(devices))


def curve(problem: Problem, *, points: int = 8, evaluations: int = 300) -> tuple[tuple[int, float], ...]:
    """Return (device count, rows per second) for growing subsets of the devices.

    Device counts at which the members do not fit, or no plan meets the objective, are omitted.
    """
    count = len(problem.devices)
    ordered = tuple(sorted(problem.devices, key=lambda device: (device.type, device.node, device.name)))
    sizes = sorted({max(1, round(count * (i + 1) / points)) for i in range(points)})
    out: list[tuple[int, float]] = []
    for size in sizes:
        try:
            part = dataclasses.replace(problem, devices=_sample_devices(ordered, size))
            rate = make_plan(part, evaluations=evaluations).rate
        except EnsembleError:
            continue
        # Extra devices can stay idle, but they can also rule out a fused group.
        out.append((size, rate if problem.folds else max([rate, *(r for _, r in out)])))
    return tuple(out)


def _sample_devices(devices: tuple[Device, ...], size: int) -> tuple[Device, ...]:
    """Select `size` devices, preserving the proportions of the types."""
    return tuple(devices[i] for i in sorted({i * len(devices) // size for i in range(size)}))


def _member_name(instance: Instance, member: int) -> str:
    return instance.problem.members[instance.member_order[member]].name


def _describe_bottleneck(instance: Instance, state: Steady) -> str:
    worth = np.bincount(instance.type_of, weights=state.device_price, minlength=len(instance.capacity))
    names = [(float(worth[t]), instance.devices[int(np.argmax(instance.type_of == t))].type) for t in range(len(worth))]
    members = [(float(p) / state.seconds, _member_name(instance, m)) for m, p in enumerate(state.member_price)]
    time = ", ".join(f"{name} {share:.0%}" for share, name in sorted(names, reverse=True) if share >= 0.005)
    rows = ", ".join(f"{name} {share:.0%}" for share, name in sorted(members, reverse=True)[:3] if share >= 0.005)
    return f"bottleneck by device type: {time}; by member: {rows}"


def _explain_cells(instance: Instance, matrix: Matrix, state: Steady) -> Iterator[CellReason]:
    known: dict[tuple[int, bytes, int], str] = {}
    for device, member, busy, work in zip(state.cell_device, state.cell_member, state.busy, state.work, strict=True):
        d, m = int(device), int(member)
        like = (int(instance.type_of[d]), matrix[d].tobytes(), m)
        if like not in known:
            known[like] = _placement_reason(instance, matrix, state, d, m)
        batch = int(instance.batch[instance.type_of[d], m, matrix[d, m] - 1])
        name = instance.devices[d].name
        rate = float(work) * state.rate * instance.problem.members[instance.member_order[m]].load
        yield CellReason(name, _member_name(instance, m), batch, float(busy), rate, known[like])


def _placement_reason(instance: Instance, matrix: Matrix, state: Steady, d: int, m: int) -> str:
    """Describe the rate without the cell, or with the cell moved to the best other device."""
    without = matrix.copy()
    without[d, m] = 0
    if without[:, m].any():
        lost = 1 - steady(instance, without).rate / state.rate
        return (
            f"without it the rate falls by {lost:.1%}"
            if lost > 5e-4
            else "spare capacity: the rate is the same without it"
        )
    rates = []
    for e in _representative_devices(instance, matrix):
        if e == d or not instance.options[instance.type_of[e], m]:
            continue
        moved = without.copy()
        moved[e, m] = 1
        if refit(instance, moved, e, np.ones(matrix.shape[1])):
            rates.append((steady(instance, moved).rate, instance.devices[e].name))
    if not rates:
        return "no other device has enough free memory"
    rate, other = max(rates)
    if rate >= state.rate * (1 - 5e-4):
        return f"the rate is the same on '{other}'"
    return f"on the next best device, '{other}', the rate falls by {1 - rate / state.rate:.1%}"


def _representative_devices(instance: Instance, matrix: Matrix) -> list[int]:
    keyed = np.column_stack([instance.type_of, matrix])
    return sorted(np.unique(keyed, axis=0, return_index=True)[1].tolist())[:_MAX_ALTERNATIVES]
