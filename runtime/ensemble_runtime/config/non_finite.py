"""Decides whether NaN and infinity in a member's output are a failure, or values for the user's function. Pure.

The decision is that of the whole ensemble, so it does not depend on a member's node, engine or precision. It is safe
because no built-in elementwise rule hides a NaN; see `combine.rules.base`.
"""

from __future__ import annotations

from ensemble_runtime.config.combining.combination import Combination
from ensemble_runtime.config.combining.rules import BUILTIN_TRAITS
from ensemble_runtime.config.transforms.functions import FunctionsOptions
from ensemble_runtime.config.transforms.spec import Transformable


def can_pass_non_finite(ensemble: Transformable) -> bool:
    """Return whether a saved function gets such values as in plain Python. An engine's guard confirms each of them."""
    options = ensemble.transforms[-1].parse_options() if ensemble.transforms else None
    if not isinstance(options, FunctionsOptions):
        return False
    if options.reads_members:
        return True
    # A quorum leaves out the member, and combines the others.
    if not options.postprocess or ensemble.serving.quorum is not None:
        return False
    return all(_keeps_nan(ensemble.combination.of(spec)) for spec in ensemble.outputs)


def _keeps_nan(combination: Combination) -> bool:
    """A stacking model or a plug-in may turn NaN into a plausible result."""
    traits = BUILTIN_TRAITS.get(combination.rule)
    return traits is not None and not traits.needs_model
