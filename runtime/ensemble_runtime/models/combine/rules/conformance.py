"""Conformance check for combination rules. Plug-in authors call `check_rule` from a test of their own."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.comparators import are_values_close
from ensemble_runtime.config import (
    Cell,
    Combination,
    Datatype,
    Member,
    ModelSource,
    OutputKind,
    RuntimeConfig,
    TensorSpec,
)
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.models.backends.base import default_cpu_device, make_trusted_source
from ensemble_runtime.models.backends.registry import detect_format, read_signature
from ensemble_runtime.models.combine.rules.base import (
    ALL_ROWS,
    Accumulator,
    Array,
    ElementwiseMaximum,
    Mask,
    WeightedSum,
    combine_at_once,
    member_shares,
)
from ensemble_runtime.models.combine.rules.registry import load_rule, make_accumulator, make_row_rule
from ensemble_runtime.models.members.postprocess import to_unit_length

_WEIGHTS = (1.0, 2.0, 4.0)
_ROWS = 40
_WIDTH = 4


def check_rule(name: str, values: Array | None = None, *, model: Path | None = None) -> None:
    """Check that a registered rule combines each row independently, and behaves as its traits declare.

    Args:
        name: The rule's entry-point name.
        values: The FP32 outputs of three members, (3, rows, *shape). The default is random probabilities of four
            classes, or embeddings or boxes for a rule of that `kind`.
        model: The file of `combination.model`, if the traits require one.

    Raises:
        AssertionError: The rule violates its contract or its traits.
        ManifestError: The rule is not installed, has no traits, or has the wrong base class.
    """
    traits = load_rule(name).traits
    assert traits == rule_traits(name), "the class and the table of built-in rules declare different traits"
    assert traits.needs_model == (model is not None), "pass `model` if and only if the traits set `needs_model`"
    values = _make_values(traits.kind) if values is None else values
    subject = _Subject(name, values.shape[2:], model)

    result = subject.combine(values)
    assert np.isfinite(result).all(), "the result is not finite"
    for row in range(len(result)):
        single = subject.combine(values[:, row : row + 1])
        assert _is_close(single, result[row : row + 1]), f"row {row} gives a different result alone than in a batch"

    _check_weights(subject, values, result)
    if not traits.needs_all_members:
        _check_missing_member(subject, values)
    if traits.per_row:
        is_elementwise = traits.streaming or traits.linear or traits.supports_cascade
        assert not is_elementwise, "a per-row rule cannot set `streaming`, `linear` or `supports_cascade`"
    else:
        _check_accumulator(subject, values, result)


@dataclass(frozen=True)
class _Subject:
    """A rule in an ensemble of three members with one output."""

    name: str
    shape: tuple[int, ...]
    model: Path | None

    def configure(self) -> RuntimeConfig:
        source = None
        if self.model is not None:
            source = make_trusted_source(self.model, read_signature(self.model, detect_format(self.model)))
        device = default_cpu_device()
        unread = ModelSource(uri="file:///member", format="Unread")
        members = tuple(Member(name=f"member-{i}", model=unread) for i in range(len(_WEIGHTS)))
        return RuntimeConfig(
            name="conformance",
            members=members,
            inputs=(TensorSpec(name="x", datatype=Datatype.FP32, shape=(1,)),),
            outputs=(TensorSpec(name="y", datatype=Datatype.FP32, shape=self.shape, kind=rule_traits(self.name).kind),),
            combination=Combination(rule=self.name, model=source),
            devices=(device,),
            cells=tuple(Cell(device=device.name, member=member.name, batch_size=1) for member in members),
        )

    def make_accumulator(self, weights: Sequence[float] = _WEIGHTS) -> Accumulator:
        config = self.configure()
        return make_accumulator(config.combination.of(config.outputs[0]), weights, np.float32)

    def combine(self, values: Array, weights: Sequence[float] = _WEIGHTS, arrived: Mask | None = None) -> Array:
        config = self.configure()
        shape = (values.shape[1], *config.combined_outputs[0].shape)
        copies = values.copy()
        if rule_traits(self.name).per_row:
            present = slice(None) if arrived is None else arrived
            rule = make_row_rule(config, self.model)
            result = np.array(rule.combine([copies[present]], member_shares(weights)[present])[0])
            assert result.shape == shape, f"the result has shape {result.shape}, and the traits declare {shape}"
        else:
            result = np.full(shape, np.nan, np.float32)  # the output area holds stale rows
            combine_at_once(self.make_accumulator(weights), result, ALL_ROWS, list(copies), arrived)
        assert np.array_equal(copies, values, equal_nan=True), "the rule modifies the members' values"
        return result


def _make_values(kind: OutputKind | None) -> Array:
    random = np.random.default_rng(0)
    size = (len(_WEIGHTS), _ROWS)
    if kind is OutputKind.EMBEDDING:
        return to_unit_length(random.normal(size=(*size, _WIDTH)).astype(np.float32))
    if kind is OutputKind.DETECTION:  # two boxes of class 0, which overlap those of the other members
        corners = np.array([[0, 0, 20, 20], [50, 50, 70, 70]]) + random.random((*size, 2, 4))
        scores = random.uniform(0.5, 1, (*size, 2, 1))
        return np.concatenate((corners, scores, np.zeros_like(scores)), axis=-1, dtype=np.float32)
    return random.dirichlet(np.ones(_WIDTH), size).astype(np.float32)


def _is_close(actual: Array, expected: Array) -> bool:
    return are_values_close(expected, actual, tolerances.RULE_CONFORMANCE)


def _check_weights(subject: _Subject, values: Array, result: Array) -> None:
    traits = rule_traits(subject.name)
    uses_weights = not _is_close(subject.combine(values, _WEIGHTS[::-1]), result)
    assert uses_weights == traits.weighted, f"`weighted` is {traits.weighted}, but other weights show the opposite"
    if traits.weighted_variant is not None:
        variant = _Subject(traits.weighted_variant, subject.shape, subject.model)
        unweighted = variant.combine(values, [1.0] * len(_WEIGHTS))
        assert _is_close(unweighted, result), "`weighted_variant` gives another result with equal weights"


def _check_missing_member(subject: _Subject, values: Array) -> None:
    stale = values.copy()
    stale[1] = np.nan
    result = subject.combine(stale, arrived=np.array([True, False, True]))
    assert np.isfinite(result).all(), "the result is not finite without one member; set `needs_all_members`"


def _check_accumulator(subject: _Subject, values: Array, result: Array) -> None:
    traits = rule_traits(subject.name)
    accumulator = subject.make_accumulator()
    if traits.streaming:
        is_mergeable = isinstance(accumulator, WeightedSum | ElementwiseMaximum)
        assert is_mergeable, "`streaming` requires a WeightedSum or an ElementwiseMaximum"
    if not traits.linear and not traits.supports_cascade:
        return
    assert isinstance(accumulator, WeightedSum), "`linear` and `supports_cascade` require a WeightedSum"
    if traits.linear:
        weighted_sum = np.tensordot(accumulator.shares, values, axes=1)
        assert _is_close(weighted_sum, result), "`linear` is set, but the result is not the weighted sum of the values"
    if traits.supports_cascade:
        terms = values if accumulator.prepare is None else accumulator.prepare(values)
        spread = np.ptp(terms, axis=-1).max()
        assert spread <= accumulator.term_range, f"two classes differ by {spread:g}, which exceeds `term_range`"
