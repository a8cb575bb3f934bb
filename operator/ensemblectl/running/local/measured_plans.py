"""Caches the fastest plan that `plan --measure` found, next to the profiles.

The cache key hashes everything that the plan depends on: members, digests, profiles, serving settings and devices. A
field added in a later release is hashed only if it differs from its default, so upgrades keep cached plans valid.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from dataclasses import MISSING, dataclass, fields, is_dataclass, replace
from pathlib import Path
from typing import Any

from pydantic import BaseModel, ConfigDict, ValidationError
from pydantic_core import to_json

from ensemble_operator import planner
from ensemble_operator.api.objective import Goal
from ensemble_operator.planner import Plan, with_folds, with_pairs
from ensemble_operator.profiles.profile import Profile
from ensemble_runtime.config import BatchSize, Schema
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.migrations.plans import get_always_hashed_fields
from ensemble_runtime.util.formatting import format_number
from ensemblectl.running.local.planning import PlanningInput
from ensemblectl.running.local.profile_store import get_default_root, replace_file
from ensemblectl.util.messages import note

_SPEC_FIELDS = ("members", "inputs", "outputs", "combination", "objective", "serving")
FORMAT_VERSION = 1
"""Version of the cache file; files of the first release omit it and have the same format."""


def stable_hash(value: object) -> str:
    """Return the SHA-256 digest of pydantic models, dataclasses, collections and plain values."""
    return hashlib.sha256(to_json(_to_plain(value))).hexdigest()


def _to_plain(value: Any, serialized: Any = MISSING) -> object:
    """Convert a value to plain data; `serialized` is its model's form of it, such as 30.0 for 30 in a float field."""
    if isinstance(value, BaseModel):
        serialized = value.model_dump(mode="json") if serialized is MISSING else serialized
        return {name: _to_plain(getattr(value, name), serialized[name]) for name in _hashed_fields(value)}
    if is_dataclass(value) and not isinstance(value, type):
        return {name: _to_plain(getattr(value, name)) for name in _hashed_fields(value)}
    if isinstance(value, Mapping):
        return {
            key: _to_plain(inner, MISSING if serialized is MISSING else serialized[key]) for key, inner in value.items()
        }
    if isinstance(value, (list, tuple)):
        return [_to_plain(inner, MISSING if serialized is MISSING else serialized[i]) for i, inner in enumerate(value)]
    return value if serialized is MISSING else serialized


def _hashed_fields(value: Any) -> list[str]:
    """Return the names of the fields that enter the hash."""
    if isinstance(value, BaseModel):
        declared = type(value).model_fields.items()
        defaults = {name: field.get_default(call_default_factory=True, validated_data={}) for name, field in declared}
    else:
        defaults = {x.name: x.default if x.default_factory is MISSING else x.default_factory() for x in fields(value)}
    first = get_always_hashed_fields(type(value).__name__)
    return [name for name, default in defaults.items() if name in first or getattr(value, name) != default]


@dataclass(frozen=True)
class MeasuredPlan:
    """A plan and its measured throughput."""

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
    """The cache file; fields added by later releases are ignored."""

    model_config = ConfigDict(extra="ignore")

    format_version: int = FORMAT_VERSION
    rate: float
    split: tuple[str, ...] | None
    """Members that are partitioned across a device pair; None if the plan has no pairs."""
    folds: tuple[tuple[str, ...], ...] = ()
    """The fused groups."""
    cells: tuple[_Cell, ...]


def save_measured_plan(prepared: PlanningInput, measured: MeasuredPlan) -> bool:
    """Cache a plan, and return whether it was cached; only the Throughput objective uses the cache."""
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
        note(f"cannot save the plan: {error.strerror}: {error.filename}")
        return False
    return True


def load_measured_plan(prepared: PlanningInput) -> MeasuredPlan | None:
    """Return the cached plan for this input, if any, and report its use on stderr."""
    path = _plan_path(prepared)
    try:
        stored = _StoredPlans.model_validate_json(path.read_bytes())
        problem = with_folds(prepared.problem, stored.folds)
        if stored.split is not None:
            problem = with_pairs(problem, frozenset(stored.split)) or problem
        cells = {(cell.node, cell.device, cell.member): cell.batch_size for cell in stored.cells}
        measured = MeasuredPlan(replace(planner.given_plan(problem, cells), posed=prepared.problem), stored.rate)
    except FileNotFoundError:
        return None
    except (OSError, ValidationError, EnsembleError) as error:
        note(f"ignoring the saved plan ({path}): {str(error).splitlines()[0]}")
        return None
    note(
        f"using plan {measured.plan.digest}, the fastest in `ensemblectl plan --measure`: "
        f"{format_number(measured.rate)} {measured.plan.unit}/s measured"
    )
    return measured


def _plan_path(prepared: PlanningInput) -> Path:
    """Return the cache file, named by everything that a plan and its throughput depend on."""
    problem = prepared.problem
    key: list[object] = [
        {name: getattr(prepared.ensemble.spec, name) for name in _SPEC_FIELDS},
        sorted(prepared.digests.items()),
        problem.devices,
        [sorted(_unfused_profiles(own)) for member in problem.members for own in (member.profiles, member.pairs)],
        sorted(problem.interference.items()),
    ]
    if problem.transform is not None:
        key += [prepared.ensemble.spec.transforms, problem.transform]
    return get_default_root().parent / "plans" / f"{stable_hash(key)}.json"


def _unfused_profiles(profiles: Mapping[str, Profile]) -> Iterator[tuple[str, Profile]]:
    """Yield profiles without their fused costs, so that measuring those later keeps the cached plan valid."""
    for type_, profile in profiles.items():
        points = tuple(replace(point, further_seconds=0.0, is_unfusable=False) for point in profile.points)
        yield type_, replace(profile, points=points, architecture=None, engine=None, layers=(), has_no_layers=False)
