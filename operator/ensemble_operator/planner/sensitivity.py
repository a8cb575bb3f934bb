"""Compares a cascade's plan with the best plan without the cascade."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from ensemble_operator.api.objective import Goal
from ensemble_operator.planner.model.plan import Plan
from ensemble_operator.planner.solve import make_plan
from ensemble_operator.planner.variants.cascades import with_loads
from ensemble_runtime.errors import EnsembleError


@dataclass(frozen=True, slots=True)
class Saving:
    """A comparison of a cascade with the best plan that runs every member on every row."""

    members: float
    """Mean number of members that process a row."""
    of: int
    stages: tuple[tuple[float, tuple[str, ...]], ...]
    """Each stage as (fraction of rows that reach it, members)."""
    what: str
    """Label and unit of the objective's metric."""
    value: float
    without: float | None
    """The metric without the cascade; None if no such plan meets the objective."""
    gain: float | None
    """Improvement factor of `value` over `without`."""

    @property
    def told(self) -> str:
        """A one-line summary of the comparison."""
        if self.gain is None or self.without is None:
            return "no plan meets the objective without the cascade"
        rounded = float(f"{self.without:.3g}")
        without = f"{rounded:,.0f}" if self.without >= 100 else f"{self.without:.3g}"
        return f"{self.gain:.2f}x compared with {without} {self.what} without the cascade"

    def document(self) -> dict[str, Any]:
        """Return the comparison as plain data."""
        return {
            "membersPerRow": round(self.members, 4),
            "members": self.of,
            "stages": [{"reached": share, "members": list(names)} for share, names in self.stages],
            "compared": self.what,
            "value": self.value,
            **({} if self.without is None else {"withoutCascade": self.without, "gain": self.gain}),
        }


def saving(plan: Plan, *, evaluations: int = 500, stop: Callable[[], bool] = lambda: False) -> Saving | None:
    """Replan without the cascade and compare. Return None if every member processes all rows.

    Args:
        plan: A plan whose members have loads.
        evaluations: Maximum matrices to evaluate.
        stop: Polled often. Once true, the search returns its best result.
    """
    members = plan.problem.members
    if all(member.load == 1 for member in members):
        return None
    what, value = _objective_metric(plan)
    without: float | None = None
    try:
        whole = with_loads(plan.open_problem, (1.0,) * len(members))
        without = _objective_metric(make_plan(whole, evaluations=evaluations, stop=stop))[1]
    except EnsembleError:
        pass  # only the cascade meets the objective
    lower_is_better = plan.problem.objective.goal in (Goal.LATENCY, Goal.FEWEST_DEVICES, Goal.LOWEST_COST)
    gain = None if not without or not value else without / value if lower_is_better else value / without
    return Saving(plan.members_per_row, len(members), plan.stages, what, value, without, gain)


def _objective_metric(plan: Plan) -> tuple[str, float]:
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
