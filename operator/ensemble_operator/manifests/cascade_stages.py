"""The stages of a cascade between manifest, plan and runtime, with the share of the rows that reaches each."""

from __future__ import annotations

from collections.abc import Mapping

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.planner.open_stages import OpenStages
from ensemble_operator.planner.plan import Plan
from ensemble_runtime.config import Combination
from ensemble_runtime.config.combination import default_stages, stage_count

MIN_STAGE_RATIO = 0.001
"""Of all rows: what a member is planned for that hardly any reaches."""


def get_member_loads(spec: EnsembleSpec) -> dict[str, float]:
    """The share of the rows that comes to each member, where that is known; the others see all."""
    cascade = spec.combination.cascade
    if cascade is None or not cascade.stages or not cascade.reached:
        return {}
    loads = dict.fromkeys((member.name for member in spec.members), max(cascade.reached[-1], MIN_STAGE_RATIO))
    for stage, share in zip(cascade.stages, cascade.reached, strict=False):
        loads |= dict.fromkeys(stage, max(share, MIN_STAGE_RATIO))
    return loads


def build_open_stages(spec: EnsembleSpec) -> OpenStages | None:
    """What the planner has to know in order to choose the stages; None where they are written or no share is known."""
    cascade = spec.combination.cascade
    if cascade is None or cascade.stages or not cascade.reached:
        return None
    weights = tuple(member.weight for member in spec.members)
    return OpenStages(spec.combination.rule, weights, max(cascade.reached[-1], MIN_STAGE_RATIO))


def apply_planned_stages(combination: Combination, weights: Mapping[str, float], plan: Plan) -> Combination:
    """The combination with the stages of a plan, and the shares that it counts on, for the runtime.

    Where the plan knows of no stages, the members are asked in the order of their costs.
    """
    cascade = combination.cascade
    if cascade is None:
        return combination
    stages, loads = cascade.stages, {member.name: member.load for member in plan.problem.members}
    known = plan.problem.open_stages is not None or any(load < 1 for load in loads.values())
    if not stages and known:
        stages = tuple(names for _, names in plan.stages)
    elif not stages:
        stages = default_stages(combination.rule, weights, plan.seconds_per_row)
    asked = {name for stage in stages for name in stage}
    firsts = (*(stage[0] for stage in stages), *([name for name in loads if name not in asked][:1]))
    reached = tuple(loads[name] for name in firsts) if known else ()
    return combination.model_copy(update={"cascade": cascade.model_copy(update={"stages": stages, "reached": reached})})


def with_stage_ratios(spec: EnsembleSpec, reached: tuple[float, ...]) -> EnsembleSpec:
    """The spec with shares that were seen in the place of those that it states; as it is where they do not fit it."""
    cascade = spec.combination.cascade
    if cascade is None or len(reached) != stage_count(cascade, len(spec.members)):
        return spec
    seen = cascade.model_copy(update={"reached": reached})
    return spec.model_copy(update={"combination": spec.combination.model_copy(update={"cascade": seen})})
