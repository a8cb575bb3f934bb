"""An engine replaces the trees of XGBoost and LightGBM at the end of a scikit-learn pipeline."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import joblib
import lightgbm
import numpy as np
import pandas as pd
import pytest
import xgboost
from sklearn.compose import make_column_transformer
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, OrdinalEncoder, StandardScaler

from ensemble_runtime.config import Engines
from ensemble_runtime.models.backends.wrappers import strip_postprocessing
from ensemble_runtime.models.engines.guard import unwrap_engine
from support.library_warnings import IGNORE_LIBRARY_WARNINGS
from support.tables import ServedTable, init_table
from support.trees import predict

pytestmark = IGNORE_LIBRARY_WARNINGS


def make_head(kind: str) -> Any:
    if kind == "sparse":
        return make_column_transformer((OneHotEncoder(), ["city"]), remainder="passthrough", sparse_threshold=1)
    if kind == "dense":
        return make_column_transformer((OrdinalEncoder(), ["city"]), remainder=StandardScaler())
    head = make_column_transformer((StandardScaler(), ["debt"]), remainder="passthrough")
    return head.set_output(transform="pandas")


@pytest.mark.parametrize(("kind", "classes"), [("sparse", 2), ("dense", 3), ("frame", 2)])
@pytest.mark.parametrize("library", ["XGBoost", "LightGBM"])
def test_engine_equals_the_pipeline(library: str, kind: str, classes: int, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    random = np.random.default_rng(0)
    city = pd.Categorical(random.choice(["Oslo", "Bern", "Rome"], 300), ["Rome", "Oslo", "Bern"])
    table = pd.DataFrame({"debt": random.choice([-2.5, -1, 0, 0, 1, 3, np.nan], 300), "city": city})
    # A zero is unlike its neighbors and unlike a gap, so confusing them changes the predictions.
    target = ((table.debt == 0) + city.codes) % classes
    booster = lightgbm.LGBMClassifier(n_estimators=8, n_jobs=1, verbose=-1, min_data_per_group=5, min_child_samples=5)
    if library == "XGBoost":
        booster = xgboost.XGBClassifier(n_estimators=8, n_jobs=1, enable_categorical=True)
    model = make_pipeline(make_head(kind), booster).fit(table, target)
    joblib.dump(model, "pipeline.joblib")
    spec = init_table("pipeline.joblib", "--allow-pickle").spec
    member = spec.members[0].model_copy(update={"engines": Engines(pin=("trees.cpu.onnxruntime",))})

    served = ServedTable(spec.model_copy(update={"members": (member,)}), has_engines=True)

    engine_model = unwrap_engine(strip_postprocessing(served.models[0]))
    assert engine_model.has_engine
    np.testing.assert_allclose(engine_model.predict(served.encode(table))[0], predict(model, table), atol=1e-5)
