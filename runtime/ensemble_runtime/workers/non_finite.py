"""Decides whether NaN and infinity in a member's output are a failure, or values for the user's function. Pure."""

from __future__ import annotations

from ensemble_runtime.config import Member, ModelFormat, Precision, Rule, RuntimeConfig
from ensemble_runtime.config.transforms.functions import FunctionsOptions

_PROPAGATING_RULES = (Rule.MEAN, Rule.WEIGHTED_MEAN)
"""A vote or a median would turn NaN into a plausible result."""


def can_return_non_finite(config: RuntimeConfig, member: Member) -> bool:
    """Return whether a saved function gets such values as in plain Python. An engine's guard confirms each of them."""
    options = config.transforms[-1].parse_options() if config.transforms else None
    if not isinstance(options, FunctionsOptions):
        return False
    # A graph that was converted to FP16 may overflow where the user's model does not.
    if member.precision is Precision.FP16 and member.model.format != ModelFormat.PYTHON:
        return False
    if options.reads_members:
        return True
    can_omit_member = member.shadow or config.serving.quorum is not None or config.combination.cascade is not None
    rules = {config.combination.of(spec).rule for spec in config.outputs}
    return options.postprocess and not can_omit_member and rules.issubset(_PROPAGATING_RULES)
