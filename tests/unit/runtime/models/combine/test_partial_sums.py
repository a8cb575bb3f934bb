"""Merging the shards' partial sums gives the same result as the rule over all members."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.config import Combination, Predictions, Rule, RuntimeConfig
from ensemble_runtime.config.capacity.sharding import expand_config, shard_summed_members
from ensemble_runtime.config.combining.rules import builtin_rules
from ensemble_runtime.models.combine.partial_sums import PartialSums
from ensemble_runtime.models.combine.rules.base import ALL_ROWS, ElementwiseMaximum, WeightedSum
from ensemble_runtime.models.combine.rules.registry import make_accumulator, partial_accumulator


@st.composite
def cases(draw: st.DrawFn) -> tuple[Combination, list[float], list[bool], list[bool], int]:
    rule = draw(st.sampled_from([Rule(name) for name in builtin_rules(lambda traits: traits.streaming)]))
    kinds = [kind for kind in Predictions if not (rule is Rule.HARD_VOTE and kind is Predictions.VALUES)]
    combination = Combination(rule=rule, predictions=draw(st.sampled_from(kinds)))
    weights = draw(st.lists(st.sampled_from([0.0, 0.3, 1.0, 7.5]), min_size=3, max_size=6))
    flags = st.lists(st.booleans(), min_size=len(weights), max_size=len(weights))
    return combination, weights, draw(flags), draw(flags.filter(any)), draw(st.integers(0, 2**31))


@given(cases())
def test_partial_sums_do_not_change_result(
    case: tuple[Combination, list[float], list[bool], list[bool], int],
) -> None:
    """Any members may be remote or failed, and the one that carries the sum may arrive last."""
    combination, weights, is_remote, arrived, seed = case
    random = np.random.default_rng(seed)
    outputs = random.dirichlet(np.ones(3), size=(len(weights), 4))
    whole = make_accumulator(combination, weights, "f8")
    assert isinstance(whole, WeightedSum | ElementwiseMaximum)
    places = [place for place, present in enumerate(arrived) if present]
    remote = [place for place in places if is_remote[place]]

    expected = np.full((4, 3), np.nan)
    for order, place in enumerate(places):
        whole.add(expected, ALL_ROWS, order == 0, outputs[place], place)
    whole.finalise(expected, ALL_ROWS, np.array(arrived))

    contributions = outputs.copy()
    if remote:
        shares = whole.shares if isinstance(whole, WeightedSum) else [1.0] * len(weights)
        part = partial_accumulator(combination, [shares[place] for place in remote])
        for order, place in enumerate(remote):
            part.add(contributions[remote[0]], ALL_ROWS, order == 0, outputs[place], order)
        contributions[remote[1:]] = part.neutral
    sums = PartialSums(whole, frozenset(remote))
    result = np.full((4, 3), np.nan)
    for order, place in enumerate(random.permutation(places).tolist()):
        sums.add(result, ALL_ROWS, order == 0, contributions[place], place)
    sums.finalise(result, ALL_ROWS, np.array(arrived))
    np.testing.assert_allclose(result, expected, rtol=1e-9, atol=1e-12)


def head(**changes: object) -> RuntimeConfig:
    """a is local, b and c are remote, d is both, and e is a remote shadow."""
    model = {"uri": "file:///none", "format": "ONNX"}
    cells = [("s", "a", 4), ("far", "b", 4), ("far", "c", 8), ("s", "d", 4), ("far", "d", 4), ("far", "e", 4)]
    return RuntimeConfig.model_validate(
        {
            "name": "spread",
            "members": [{"name": name, "model": model, "shadow": name == "e"} for name in "abcde"],
            "inputs": [{"name": "x", "datatype": "FP32", "shape": [3]}],
            "outputs": [{"name": "y", "datatype": "FP32", "shape": [3]}],
            "devices": [{"name": "s", "kind": "Simulated", "type": "sim", "memoryBytes": 1}],
            "remotes": [{"name": "far", "url": "http://far:8000", "tokenFile": "/token", "connections": 3}],
            "cells": [{"device": d, "member": m, "batchSize": b} for d, m, b in cells],
            **changes,
        }
    )


def test_members_only_on_one_shard_are_summed_there() -> None:
    assert shard_summed_members(head()) == {1, 2}
    assert shard_summed_members(expand_config(head())) == {1, 2}


@pytest.mark.parametrize(
    "changes",
    [
        {"combination": {"rule": "Median"}},
        {"combination": {"rule": "TrimmedMean"}},
        {"combination": {"rule": "HardVote", "predictions": "Values"}},
        {"outputs": [{"name": "y", "datatype": "FP16", "shape": [3]}]},
        {"outputs": [{"name": "y", "datatype": "FP32", "shape": [-1]}]},
    ],
)
def test_shards_do_not_sum_when_member_rows_are_needed(changes: dict[str, object]) -> None:
    assert shard_summed_members(head(**changes)) == frozenset()


def test_head_has_cell_per_connection_and_member() -> None:
    cells = [(cell.device, cell.member, cell.batch_size) for cell in expand_config(head()).cells]
    lane = [("far", member, 8) for member in "bcde"]
    assert cells == [("s", "a", 4), ("s", "d", 4), *lane, *lane, *lane]


def test_single_node_config_is_not_expanded() -> None:
    cells = [{"device": "s", "member": name, "batchSize": 4} for name in "abcde"]
    config = head(remotes=[], cells=cells)
    assert expand_config(config) is config
