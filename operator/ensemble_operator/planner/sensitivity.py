"""Sensitivity analysis: plans again with other devices or without the cascade, and compares the results."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ensemble_operator.api.objective import Goal
from ensemble_operator.inventory.device import Device
from ensemble_operator.planner.model.plan import Plan
from ensemble_operator.planner.model.problem import Problem
from ensemble_operator.planner.solve import EVALUATIONS, make_plan
from ensemble_operator.planner.variants.cascades import with_loads
from ensemble_runtime.errors import EnsembleError, ManifestError

_MINIMIZED_GOALS = (Goal.LATENCY, Goal.FEWEST_DEVICES, Goal.LOWEST_COST)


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


@dataclass(frozen=True, slots=True)
class Saving:
    """A comparison of a cascade with the best plan that runs every member on every row."""

    members: float
    """Mean number of members that process a row."""
    of: int
    """Number of members."""
    stages: tuple[tuple[float, tuple[str, ...]], ...]
    """Each stage as (fraction of rows that reach it, members)."""
    what: str
    """Label and unit of the objective's metric."""
    value: float
    """The metric with the cascade."""
    without: float | None
    """The metric without the cascade; None if no such plan meets the objective."""
    gain: float | None
    """Improvement factor of `value` over `without`."""

    @property
    def summary(self) -> str:
        """A one-line summary of the comparison."""
        if self.gain is None or self.without is None:
            return "no plan meets the objective without the cascade"
        # Three significant digits, without an exponent for large numbers.
        without = f"{self.without:.3g}"
        if self.without >= 100:
            without = f"{float(without):,.0f}"
        return f"{self.gain:.2f}x compared with {without} {self.what} without the cascade"

    def document(self) -> dict[str, Any]:
        """Return the comparison as plain data."""
        document: dict[str, Any] = {
            "membersPerRow": round(self.members, 4),
            "members": self.of,
            "stages": [{"reached": share, "members": list(names)} for share, names in self.stages],
            "compared": self.what,
            "value": self.value,
        }
        if self.without is not None:
            document["withoutCascade"] = self.without
            document["gain"] = self.gain
        return document


def what_if(problem: Problem, change: Mapping[str, int]) -> Problem:
    """Return the problem with devices added (+) or removed (-) by type.

    Added devices are copies of an existing one. The last devices of a type are removed first.

    Raises:
        ManifestError: There is no device of the type, or too few to remove.
    """
    devices = list(problem.devices)
    for type_, count in change.items():
        of_type = [device for device in devices if device.type == type_]
        if not of_type:
            types = ", ".join(sorted({device.type for device in problem.devices}))
            raise ManifestError(f"what-if: got device type '{type_}', expected one of {types}")
        if -count > len(of_type):
            raise ManifestError(f"what-if: cannot remove {-count} devices of type '{type_}'; there are {len(of_type)}")
        if count < 0:
            for device in of_type[count:]:
                devices.remove(device)
        else:
            devices += _copy_device(of_type[0], count, devices)
    return dataclasses.replace(problem, devices=tuple(devices))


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
    problem = dataclasses.replace(plan.open_problem, move_cost=0.0)
    results = []
    for type_ in sorted({device.type for device in problem.devices}):
        if stop():
            break
        try:
            rate = make_plan(what_if(problem, {type_: 1}), evaluations=evaluations, stop=stop).throughput
        except EnsembleError:  # the search was stopped, or the objective needs a fusion that is ruled out
            continue
        results.append(OneMore(type_, rate, rate / plan.throughput, is_complete=not stop()))
    return tuple(sorted(results, key=lambda result: -result.rate))


def curve(problem: Problem, *, points: int = 8, evaluations: int = 300) -> tuple[tuple[int, float], ...]:
    """Return (device count, `Plan.throughput`) for growing subsets of the devices.

    Device counts at which the members do not fit, or no plan meets the objective, are omitted.
    """
    devices = sorted(problem.devices, key=lambda device: (device.type, device.node, device.name))
    counts = {max(1, round(len(devices) * step / points)) for step in range(1, points + 1)}
    rates: dict[int, float] = {}
    for count in sorted(counts):
        # Evenly spaced devices preserve the proportions of the types.
        subset = tuple(devices[index * len(devices) // count] for index in range(count))
        try:
            rate = make_plan(dataclasses.replace(problem, devices=subset), evaluations=evaluations).throughput
        except EnsembleError:
            continue
        # Extra devices can stay idle, but they can also rule out a fused group.
        rates[count] = rate if problem.folds else max([rate, *rates.values()])
    return tuple(rates.items())


def estimate_cascade_saving(
    plan: Plan, *, evaluations: int = 500, stop: Callable[[], bool] = lambda: False
) -> Saving | None:
    """Replan without the cascade and compare. Return None if every member processes all rows.

    Args:
        plan: A plan whose members have loads.
        evaluations: Maximum matrices to evaluate.
        stop: Polled often. Once true, the search returns its best result.
    """
    members = plan.problem.members
    if all(member.load == 1 for member in members):
        return None
    label, value = _get_objective_metric(plan)
    single_stage = with_loads(plan.open_problem, (1.0,) * len(members))
    try:
        _, without = _get_objective_metric(make_plan(single_stage, evaluations=evaluations, stop=stop))
    except EnsembleError:  # only the cascade meets the objective
        without = None
    gain = None
    if value and without:
        is_lower_better = plan.problem.objective.goal in _MINIMIZED_GOALS
        gain = without / value if is_lower_better else value / without
    return Saving(plan.members_per_row, len(members), plan.stages, label, value, without, gain)


def _copy_device(device: Device, count: int, existing: Sequence[Device]) -> list[Device]:
    """Return `count` copies of a device, with names that no existing device has."""
    taken = {other.name for other in existing}
    names = (f"{device.type.lower()}-more-{index}" for index in itertools.count())
    free_names = itertools.islice((name for name in names if name not in taken), count)
    return [dataclasses.replace(device, name=name, uuid=None, source="what-if") for name in free_names]


def _get_objective_metric(plan: Plan) -> tuple[str, float]:
    """Return the label and value of the objective's metric."""
    match plan.problem.objective.goal:
        case Goal.GOODPUT:
            return "rows/s in time", plan.goodput or 0.0
        case Goal.LATENCY:
            return "ms of p99", (plan.p99_seconds or 0.0) * 1000
        case Goal.FEWEST_DEVICES:
            return "devices", float(len(plan.devices))
        case Goal.LOWEST_COST:
            return "an hour", plan.price
    return "rows/s", plan.rate
