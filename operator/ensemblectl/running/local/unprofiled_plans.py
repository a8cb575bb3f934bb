"""Lets a saved function that runs in-process start on CPUs without profiles, and without the solver.

Each core gets one worker with every member. Profiling would load the program a second time, mostly to predict a rate,
and the solver would keep SciPy in the memory of `up`. Only members that share layers would get another plan.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.objective import Goal
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.planning_problem import list_required_profiles
from ensemble_operator.manifests.transforms import allows_in_process, get_transform_key
from ensemble_operator.planner import Plan, Problem
from ensemble_operator.profiles.profile import Point, Profile, TransformFacts
from ensemble_operator.profiles.table import ProfileTable, build_table
from ensemble_runtime.config import ModelFormat
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.transforms.spec import find_functions_options

_NOMINAL_SECONDS = 1.0
_UNMEASURED = TransformFacts("its plan needs no profile", rows=None)
"""Without `rows`, the server reports no predicted rate."""
_MAX_SMALL_ROW_BYTES = 2**16
"""A Python member with larger rows may be a network, for which the largest batch size could need too much memory."""


def may_run_in_process(spec: EnsembleSpec) -> bool:
    """Return whether an ensemble runs in-process on all cores of a machine without GPUs, whatever its profiles are."""
    is_open = spec.objective.goal is Goal.THROUGHPUT and spec.objective.rate is None
    if not is_open or not allows_in_process(spec):
        return False
    return _is_predict(spec) or _suits_largest_batch(spec)


def _is_predict(spec: EnsembleSpec) -> bool:
    options = find_functions_options(spec)
    return options is not None and options.predict


def _suits_largest_batch(spec: EnsembleSpec) -> bool:
    """Return whether the workers share one copy of each member, and no batch size is too large for it."""
    has_small_rows = spec.row_bytes <= _MAX_SMALL_ROW_BYTES
    for member in spec.members:
        is_small_class = member.model.format == ModelFormat.PYTHON and has_small_rows
        if not is_small_class and not format_info(member.model.format).is_tabular:
            return False
    return True


def build_nominal_profiles(spec: EnsembleSpec, digests: Mapping[str, str], devices: Sequence[Device]) -> ProfileTable:
    """Return profiles with one batch size for each member. Their figures must not be shown or stored."""
    digest, device_type, precision, _ = get_transform_key(spec)
    profiles = [Profile(digest, device_type, precision, (Point(1, _NOMINAL_SECONDS, 0),), transform=_UNMEASURED)]
    select_size = min if _is_predict(spec) else max  # the records of `predict` share no calls
    for request in list_required_profiles(spec, digests, devices):
        point = Point(select_size(request.batch_sizes), _NOMINAL_SECONDS, 0)
        profiles.append(Profile(request.digest, request.device_type, request.precision, (point,)))
    return build_table(profiles)


def build_nominal_plan(problem: Problem) -> Plan:
    """Return the plan in which each device has every member, for a problem with nominal profiles."""
    devices, members = problem.devices, problem.members
    sizes = tuple(member.profiles[devices[0].type].points[0].batch_size for member in members)
    row_seconds = [_NOMINAL_SECONDS / size for size in sizes]
    shares = tuple(seconds / sum(row_seconds) for seconds in row_seconds)
    work = (1 / len(devices),) * len(members)
    rate = len(devices) / sum(row_seconds)
    return Plan(
        problem,
        matrix=(sizes,) * len(devices),
        shares=(shares,) * len(devices),
        work=(work,) * len(devices),
        rate=rate,
        bound=rate,
        baseline_rate=rate,
        bottleneck=devices[0].name,
        bottleneck_member=members[0].name,
    )
