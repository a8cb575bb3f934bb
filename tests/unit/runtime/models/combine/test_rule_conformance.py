"""Every registered rule behaves as its traits declare. Install a plug-in to run these tests on it, too."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import onnx
import pytest
from onnx import TensorProto, helper, numpy_helper

from ensemble_runtime.config import Rule, RuntimeConfig
from ensemble_runtime.config.combining.rules import RULES, RuleTraits, rule_traits
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.models.combine.rules.base import (
    Array,
    PerRowRule,
    Shares,
    WeightedSum,
)
from ensemble_runtime.models.combine.rules.registry import check_rules
from ensemble_runtime.plugins import BufferedAccumulator, ElementwiseRule, check_rule, normalise_shares
from ensemble_runtime.server.combiner import OutputAccumulators
from support.stepped_pipeline import arena_of, make_config

MEMBERS, ROWS, CLASSES = "abc", 40, 4
WEIGHTS = (1.0, 2.0, 4.0)
VALUES = np.random.default_rng(0).dirichlet(np.ones(CLASSES), (len(MEMBERS), ROWS)).astype(np.float32)


def config_with(name: str, weights: Sequence[float] = WEIGHTS) -> RuntimeConfig:
    model = {"model": {"uri": "file:///top.onnx", "format": "ONNX"}} if rule_traits(name).needs_model else {}
    return make_config(
        members=[{"name": member, "weight": weight} for member, weight in zip(MEMBERS, weights, strict=True)],
        cells=[("s0", member, 8) for member in MEMBERS],
        outputs=[{"name": "y", "datatype": "FP32", "shape": [CLASSES]}],
        combination={"rule": name, **model},
    )


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A meta-model that averages the members."""
    matrix = np.tile(np.eye(CLASSES, dtype=np.float32), (len(MEMBERS), 1)) / len(MEMBERS)
    graph = helper.make_graph(
        [helper.make_node("MatMul", ["members", "matrix"], ["y"])],
        "mean",
        [helper.make_tensor_value_info("members", TensorProto.FLOAT, ["rows", len(matrix)])],
        [helper.make_tensor_value_info("y", TensorProto.FLOAT, ["rows", CLASSES])],
        [numpy_helper.from_array(matrix, "matrix")],
    )
    path = tmp_path_factory.mktemp("rules") / "top.onnx"
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8), path)
    return path


def test_all_builtin_rules_are_registered() -> None:
    assert set(Rule) <= set(RULES.list_names())


@pytest.mark.parametrize("name", RULES.list_names())
def test_registered_rule_conforms(name: str, model: Path) -> None:
    check_rule(name, model=model if rule_traits(name).needs_model else None)


def first_member(values: Array, positions: Array) -> Array:
    return values[0]


def negate_in_place(values: Array) -> Array:
    return np.negative(values, out=values)


@pytest.mark.parametrize(
    ("traits", "make", "message"),
    [
        (RuleTraits(), lambda shares: WeightedSum(normalise_shares(shares)), "`weighted` is False"),
        (RuleTraits(weighted=True), lambda _: BufferedAccumulator(first_member), "`weighted` is True"),
        (RuleTraits(streaming=True), lambda _: BufferedAccumulator(first_member), "`streaming` requires"),
        (RuleTraits(linear=True), lambda _: WeightedSum((0.2, 0.3, 0.5), np.sqrt), "not the weighted sum"),
        (RuleTraits(supports_cascade=True), lambda _: WeightedSum((0.2, 0.3, 0.5), np.log), "`term_range`"),
        (RuleTraits(), lambda _: BufferedAccumulator(lambda x, _: x[0] - x[0].mean(axis=0)), "alone than in a batch"),
        (RuleTraits(), lambda _: WeightedSum((0.2, 0.3, 0.5), negate_in_place), "modifies the members' values"),
        (
            RuleTraits(),
            lambda _: BufferedAccumulator(lambda x, _: x[0] * (1 if len(x) == 3 else np.nan)),
            "without one",
        ),
    ],
)
def test_conformance_check_finds_broken_rule(traits, make, message: str, monkeypatch: pytest.MonkeyPatch) -> None:
    rule = type("Broken", (ElementwiseRule,), {"traits": traits, "accumulator": lambda _, shares: make(shares)})
    monkeypatch.setitem(RULES._entry_points, "Broken", set())
    monkeypatch.setattr(RULES, "load", {"Broken": rule}.get)
    with pytest.raises(AssertionError, match=message):
        check_rule("Broken")


def test_runtime_rejects_rule_that_is_not_installed() -> None:
    with pytest.raises(ManifestError, match=r"combination\.rule: got 'Absent', expected one of Mean, "):
        check_rules(config_with("Absent"))


class Range(PerRowRule):
    """A per-row rule with its own output shape: the minimum and the maximum of each value."""

    traits = RuleTraits(per_row=True, output_shape=lambda spec, members: (2, *spec.shape))

    def combine(self, outputs: Sequence[Array], shares: Shares) -> Sequence[Array]:
        return [np.stack([values.min(axis=0), values.max(axis=0)], axis=1) for values in outputs]


def test_per_row_rule_writes_its_own_shape(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(RULES._entry_points, "Range", set())
    monkeypatch.setattr(RULES, "load", {"Range": Range}.get)
    check_rule("Range")
    with arena_of(config_with("Range")) as (arena, _):
        for member, values in enumerate(VALUES):
            arena.member_rows(member, 0)[:ROWS] = values
        accumulators = OutputAccumulators(arena, {})
        assert accumulators.finalise(slice(0, ROWS))
        np.testing.assert_array_equal(arena.output_rows(0)[:ROWS, 1], VALUES.max(axis=0))
        arena.requests.row_count[0] = 2
        accumulators.accumulate_again(0, [0, 2])
        np.testing.assert_array_equal(arena.output_rows(0)[:2, 0], VALUES[[0, 2], :2].min(axis=0))
