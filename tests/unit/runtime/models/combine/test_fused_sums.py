"""The sums that fused groups compute are bit-identical to the combiner's."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.fusion import partial_sum_leaders, summed_groups
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.combine.partial_sums import fused_sum_terms
from ensemble_runtime.models.engines.batch_adapter import BatchAdapter, FusedSums, Rows, weighted_sum
from ensemble_runtime.server.combiner import OutputAccumulators
from support.stepped_pipeline import arena_of, make_config

NAMES = "abcd"
OUTPUTS = [{"name": "y", "datatype": "FP32", "shape": [2, 3]}, {"name": "z", "datatype": "FP64", "shape": []}]


def config(**changes: object) -> RuntimeConfig:
    cells = [("s0", name, 8) for name in NAMES]
    return make_config(**{"members": list(NAMES), "cells": cells, "outputs": OUTPUTS, **changes})


class FixedModel:
    """A model that returns fixed outputs."""

    def __init__(self, answers: list[Array]) -> None:
        self.answers = answers

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        return self.answers


def adapter(configuration: RuntimeConfig, answers: list[Array], rows: int = 12) -> BatchAdapter:
    """Return the adapter of a cell whose members return these outputs."""
    specs = configuration.outputs * len(configuration.folds[0])
    own, sums = ([np.full((rows, *x.shape), np.nan, x.numpy) for x in each] for each in (specs, configuration.outputs))
    x = np.zeros((rows, 3), np.float32)
    (fold,) = summed_groups(configuration)
    return BatchAdapter(
        "fold", FixedModel(answers), [x], own, specs, None, FusedSums(fused_sum_terms(configuration, fold), sums)
    )


CHOSEN: list[Rows] = [slice(2, 7), [9, 0, 4, 5, 11], np.array([3, 1, 8, 2, 0])]


@pytest.mark.lengthy
@given(
    rule=st.sampled_from(["Mean", "WeightedMean", "SoftVote"]),
    own_rule=st.sampled_from([None, "Mean", "WeightedMean"]),
    weights=st.lists(st.sampled_from([0.0, 0.3, 1.0, 7.5]), min_size=4, max_size=4),
    fold=st.permutations(NAMES),
    rows=st.sampled_from(CHOSEN),
    seed=st.integers(0, 2**31),
)
def test_fused_sum_equals_combiner_result(
    rule: str, own_rule: str | None, weights: list[float], fold: list[str], rows: Rows, seed: int
) -> None:
    random = np.random.default_rng(seed)
    outputs = [OUTPUTS[0], OUTPUTS[1] | ({"rule": own_rule} if own_rule else {})]
    members = [{"name": name, "weight": weight} for name, weight in zip(NAMES, weights, strict=True)]
    changes = {"members": members, "outputs": outputs, "combination": {"rule": rule, "predictions": "Values"}}
    unfused, fused = config(**changes), config(**changes, folds=[fold])
    values = {name: [random.normal(size=(5, *x.shape)).astype(x.numpy) for x in unfused.outputs] for name in NAMES}

    through = adapter(fused, [answer for name in fold for answer in values[name]])
    assert through.compute(rows, individually=False) is None
    assert through.sums is not None
    assert all(np.isnan(table).all() for table in through.outputs), "member rows were not requested"

    with arena_of(unfused) as (arena, _):
        for member, name in enumerate(NAMES):
            for output, answer in enumerate(values[name]):
                arena.member_rows(member, output)[rows] = answer
        accumulators, selected = OutputAccumulators(arena, {}), np.arange(12)[rows]
        for member in range(4):
            accumulators.add(selected, member == 0, member, member)
        assert accumulators.finalise(selected)
        for output, table in enumerate(through.sums.tables):
            np.testing.assert_array_equal(table[rows], arena.output_rows(output)[rows])


@pytest.mark.parametrize("rows", CHOSEN, ids=["slice", "list", "array"])
def test_large_rows_have_the_same_sums_as_small_ones(rows: Rows) -> None:
    """They are summed in blocks, of which the last one is partial here."""
    members = [{"name": name, "weight": 1 + index} for index, name in enumerate(NAMES)]
    outputs = [OUTPUTS[0] | {"shape": [3, 50_001]}]
    combination = {"rule": "WeightedMean", "predictions": "Values"}
    configuration = config(members=members, outputs=outputs, combination=combination, folds=[list(NAMES)])
    random = np.random.default_rng(0)
    answers = [random.random((5, 50_001, 3), np.float32).transpose(0, 2, 1) for _ in NAMES]
    through = adapter(configuration, answers)
    assert through.sums is not None

    assert through.compute(rows, individually=False) is None
    np.testing.assert_array_equal(through.sums.tables[0][rows], weighted_sum(answers, through.sums.terms[0]))
    assert all(np.isnan(table).all() for table in through.outputs)

    answers[1][3, -1, -1] = np.inf
    bad = through.compute(rows, individually=False)
    assert bad is not None and bad.tolist() == [False, False, False, True, False]


@pytest.mark.parametrize("spoilt", [np.nan, np.inf, -np.inf])
def test_member_rows_are_written_when_one_is_not_finite(spoilt: float) -> None:
    configuration = config(folds=[list(NAMES)])
    answers = [np.ones((2, *x.shape), x.numpy) for _ in NAMES for x in configuration.outputs]
    answers[2][1, 0, 0] = spoilt
    through = adapter(configuration, answers)
    bad = through.compute([4, 5], individually=False)
    assert bad is not None and bad.tolist() == [False, True]
    for table, answer in zip(through.outputs, answers, strict=True):
        np.testing.assert_array_equal(table[[4, 5]], answer)


@pytest.mark.parametrize(
    "changes",
    [
        {"combination": {"rule": "Median", "predictions": "Values"}},
        {"combination": {"rule": "GeometricMean", "predictions": "Values"}},
        {"combination": {"rule": "HardVote"}, "outputs": OUTPUTS[:1]},
        {"combination": {"rule": "Mean", "predictions": "Logits"}, "outputs": OUTPUTS[:1]},
        {"outputs": [OUTPUTS[0] | {"datatype": "FP16"}]},
        {"outputs": [OUTPUTS[0], OUTPUTS[1] | {"rule": "Median"}]},
        {"outputs": [OUTPUTS[0] | {"shape": [-1, 3]}]},
        {"inputs": [{"name": "x", "datatype": "FP32", "shape": [-1]}]},
    ],
)
def test_non_linear_configurations_are_not_summed_in_group(changes: dict[str, object]) -> None:
    assert summed_groups(config(**{"folds": [list(NAMES)], **changes})) == ()


def test_group_beside_a_shadow_has_a_partial_sum() -> None:
    members = [*NAMES, {"name": "e", "shadow": True}]
    cells = [("s0", name, 8) for name in "abcde"]
    configuration = config(members=members, cells=cells, folds=[list(NAMES)])
    assert summed_groups(configuration) == ((0, 1, 2, 3),)
    assert partial_sum_leaders(configuration) == (0,), "an update may add the shadow to the combination"


@pytest.mark.lengthy
@given(
    folds=st.sampled_from([["ab"], ["ca"], ["db", "ca"], ["cab"], ["dbca"]]),
    weights=st.lists(st.sampled_from([0.0, 0.3, 1.0, 7.5]), min_size=4, max_size=4),
    arrived=st.lists(st.sampled_from(range(4)), min_size=1, unique=True).map(sorted),
    seed=st.integers(0, 2**31),
)
def test_any_subset_gives_same_result_fused_and_unfused(
    folds: list[str], weights: list[float], arrived: list[int], seed: int
) -> None:
    """Every group has a sum. Members' own rows exist only for groups in which a member is missing."""
    members = [{"name": name, "weight": weight} for name, weight in zip(NAMES, weights, strict=True)]
    changes = {"members": members, "combination": {"rule": "WeightedMean", "predictions": "Values"}}
    values = np.random.default_rng(seed).normal(size=(4, 2, 3)).astype("f4")
    found = []
    for configuration in (config(**changes), config(**changes, folds=[list(fold) for fold in folds])):
        with arena_of(configuration) as (arena, _):
            arena.requests.row_count[0] = 1
            arena.member_rows(0, 0)[0] = arena.output_rows(0)[0] = np.nan
            sums = summed_groups(configuration)
            for fold in sums:
                tables = [
                    arena.partial_rows(fold[0], 0) if partial_sum_leaders(configuration) else arena.output_rows(0)
                ]
                added = FusedSums(fused_sum_terms(configuration, fold)[:1], tables)
                added.add_up([0], [values[[m]] for m in fold for _ in OUTPUTS])
            whole = {member for fold in sums if set(fold) <= set(arrived) for member in fold}
            for member in range(4):
                arena.member_rows(member, 0)[0] = np.nan if member in whole else values[member]
            OutputAccumulators(arena, {}).accumulate_again(0, arrived)
            found.append(arena.output_rows(0)[0].copy())
    np.testing.assert_allclose(found[1], found[0], rtol=1e-5, atol=1e-6)
