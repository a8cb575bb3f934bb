"""The statistics, the search order and the agreement measures of `ensemblectl optimize`."""

from __future__ import annotations

import re
from itertools import pairwise
from typing import Any

import numpy as np
import pytest
from scipy import stats

from ensemble_runtime.errors import DataError
from ensemble_runtime.models.evaluation.agreement import (
    OfflineCombiner,
    OutputAgreement,
    find_lower_bound,
    is_established,
)
from ensemblectl.checking.tuning.precision import count_test_rows_needed, order_choices, split_rows
from support.evaluation import make_config


@pytest.mark.parametrize(("disagreeing", "rows"), [(0, 598), (3, 1000), (40, 500), (9, 10)])
def test_lower_bound_equals_clopper_pearson(disagreeing: int, rows: int) -> None:
    exact = stats.beta.ppf(0.05, rows - disagreeing, disagreeing + 1)
    assert exact - 1e-4 <= find_lower_bound(disagreeing, rows) <= exact


@pytest.mark.parametrize("agreement", [0.9, 0.99, 0.995, 0.9999])
def test_error_names_the_fewest_rows_that_suffice(agreement: float) -> None:
    with pytest.raises(DataError, match="too few") as error:
        split_rows(70, agreement)
    least = int(re.findall(r"at least ([\d,]+),", str(error.value))[0].replace(",", ""))
    tested = len(split_rows(least, agreement)["test"])
    assert tested == count_test_rows_needed(agreement)
    assert is_established(agreement, 0, tested) and not is_established(agreement, 0, tested - 1)
    with pytest.raises(DataError, match="--max-rows"):
        split_rows(10 * least, agreement, least - 1)


@pytest.mark.parametrize("rows", [130, 1000, 20_000])
def test_row_sets_are_disjoint_and_shuffled(rows: int) -> None:
    sets = split_rows(rows, 0.95)
    assert sorted(np.concatenate(list(sets.values()))) == list(range(rows))
    assert all(own.min() < rows / 4 and own.max() > 3 * rows / 4 for own in sets.values())


def test_robust_members_are_reduced_first() -> None:
    robust, fragile = [(4, 0), (2, 0.01), (1, 0.1)], [(4, 0), (2, 1), (1, 50)]
    assert order_choices([fragile, robust]) == [(0, 1), (0, 2), (1, 2), (2, 2)]
    assert order_choices([[(9, 0), (5, 0.1), (4.9, 9)]]) == [(1,), (2,)]
    assert order_choices([[(9, 0)], [(1, 0), (0.5, 0)]]) == []


@pytest.mark.parametrize("seed", range(20))
def test_steps_are_few_and_end_at_the_cheapest_combination(seed: int) -> None:
    random = np.random.default_rng(seed)
    options = [[[1.0, 0.0], *random.uniform(0.1, 0.8, (3, 2)).tolist()] for _ in range(random.integers(1, 30))]
    costs = [sum(own[i][0] for own, i in zip(options, step, strict=True)) for step in order_choices(options)]
    assert 1 <= len(costs) <= 17 and costs[-1] == pytest.approx(sum(min(own)[0] for own in options))
    assert all(after <= 0.95 * before for before, after in pairwise([len(options), *costs[:-1]]))


MASK = [0] * 9800 + [1] * 200
BOX = [10, 10, 20, 20, 0.9, 1]


@pytest.mark.parametrize(
    ("output", "expected", "near", "far"),
    [
        ({"shape": [3]}, [0.5, 0.3, 0.2], [0.4, 0.3, 0.3], [0.4, 0.41, 0.19]),
        ({"shape": [3]}, [0.5, 0.3, 0.2], [0.9, 0.1, 0.0], [np.nan, 0.3, 0.2]),
        ({"shape": [1], "kind": "Binary"}, [0.51], [0.9], [0.49]),
        ({"shape": [200], "kind": "MultiLabel"}, [0.9] + [0.1] * 199, [0.6] + [0.4] * 199, [0.9] * 2 + [0.1] * 198),
        ({"shape": [], "datatype": "INT64"}, 7, 7, 8),
        ({"shape": [1], "datatype": "BYTES"}, [b"cat"], [b"cat"], [b"dog"]),
        ({"shape": [10_000], "datatype": "UINT8", "kind": "Segmentation"}, MASK, [1, *MASK[1:]], [1] * 3 + MASK[3:]),
        ({"shape": [2], "kind": "Embedding"}, [1.0, 0.0], [1.0, 0.1], [1.0, 0.2]),
        ({"shape": [2], "kind": "Regression"}, [1e3, 1.0], [1e3 + 9, 1.009], [1e3, 1.011]),
        ({"shape": [1]}, [1e3], [1e3 + 9], [1e3 + 11]),
        ({"shape": [2], "kind": "MeanVariance"}, [5.0, 1.0], [5.04, 1.0], [5.0, 1.1]),
        ({"shape": [2], "kind": "Quantiles", "quantiles": [0.1, 0.9]}, [1.0, 2.0], [1.0, 2.01], [1.0, 2.1]),
        ({"shape": [1, 6], "kind": "Detection"}, [BOX], [[11, 10, 21, 20, 0.7, 1]], [[*BOX[:5], 2]]),
    ],
)
def test_rows_agree_by_the_measure_of_their_kind(output: dict[str, Any], expected: Any, near: Any, far: Any) -> None:
    config, reference = make_config(output), np.array([expected, expected])
    sample = np.array([np.zeros_like(reference[0]), reference[0] + reference[0]])  # the spread equals the value
    agreement = OutputAgreement(config, 0.01, [sample])
    assert agreement.find_agreeing_rows([reference], [np.array([near, far])]).tolist() == [True, False]


def test_row_disagrees_if_any_output_does() -> None:
    config = make_config({"shape": [2], "kind": "MultiClass"}, {"name": "z", "shape": [1], "kind": "Regression"})
    expected = [np.array([[0.9, 0.1]] * 3), np.array([[1.0], [2.0], [3.0]])]
    actual = [np.array([[0.9, 0.1], [0.1, 0.9], [0.9, 0.1]]), np.array([[1.0], [2.0], [3.5]])]
    assert OutputAgreement(config, 0.01, expected).find_agreeing_rows(expected, actual).tolist() == [True, False, False]


def test_cascade_rows_exit_at_their_threshold() -> None:
    cascade = {"agreement": 0.9, "stages": [["b"]], "thresholds": [0.5]}
    combiner = OfflineCombiner(make_config({"shape": [2]}, members="abc", cascade=cascade), None, {})
    early, late = np.array([[0.9, 0.1], [0.6, 0.4]]), np.array([[0.0, 1.0], [0.0, 1.0]])
    (served,), loads = combiner.combine([[late], [early], [late]])
    np.testing.assert_allclose(served, [[0.9, 0.1], [0.2, 0.8]])
    assert loads.tolist() == [0.5, 1, 0.5]
