"""The allocation solver: places members on devices and chooses their batch sizes, from measured profiles.

Build a `Problem`, and call `make_plan` to get a `Plan`. The package does no I/O. Only the names in `__all__` are
public.

To read the code, start at `solve`, which calls these packages:

- `model`: the problem, the plan, and the throughput of an allocation matrix.
- `search`: worst-fit decreasing, the greedy improvement, local search and the upper bound.
- `latency`: a queueing model and a simulation, for objectives with a p99.
- `variants`: cascade stages, fusion and partitioning.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from ensemble_operator.planner.model.plan import Plan
from ensemble_operator.planner.model.problem import Fold, OpenStages, PlanMember, Problem
from ensemble_operator.planner.model.transforms import TransformPlan, TransformStage
from ensemble_operator.planner.search.budget import Progress
from ensemble_operator.planner.variants.fusion import with_folds
from ensemble_operator.planner.variants.partitioning import with_pairs

if TYPE_CHECKING:
    from ensemble_operator.planner.evaluate import given_plan
    from ensemble_operator.planner.explain import Explanation
    from ensemble_operator.planner.sensitivity import OneMore, Saving, curve, one_more, what_if
    from ensemble_operator.planner.solve import candidates, make_plan
    from ensemble_operator.planner.variants.cascades import with_loads

__all__ = [
    "Explanation",
    "Fold",
    "OneMore",
    "OpenStages",
    "Plan",
    "PlanMember",
    "Problem",
    "Progress",
    "Saving",
    "TransformPlan",
    "TransformStage",
    "candidates",
    "curve",
    "given_plan",
    "make_plan",
    "one_more",
    "what_if",
    "with_folds",
    "with_loads",
    "with_pairs",
]

# These are imported on first use, so that code that only reads plans does not load NumPy.
_LAZY_EXPORTS = {
    "evaluate": ("given_plan",),
    "explain": ("Explanation",),
    "sensitivity": ("OneMore", "Saving", "curve", "one_more", "what_if"),
    "solve": ("candidates", "make_plan"),
    "variants.cascades": ("with_loads",),
}


def __getattr__(name: str) -> object:
    for module, names in _LAZY_EXPORTS.items():
        if name in names:
            return getattr(import_module(f"{__name__}.{module}"), name)
    raise AttributeError(f"module '{__name__}' has no attribute '{name}'")
