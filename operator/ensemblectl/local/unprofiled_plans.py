"""Lets a saved `predict` start on CPUs without profiles.

Each core gets one worker with every member. Profiling would load the program a second time, mostly to predict a rate.
Only members that share layers would get another plan.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.objective import Goal
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.planning_problem import list_required_profiles
from ensemble_operator.manifests.transforms import allows_in_place, get_transform_key
from ensemble_operator.profiles.profile import Point, Profile, TransformFacts
from ensemble_operator.profiles.table import ProfileTable, build_table
from ensemble_runtime.config.transforms.spec import find_functions_options

_NOMINAL_SECONDS = 1.0
_UNMEASURED = TransformFacts("its plan needs no profile", rows=None)
"""Without `rows`, the server reports no predicted rate."""


def may_run_in_place(spec: EnsembleSpec) -> bool:
    """Return whether an ensemble is a `predict` that runs in place on all cores of a machine without GPUs."""
    options = find_functions_options(spec)
    if options is None or not options.predict or not allows_in_place(spec):
        return False
    return spec.objective.goal is Goal.THROUGHPUT and spec.objective.rate is None


def build_nominal_profiles(spec: EnsembleSpec, digests: Mapping[str, str], devices: Sequence[Device]) -> ProfileTable:
    """Return profiles from which the planner derives that plan. Their figures must not be shown or stored."""
    digest, device_type, precision, _ = get_transform_key(spec)
    profiles = [Profile(digest, device_type, precision, (Point(1, _NOMINAL_SECONDS, 0),), transform=_UNMEASURED)]
    for request in list_required_profiles(spec, digests, devices):
        point = Point(min(request.batch_sizes), _NOMINAL_SECONDS, 0)
        profiles.append(Profile(request.digest, request.device_type, request.precision, (point,)))
    return build_table(profiles)
