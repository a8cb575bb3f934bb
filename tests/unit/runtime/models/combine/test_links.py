"""A link function is applied once, after the combination."""

from __future__ import annotations

import numpy as np
import pytest
from pydantic import ValidationError

from ensemble_runtime.config import Combination, TensorSpec
from ensemble_runtime.config.fusion import summed_groups
from ensemble_runtime.models.combine.outputs import combine_outputs
from ensemblectl.checking.evaluate.analysis import evaluate
from ensemblectl.checking.evaluate.commands import EvaluationRequest
from support.stepped_pipeline import make_config

PRICE = {"name": "price", "datatype": "FP32", "shape": [1], "kind": "Regression"}
INVERSES = {"Exp": np.log, "Expm1": np.log1p, "Exp10": np.log10}


@pytest.mark.parametrize("link", INVERSES)
@pytest.mark.parametrize(("rule", "reduce"), [("Mean", np.mean), ("Median", np.median)])
def test_link_follows_the_rule(link, rule, reduce):
    logarithms = np.random.default_rng(0).normal(2, 1, (3, 20, 1)).astype("f4")
    spec = TensorSpec(**PRICE, link=link)
    (prices,) = combine_outputs([spec], Combination(rule=rule), [1, 1, 1], [logarithms])
    assert prices.dtype == np.float32
    np.testing.assert_allclose(INVERSES[link](prices), reduce(logarithms, axis=0), atol=1e-5)


def test_quantiles_are_sorted_and_linked():
    spec = TensorSpec(name="y", datatype="FP32", shape=[2], kind="Quantiles", quantiles=[0.1, 0.9], link="Exp10")
    (quantiles,) = combine_outputs([spec], Combination(), [1], [np.array([[[2, 1]]], "f4")])
    np.testing.assert_allclose(quantiles, [[10, 100]])


@pytest.mark.parametrize(("fields", "groups"), [({}, ((0, 1),)), ({"link": "Exp"}, ())])
def test_fused_group_leaves_a_linked_output_to_the_combiner(fields, groups):
    """A retry would apply the link twice to a sum that the group has written into the output."""
    cells = [("s0", "a", 8), ("s0", "b", 8)]
    config = make_config(members=["a", "b"], cells=cells, folds=[["a", "b"]], outputs=[PRICE | fields])
    assert summed_groups(config) == groups


@pytest.mark.parametrize(
    ("outputs", "cause"),
    [
        ([PRICE | {"kind": "Binary", "link": "Exp"}], "requires `kind` Regression or Quantiles"),
        ([PRICE | {"datatype": "INT32", "link": "Exp"}], "floating-point"),
        ([PRICE | {"link": "Exp"}, PRICE | {"name": "spread", "kind": "Variance", "of": "price"}], "'spread'"),
    ],
)
def test_link_is_rejected_where_it_has_no_meaning(outputs, cause):
    with pytest.raises(ValidationError, match=cause):
        make_config(outputs=outputs)


def test_evaluation_scores_members_on_the_scale_of_the_labels(tmp_path):
    spec = TensorSpec(**PRICE, link="Expm1")
    prices = np.random.default_rng(0).uniform(100, 200, (50, 1)).astype("f4")
    members = np.log1p(np.stack([prices, prices + 10]))
    combination = Combination().of(spec)
    (served,) = combine_outputs([spec], combination, [1, 1], [members])
    np.savez(tmp_path / "arrays.npz", members=members, answers=served, truth=prices)
    named = [{"name": name, "seconds": 1e-3} for name in ("exact", "high")]
    request = EvaluationRequest(output=spec, combination=combination, members=named, arrays=tmp_path / "arrays.npz")

    report = evaluate(request)

    assert [member["score"] for member in report["members"]] == pytest.approx([0, 10], abs=1e-3)
    assert report["ensemble"]["score"] == pytest.approx(5, abs=0.2)
