"""Every registered rule behaves as its traits declare. Install a plug-in to run these tests on it, too."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
from onnx import TensorProto, helper, numpy_helper

from ensemble_runtime.combine.combiner import OutputAccumulators
from ensemble_runtime.combine.rules.base import (
    Array,
    ElementwiseMaximum,
    PerRowRule,
    Shares,
    WeightedSum,
    combine_at_once,
    member_shares,
)
from ensemble_runtime.combine.rules.registry import check_rules, load_rule, make_accumulator, make_row_rule
from ensemble_runtime.config import Rule, RuntimeConfig
from ensemble_runtime.config.rules import RULES, RuleTraits, rule_traits
from ensemble_runtime.errors import ManifestError
from support.stepped_pipeline import arena_of, make_config

MEMBERS, ROWS, CLASSES = "abc", 40, 4
WEIGHTS = (1.0, 2.0, 4.0)
VALUES = np.random.default_rng(0).dirichlet(np.ones(CLASSES), (len(MEMBERS), ROWS)).astype(np.float32)


GENERAL_RULES = [name for name in RULES.list_names() if rule_traits(name).kind is None]
"""Rules for a single kind of output are tested with that kind."""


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


def combine(name: str, model: Path, values: Array, weights: Sequence[float] = WEIGHTS, arrived: Any = None) -> Array:
    config = config_with(name, weights)
    if rule_traits(name).per_row:
        chosen = slice(None) if arrived is None else arrived
        return make_row_rule(config, model).combine([values[chosen]], member_shares(weights)[chosen])[0]
    result = np.full(values.shape[1:], np.nan, values.dtype)
    accumulator = make_accumulator(config.combination, weights, values.dtype)
    combine_at_once(accumulator, result, slice(None), list(values), arrived)
    return result


def test_all_builtin_rules_are_registered() -> None:
    assert set(Rule) <= set(RULES.list_names())


@pytest.mark.parametrize("name", GENERAL_RULES)
def test_rule_combines_each_row_independently(name: str, model: Path) -> None:
    values = VALUES.copy()
    result = combine(name, model, values)
    assert result.shape == (ROWS, *config_with(name).combined_outputs[0].shape) and np.isfinite(result).all()
    np.testing.assert_array_equal(values, VALUES)
    np.testing.assert_allclose(combine(name, model, values[:, 3:4]), result[3:4], rtol=1e-5)


@pytest.mark.parametrize("name", GENERAL_RULES)
def test_rule_matches_its_traits(name: str, model: Path) -> None:
    traits, result = rule_traits(name), combine(name, model, VALUES)
    assert load_rule(name).traits == traits
    assert np.allclose(result, combine(name, model, VALUES, WEIGHTS[::-1]), atol=1e-6) is not traits.weighted
    if traits.weighted_variant is not None:
        np.testing.assert_allclose(combine(traits.weighted_variant, model, VALUES, (1, 1, 1)), result, rtol=1e-5)
    if not traits.needs_all_members:
        without_second = np.where(np.arange(3)[:, None, None] == 1, np.nan, VALUES).astype(np.float32)
        assert np.isfinite(combine(name, model, without_second, arrived=np.array([True, False, True]))).all()
    if traits.per_row:
        assert not (traits.streaming or traits.linear or traits.supports_cascade)
        return
    assert traits.output_shape is None and not traits.needs_model
    accumulator = make_accumulator(config_with(name).combination, WEIGHTS, np.float32)
    assert isinstance(accumulator, WeightedSum | ElementwiseMaximum) is traits.streaming
    if traits.linear:
        np.testing.assert_allclose(np.tensordot(accumulator.shares, VALUES, axes=1), result, rtol=1e-5)
    if traits.supports_cascade:
        terms = VALUES if accumulator.prepare is None else accumulator.prepare(VALUES)
        assert np.ptp(terms, axis=-1).max() <= accumulator.term_range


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
    with arena_of(config_with("Range")) as (arena, _):
        for member, values in enumerate(VALUES):
            arena.member_rows(member, 0)[:ROWS] = values
        accumulators = OutputAccumulators(arena, {})
        assert accumulators.finalise(slice(0, ROWS))
        np.testing.assert_array_equal(arena.output_rows(0)[:ROWS, 1], VALUES.max(axis=0))
        arena.requests.row_count[0] = 2
        accumulators.accumulate_again(0, [0, 2])
        np.testing.assert_array_equal(arena.output_rows(0)[:2, 0], VALUES[[0, 2], :2].min(axis=0))
