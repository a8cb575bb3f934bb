"""The allocation solver: places members on devices and chooses their batch sizes, from measured profiles.

Build a `Problem`, and call `make_plan` to get a `Plan`. The package does no I/O. The solver's names are imported on
first use, so that code that only reads plans does not load NumPy. The functions `explain.explain` and `saving.saving`
share their modules' names, so import them from those modules.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import TYPE_CHECKING

from ensemble_operator.planner._aliases import ALIASES, AliasImporter
from ensemble_operator.planner.model.plan import Plan
from ensemble_operator.planner.model.problem import Fold, OpenStages, PlanMember, Problem
from ensemble_operator.planner.variants.fusion import with_folds
from ensemble_operator.planner.variants.partitioning import with_pairs

if TYPE_CHECKING:
    from ensemble_operator.planner.evaluate import given_plan
    from ensemble_operator.planner.explain import Explanation, OneMore, curve, one_more, what_if
    from ensemble_operator.planner.search.multi_start import Progress
    from ensemble_operator.planner.sensitivity import Saving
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

_LAZY_EXPORTS = {
    "search.multi_start": ("Progress",),
    "explain": ("Explanation", "OneMore", "curve", "one_more", "what_if"),
    "evaluate": ("given_plan",),
    "sensitivity": ("Saving",),
    "solve": ("candidates", "make_plan"),
    "variants.cascades": ("with_loads",),
}


def __getattr__(name: str) -> object:
    for module, names in _LAZY_EXPORTS.items():
        if name in names:
            return getattr(import_module(f"{__name__}.{module}"), name)
    if name in ALIASES:
        return import_module(f"{__name__}.{name}")
    raise AttributeError(f"module '{__name__}' has no attribute '{name}'")


sys.meta_path.append(AliasImporter())
