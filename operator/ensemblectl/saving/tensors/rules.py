"""Applies `rule` and `weights`, for an ensemble without a combine function."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np

from ensemble_runtime.config import Combination, Datatype, OutputKind, Predictions, Rule, TensorSpec
from ensemble_runtime.config.combining.rules import builtin_rules, rule_traits
from ensemble_runtime.models.backends.trees.backend import format_class
from ensemble_runtime.models.combine.outputs import combine_outputs
from ensemble_runtime.models.members.postprocess import sigmoid, softmax
from ensemble_runtime.programs.functions.structures import rebuild, to_array
from ensemble_runtime.programs.transforms.base import Array
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.formats.tabular import is_classifier
from ensemblectl.saving.reading.definition import LiveModel, is_proxy
from ensemblectl.saving.reading.sample import encode_texts
from ensemblectl.saving.running.plain import EnsembleRun, Flat, PlainEnsemble
from ensemblectl.saving.tensors.arrangement import arrange_runs
from ensemblectl.saving.tensors.outputs import ObservedOutputs, are_distributions, declare_outputs
from ensemblectl.util.messages import format_names


@dataclass(frozen=True)
class Weighting:
    """A built-in rule, and each member's weight."""

    rule: str
    weights: Sequence[float]


@dataclass(frozen=True)
class RuleSetup:
    """The part of a manifest that applies a built-in rule."""

    combination: Combination
    outputs: Sequence[TensorSpec]
    weights: Sequence[float]
    logits: frozenset[str]
    """The user's names of the members whose outputs are logits."""

    def compute_results(self, members: Sequence[ObservedOutputs], outputs: Mapping[str, Flat]) -> dict[str, Array]:
        """Apply the rule to the outputs of one run, which are by the user's name of each member."""
        values = self.convert_outputs(members, outputs)
        combined = combine_outputs(self.outputs, self.combination, self.weights, values)
        return {spec.name: results for spec, results in zip(self.outputs, combined, strict=True)}

    def convert_outputs(self, members: Sequence[ObservedOutputs], outputs: Mapping[str, Flat]) -> list[Array]:
        """Return each output as the members pass it to the rule, (members, rows, *shape)."""
        values = []
        for leaf, spec in enumerate(self.outputs):
            arrays = []
            for member in members:
                own = outputs[member.model.name].leaves[leaf]
                own = encode_texts(own[np.newaxis] if member.is_wrapped else own).astype(spec.numpy)
                if member.model.name in self.logits:
                    own = sigmoid(own) if spec.has_sigmoid else softmax(own)
                arrays.append(own)
            values.append(np.stack(arrays))
        return values


def attach_rule(plain: PlainEnsemble, weighting: Weighting | None, runs: Sequence[EnsembleRun]) -> list[EnsembleRun]:
    """Make plain Python apply the rule before any `postprocess`, and return the runs with their results.

    Raises:
        SaveError: The members do not suit the rule, or the function fails.
    """
    if weighting is None or not plain.definition.has_postprocess:
        return list(runs)
    arrangement = arrange_runs(plain, runs, len(runs))
    members = [arrangement.describe_member(model, growth=None) for model in plain.definition.models]
    outputs, _ = declare_outputs(members, is_shared=True)
    plain.apply_rule = partial(_apply_rule, set_up_rule(weighting, members, outputs, notes=[]), members)
    return [replace(run, results=plain.combine(run.sample, run.outputs)) for run in runs]


def _apply_rule(rule: RuleSetup, members: Sequence[ObservedOutputs], outputs: Mapping[str, Flat]) -> Any:
    """Return the rule's output for one run, in the structure of the first member's."""
    try:
        values = rule.convert_outputs(members, outputs)
    except ValueError as error:
        shapes = ", ".join(f"{list(flat.leaves[0].shape)} from '{name}'" for name, flat in outputs.items())
        raise SaveError(f"a rule needs the same rows from all members, but got {shapes}; pass `combine`") from error
    specs = []
    for spec, stacked in zip(rule.outputs, values, strict=True):
        specs.append(spec.model_copy(update={"shape": stacked.shape[2:]}))  # a probe may have another size
    combined = combine_outputs(specs, rule.combination, rule.weights, values)
    first = members[0]
    leaves = [to_array(rows[0, ...] if first.is_wrapped else rows) for rows in combined]
    return rebuild(outputs[first.model.name].structure, leaves)


def read_weighting(
    rule: str | None, weights: Mapping[str, float] | Sequence[float] | None, names: Sequence[str]
) -> Weighting:
    """Check the arguments `rule` and `weights`.

    Raises:
        SaveError: One is invalid, or the rule would ignore the weights.
    """
    valid = builtin_rules(lambda traits: not traits.needs_model and traits.kind is None)
    chosen = next((name for name in valid if name.lower() == str(rule or Rule.MEAN).lower()), None)
    if chosen is None:
        raise SaveError(f"rule: got {rule!r}, expected one of {', '.join(valid)}; or pass `combine` with a function")
    if weights is None:
        return Weighting(chosen, [1.0] * len(names))
    traits = rule_traits(chosen)
    if not traits.weighted and traits.weighted_variant is None:
        raise SaveError(f"weights: the rule {chosen} has no weights; remove them, or pass `combine` with a function")
    return Weighting(str(traits.weighted_variant or chosen), _read_weights(weights, names))


def _read_weights(weights: Mapping[str, float] | Sequence[float], names: Sequence[str]) -> list[float]:
    if len(weights) != len(names) or (isinstance(weights, Mapping) and weights.keys() != set(names)):
        raise SaveError(f"weights: expected one for each of {format_names(names)}")
    numbers = [float(weights[name]) for name in names] if isinstance(weights, Mapping) else list(map(float, weights))
    if not (np.isfinite(numbers).all() and min(numbers) >= 0 and max(numbers) > 0):
        raise SaveError(f"weights: got {numbers}, expected finite numbers of at least 0, and one above it")
    return numbers


def set_up_rule(
    weighting: Weighting, members: Sequence[ObservedOutputs], outputs: Sequence[TensorSpec], notes: list[str]
) -> RuleSetup:
    """Decide whether the rule combines class probabilities, which allows a cascade, or plain values.

    Raises:
        SaveError: The rule needs class scores that the members lack, or their classes differ.
    """
    spec = outputs[0]
    has_scores = len(outputs) == 1 and spec.fixed and len(spec.shape) <= 1 and spec.datatype.fractions
    if not has_scores:
        return _set_up_values(weighting, outputs)

    others = sorted(member.model.name for member in members if not _has_probabilities(member))
    if not others or rule_traits(weighting.rule).implies_classes:
        if others:
            notes.append(f"{weighting.rule} takes the outputs of {format_names(others)} for logits")
        return _set_up_classes(weighting, members, spec, frozenset(others))
    if len(others) < len(members):
        raise SaveError(
            f"some members return probabilities, but {format_names(others)} do not; pass rule='SoftVote' if "
            "these return logits, or `combine` with a function"
        )
    may_be_logits = spec.shape not in ((), (1,)) and any(member.model.is_network for member in members)
    if may_be_logits:
        notes.append(f"{weighting.rule} combines the outputs as they are; for logits, rule='SoftVote' adds a softmax")
    return _set_up_values(weighting, outputs)


def _set_up_classes(
    weighting: Weighting, members: Sequence[ObservedOutputs], spec: TensorSpec, logits: frozenset[str]
) -> RuleSetup:
    kind = OutputKind.BINARY if spec.shape in ((), (1,), (2,)) else OutputKind.MULTI_CLASS
    classes = _list_classes([member.model for member in members])
    scores = spec.model_copy(update={"kind": kind, "classes": classes})
    return RuleSetup(Combination(rule=weighting.rule), [scores], weighting.weights, logits)


def _set_up_values(weighting: Weighting, outputs: Sequence[TensorSpec]) -> RuleSetup:
    traits = rule_traits(weighting.rule)
    are_labels = not any(spec.datatype.fractions for spec in outputs)
    if traits.implies_classes and not (traits.votes and are_labels):
        raise SaveError(f"rule: {weighting.rule} needs one score for each class; pass `combine` with a function")
    specs = []
    for spec in outputs:
        becomes_float = not (traits.votes or spec.text or spec.datatype.fractions)  # such as a mean of integers
        specs.append(spec.model_copy(update={"datatype": Datatype.FP64}) if becomes_float else spec)
    combination = Combination(rule=weighting.rule, predictions=Predictions.VALUES)
    return RuleSetup(combination, specs, weighting.weights, frozenset())


def _has_probabilities(member: ObservedOutputs) -> bool:
    rows = np.concatenate(member.list_arrays(0))
    is_one_column = rows.size == len(rows)
    if not is_one_column:
        return are_distributions(rows)
    return is_classifier(member.model) and bool(((rows >= 0) & (rows <= 1)).all())


def _list_classes(models: Sequence[LiveModel]) -> tuple[str, ...]:
    """Return the names of the classes, if any member has them. XGBoost knows only their indices."""
    known: dict[tuple[str, ...], Any] = {}
    for model in models:
        if is_proxy(model.model):
            continue
        classes = tuple(map(format_class, getattr(model.model, "classes_", ())))
        if classes and classes != tuple(map(str, range(len(classes)))):
            known[classes] = model.name
    if len(known) > 1:
        raise SaveError(f"the classes of {format_names(known.values())} differ; pass `combine` with a function")
    return next(iter(known), ())
