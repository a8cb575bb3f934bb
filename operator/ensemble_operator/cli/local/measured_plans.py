"""The plans that `plan --measure` found to be the fastest, kept beside the profiles for when the same is asked again.

A plan is kept under a hash of all that it depends on: members, their digests and profiles, what is served and how, and
the devices. Whatever changes of these, the next plan is made by prediction, as if nothing had been measured.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from dataclasses import MISSING, Field, dataclass, fields, is_dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import BaseModel, ConfigDict, ValidationError
from pydantic_core import PydanticUndefined, to_json

from ensemble_operator.api.objective import Goal
from ensemble_operator.cli.local.planning import PlanningInput
from ensemble_operator.cli.output import format_number, note
from ensemble_operator.profiles.profile import Profile
from ensemble_operator.profiles.store import get_default_root, replace_file
from ensemble_runtime.config import BatchSize, Schema
from ensemble_runtime.errors import EnsembleError

if TYPE_CHECKING:
    from ensemble_operator.planner.plan import Plan


# What a measured plan depends on, as one hash that releases agree on.
#
# A field that a release adds counts only where it says something: else each new field would lose every measured plan.


_FIRST_RELEASE_FIELDS = {
    "Combination": {"rule", "predictions", "trim", "model"},
    "Device": {"name", "node", "kind", "type", "memory_bytes", "cores", "uuid", "source", "driver"},
    "MemberSpec": {"name", "model", "weight", "precision", "shadow", "partition", "batch_sizes", "device_kinds"},
    "ModelSource": {"uri", "format", "sha256", "allow_pickle", "secret_name"},
    "Objective": {"goal", "rate", "p99_ms", "request_rows", "node_cost", "move_cost"},
    "Partition": {"objective", "latency_ms"},
    "Point": {"batch_size", "seconds", "memory_bytes", "second_bytes"},
    "Profile": {"digest", "device_type", "precision", "points", "partition"},
    "Quorum": {"min_members", "deadline_ms"},
    "Serving": {
        "timeout_ms",
        "batch_delay_ms",
        "queue_requests",
        "queue_rows",
        "max_body_mib",
        "member_timeout_ms",
        "startup_timeout_ms",
        "drain_ms",
        "quorum",
        "hosting",
    },
    "TensorSpec": {"name", "datatype", "shape", "max_length"},
}
"""The fields of the first release, by class: they count whatever they hold. Never changed."""


def stable_hash(facts: object) -> str:
    """SHA-256 of models, data classes, and collections and plain values of these."""
    return hashlib.sha256(to_json(_to_plain(facts))).hexdigest()


def _to_plain(value: Any, written: Any = MISSING) -> object:
    """Plain data; `written` is the value as its model writes it, e.g. 30 as 30.0 where a field is a float."""
    if isinstance(value, BaseModel):
        written = value.model_dump(mode="json") if written is MISSING else written
        return {name: _to_plain(getattr(value, name), written[name]) for name in _hashed_fields(value)}
    if is_dataclass(value) and not isinstance(value, type):
        return {name: _to_plain(getattr(value, name)) for name in _hashed_fields(value)}
    if isinstance(value, Mapping):
        return {key: _to_plain(inner, MISSING if written is MISSING else written[key]) for key, inner in value.items()}
    if isinstance(value, (list, tuple)):
        return [_to_plain(inner, MISSING if written is MISSING else written[i]) for i, inner in enumerate(value)]
    return value if written is MISSING else written


def _hashed_fields(value: Any) -> list[str]:
    """The fields that count."""
    first = _FIRST_RELEASE_FIELDS.get(type(value).__name__, set())
    return [name for name, default in _field_defaults(value) if name in first or getattr(value, name) != default]


def _field_defaults(value: Any) -> Iterator[tuple[str, object]]:
    """Every field with its default."""
    if isinstance(value, BaseModel):
        for name, field in type(value).model_fields.items():
            default = field.get_default(call_default_factory=True, validated_data={})
            yield name, MISSING if default is PydanticUndefined else default
    else:
        yield from ((field.name, _dataclass_default(field)) for field in fields(value))


def _dataclass_default(field: Field[Any]) -> object:
    return field.default if field.default_factory is MISSING else field.default_factory()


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
