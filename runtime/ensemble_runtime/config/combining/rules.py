"""Traits of the combination rules: all that code outside `combine.rules` may know about a rule.

The traits of built-in rules are declared here, so that the operator reads them without importing numpy. A plug-in
declares its own in the `traits` attribute of its class.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from ensemble_runtime.config.base import OutputKind, Predictions, Rule
from ensemble_runtime.config.member import TensorSpec
from ensemble_runtime.util.registry import Registry


@dataclass(frozen=True, slots=True, kw_only=True)
class RuleTraits:
    """The properties of a rule that validation, planning and the pipeline depend on."""

    weighted: bool = False
    """The rule uses the members' weights."""
    needs_positive_weight: bool = False
    """A manifest in which all weights are 0 is rejected; otherwise such weights count as equal."""
    weighted_variant: str | None = None
    """For an unweighted rule, the weighted rule for which `ensemblectl evaluate` fits weights."""
    streaming: bool = False
    """The accumulator is a `WeightedSum` or an `ElementwiseMaximum`, so shards can send partial sums."""
    linear: bool = False
    """The result is a weighted sum of the members' probabilities or values, so a fused group can compute it."""
    supports_cascade: bool = False
    """The accumulator is a `WeightedSum` whose `term_range` bounds the effect of members that have not run."""
    needs_classes: bool = False
    """On probabilities, the rule works across the last axis, which must hold two or more classes."""
    votes: bool = False
    """Members vote. Plain values and text are treated as labels, which cannot be streamed."""
    needs_non_negative: bool = False
    """The result is NaN if a member returns a negative value."""
    needs_all_members: bool = False
    """The rule cannot combine a subset of the members, which rules out a quorum."""
    kind: OutputKind | None = None
    """The only kind of output that the rule combines, if it is specific to one."""
    per_row: bool = False
    """The rule is a `PerRowRule`: it combines all outputs together, and no output can have a rule of its own."""
    needs_model: bool = False
    """The rule feeds `combination.model` with the members' single output, concatenated along the last axis."""
    output_shape: Callable[[TensorSpec, int], tuple[int, ...]] | None = None
    """Maps (member output, number of members) to the fixed shape of a combined row. None keeps the shape."""
    pads_members: bool = False
    """Members may return narrower embeddings than the output declares, which are padded with zeros."""
    implies_classes: bool = False
    """The rule is meant for classifiers, so `ensemblectl init --rule` takes the main output for class scores."""
    combines: bool = True
    """False if the combiner leaves the members' outputs to a transform."""

    def can_stream(self, predictions: Predictions) -> bool:
        """Return whether the rule streams on this kind of prediction."""
        return self.streaming and not (self.votes and predictions is Predictions.VALUES)


_SUM = RuleTraits(weighted=True, needs_positive_weight=True, streaming=True, supports_cascade=True)

BUILTIN_TRAITS: Mapping[str, RuleTraits] = {
    Rule.MEAN: RuleTraits(weighted_variant=Rule.WEIGHTED_MEAN, streaming=True, linear=True, supports_cascade=True),
    Rule.WEIGHTED_MEAN: replace(_SUM, linear=True),
    Rule.SOFT_VOTE: replace(_SUM, linear=True, implies_classes=True),
    Rule.HARD_VOTE: replace(_SUM, needs_classes=True, votes=True, implies_classes=True),
    Rule.MEDIAN: RuleTraits(needs_classes=True),
    Rule.TRIMMED_MEAN: RuleTraits(needs_classes=True),
    Rule.GEOMETRIC_MEAN: replace(_SUM, needs_positive_weight=False, needs_classes=True, needs_non_negative=True),
    Rule.MAXIMUM: RuleTraits(streaming=True, needs_classes=True),
    Rule.MINIMUM: RuleTraits(needs_classes=True),
    Rule.STACKING: RuleTraits(per_row=True, needs_all_members=True, needs_model=True),
    Rule.CONCATENATE: RuleTraits(
        weighted=True,
        needs_all_members=True,
        kind=OutputKind.EMBEDDING,
        output_shape=lambda spec, members: (*spec.shape[:-1], members * spec.shape[-1]),
        pads_members=True,
    ),
    Rule.WEIGHTED_BOXES_FUSION: RuleTraits(weighted=True, kind=OutputKind.DETECTION),
    Rule.NMS: RuleTraits(weighted=True, kind=OutputKind.DETECTION),
}

DEFAULT_RULE = Rule.MEAN
TRANSFORM_RULE = "Transform"
"""Stands in the place of a rule if a transform combines the members' outputs. It has no class."""
_TRANSFORM_TRAITS = RuleTraits(needs_all_members=True, combines=False)
LABEL_RULE = Rule.HARD_VOTE
"""Combines outputs that hold class labels or text, unless they name a rule of their own."""
MEAN_REPLACEMENTS: Mapping[OutputKind | None, str] = {OutputKind.DETECTION: Rule.WEIGHTED_BOXES_FUSION}
"""The rule that replaces a linear one, for each kind of output whose values have no elementwise mean."""

RULES: Registry[Any] = Registry("ensembles.rules")
"""The rule classes by name. Use `combine.rules.registry` to instantiate them."""


def installed_rules() -> tuple[str, ...]:
    """Return the names of the built-in rules, followed by those of installed plug-ins."""
    return tuple(dict.fromkeys((*BUILTIN_TRAITS, *RULES.list_names())))


def builtin_rules(predicate: Callable[[RuleTraits], bool]) -> list[str]:
    """Return the names of the built-in rules whose traits satisfy `predicate`."""
    return [str(name) for name, traits in BUILTIN_TRAITS.items() if predicate(traits)]


def is_installed(name: str) -> bool:
    """Return whether a rule is built in or provided by an installed plug-in."""
    return name in BUILTIN_TRAITS or name == TRANSFORM_RULE or name in RULES


def rule_traits(name: str) -> RuleTraits:
    """Return the traits of a rule, importing it if it is a plug-in.

    An unknown name gets the default traits. It is rejected, with the valid names, when a spec is accepted and when the
    runtime starts.
    """
    if name in BUILTIN_TRAITS:
        return BUILTIN_TRAITS[name]
    if name == TRANSFORM_RULE:
        return _TRANSFORM_TRAITS
    traits: RuleTraits = RULES.load(name).traits if is_installed(name) else RuleTraits()
    return traits
