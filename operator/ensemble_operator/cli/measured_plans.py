"""The plans that `plan --measure` found to be the fastest, kept beside the profiles for when the same is asked again.

A plan is kept under a hash of all that it depends on: members, their digests and profiles, what is served and how, and
the devices. Whatever changes of these, the next plan is made by prediction, as if nothing had been measured.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import ConfigDict, ValidationError

from ensemble_operator.api.objective import Goal
from ensemble_operator.cli.output import format_number, note
from ensemble_operator.cli.plan_facts import stable_hash
from ensemble_operator.cli.planning_input import PlanningInput
from ensemble_operator.profiles.profile import Profile
from ensemble_operator.profiles.store import get_default_root, replace_file
from ensemble_runtime.config import BatchSize, Schema
from ensemble_runtime.errors import EnsembleError

if TYPE_CHECKING:
    from ensemble_operator.planner.plan import Plan

_SPEC_FIELDS = ("members", "inputs", "outputs", "combination", "objective", "serving")
FORMAT_VERSION = 1
"""Of a file that holds a plan; one without it is of the first release, which is the same."""


@dataclass(frozen=True)
class MeasuredPlan:
    """A plan, and what it was seen to reach."""

    plan: Plan
    rate: float
    """Rows per second."""


class _Cell(Schema):
    model_config = ConfigDict(extra="ignore")

    node: str
    device: str
    member: str
    batch_size: BatchSize


class _StoredPlans(Schema):
    """The file; what a later release adds to it is passed over."""

    model_config = ConfigDict(extra="ignore")

    format_version: int = FORMAT_VERSION
    rate: float
    split: tuple[str, ...] | None
    """Members that use both devices of a pair; None where no pair is a device."""
    folds: tuple[tuple[str, ...], ...] = ()
    """Members that were computed as one."""
    cells: tuple[_Cell, ...]


def save_measured_plan(prepared: PlanningInput, measured: MeasuredPlan) -> bool:
    """Note a plan as the one to serve; returns whether it was: only where the fastest is what the manifest asks for."""
    plan = measured.plan
    if plan.problem.objective.goal is not Goal.THROUGHPUT:
        return False
    cells = tuple(_Cell(node=d.node, device=d.name, member=name, batch_size=batch) for d, name, batch in plan.cells)
    split = tuple(sorted(plan.problem.split)) if plan.problem.companions else None
    path = _plan_path(prepared)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        stored = _StoredPlans(rate=measured.rate, split=split, folds=plan.problem.folded, cells=cells)
        replace_file(path, stored.model_dump_json(by_alias=True))
    except OSError as error:
        note(f"the plan cannot be kept: {error.strerror}: {error.filename}")
        return False
    return True


def load_measured_plan(prepared: PlanningInput) -> MeasuredPlan | None:
    """The plan that was the fastest when `--measure` asked the same, which is told on stderr; None if it never did."""
    from ensemble_operator.planner.folds import with_folds
    from ensemble_operator.planner.given import given_plan
    from ensemble_operator.planner.pairs import with_pairs

    path = _plan_path(prepared)
    try:
        noted = _StoredPlans.model_validate_json(path.read_bytes())
        problem = with_folds(prepared.problem, noted.folds)
        if noted.split is not None:
            problem = with_pairs(problem, frozenset(noted.split)) or problem
        cells = {(cell.node, cell.device, cell.member): cell.batch_size for cell in noted.cells}
        found = MeasuredPlan(given_plan(problem, cells), noted.rate)
    except FileNotFoundError:
        return None
    except (OSError, ValidationError, EnsembleError) as error:
        note(f"the plan that was measured earlier cannot be used ({path}): {str(error).splitlines()[0]}")
        return None
    note(
        f"plan {found.plan.digest}, which `ensemblectl plan --measure` found to be the fastest: "
        f"{format_number(found.rate)} rows/s measured"
    )
    return found


def _plan_path(prepared: PlanningInput) -> Path:
    return get_default_root().parent / "plans" / f"{stable_hash(_cache_key(prepared))}.json"


def _cache_key(prepared: PlanningInput) -> list[Any]:
    """All that a plan, and what it reaches, depends on."""
    problem = prepared.problem
    return [
        {name: getattr(prepared.ensemble.spec, name) for name in _SPEC_FIELDS},
        sorted(prepared.digests.items()),
        problem.devices,
        [
            sorted(_unfused_profiles(profiles))
            for member in problem.members
            for profiles in (member.profiles, member.pairs)
        ],
        sorted(problem.interference.items()),
    ]


def _unfused_profiles(profiles: Mapping[str, Profile]) -> Iterator[tuple[str, Profile]]:
    """Without what folds cost: that is measured later, too, and what was the fastest before need not be lost by it."""
    for type_, profile in profiles.items():
        points = tuple(replace(point, further_seconds=0.0) for point in profile.points)
        yield type_, replace(profile, points=points, architecture=None)
