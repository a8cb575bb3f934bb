"""The report of `save` states for each member whether it has engines."""

from __future__ import annotations

import re
import sys

import numpy as np
import pandas as pd
from lightgbm import LGBMRegressor
from sklearn.compose import make_column_transformer
from sklearn.ensemble import HistGradientBoostingRegressor, RandomForestRegressor, StackingRegressor
from sklearn.linear_model import Ridge
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder
from sklearn.tree import DecisionTreeRegressor

import ensemblectl

NUMBERS = pd.DataFrame(np.random.default_rng(0).normal(size=(100, 2)), columns=["area", "age"])
PRICES = NUMBERS.sum(axis=1)


def make_booster(**options):
    return LGBMRegressor(n_estimators=10, n_jobs=1, verbose=-1, **options)


def test_saved_stack_is_accelerated_and_matches_its_library(tmp_path):
    data = NUMBERS.assign(town=["north", "south"] * 50)
    encoder = make_column_transformer((OneHotEncoder(handle_unknown="ignore"), ["town"]), remainder="passthrough")
    estimators = [
        ("forest", RandomForestRegressor(10, random_state=0)),
        ("boosting", HistGradientBoostingRegressor(max_iter=10)),
        ("ridge", Ridge()),
    ]
    stack = make_pipeline(encoder, StackingRegressor(estimators, cv=2)).fit(data, PRICES)

    report = ensemblectl.save(tmp_path / "price", {"stack": stack}, data=data)

    assert "stack: accelerated in part (HistGradientBoostingRegressor, RandomForestRegressor)" in str(report)
    assert report.largest_difference < 1e-6


def test_members_without_engines_are_reported(tmp_path):
    models = {
        "trees": make_booster(),
        "disabled": make_booster(),
        "leaves": make_booster(linear_tree=True),
        "ridge": Ridge(),
        "stack": StackingRegressor([("trees", make_booster())], DecisionTreeRegressor(random_state=0), cv=2),
    }
    members = {name: model.fit(NUMBERS, PRICES) for name, model in models.items()}
    members["function"] = lambda frame: frame["area"].to_numpy()
    manifest = {"spec": {"members": [{"name": "disabled", "engines": {"disable": ["*"]}}]}}

    report = ensemblectl.save(tmp_path / "price", members, data=NUMBERS, verify=False, manifest=manifest)

    assert list(report.acceleration) == list(members)
    accelerated = [name for name, text in report.acceleration.items() if not text.startswith("not accelerated")]
    assert accelerated == ["trees", "ridge", "stack"]
    assert "LGBMRegressor" not in report.acceleration["stack"]


def test_missing_engines_are_reported_with_their_remedies(tmp_path, monkeypatch):
    models = {"trees": make_booster(), "forest": RandomForestRegressor(10, random_state=0)}
    members = {name: model.fit(NUMBERS, PRICES) for name, model in models.items()}
    monkeypatch.setitem(sys.modules, "numba", None)
    monkeypatch.setattr("ensemble_runtime.models.backends.trees.sklearn._NEWEST_FORESTS", (1, 4))

    report = ensemblectl.save(tmp_path / "price", members, data=NUMBERS, verify=False)

    assert re.match(r"lacks an engine.*numba; .*pip install", report.acceleration["trees"])
    assert re.match(r"not accelerated.*scikit-learn 1.3 to 1.4.*upgrade", report.acceleration["forest"])
