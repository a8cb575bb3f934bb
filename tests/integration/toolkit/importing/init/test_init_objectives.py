"""`init` does not silently average members that predict different things."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import catboost
import joblib
import lightgbm
import numpy as np
import pandas as pd
import pytest
import xgboost
from sklearn.ensemble import GradientBoostingRegressor, HistGradientBoostingRegressor, VotingRegressor

from ensemble_runtime.config.outputs import check_ensemble
from ensemble_runtime.errors import EnsembleError
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import Hints
from ensemblectl.importing.init.outputs.scales import compare_scales
from support.library_warnings import IGNORE_LIBRARY_WARNINGS
from support.tables import ServedTable, init_table
from support.trees import predict, save

pytestmark = IGNORE_LIBRARY_WARNINGS

RANDOM = np.random.default_rng(0)
TABLE = pd.DataFrame(RANDOM.uniform(1, 2, (200, 2)).round(2), columns=["age", "power"])
TARGET = 100 * TABLE.age * RANDOM.lognormal(size=200)
CATBOOST = {"iterations": 5, "verbose": 0, "thread_count": 1, "allow_writing_files": False}


@pytest.fixture(autouse=True)
def workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def make_lightgbm(level: float | None) -> Any:
    objective = {} if level is None else {"objective": "quantile", "alpha": level}
    return lightgbm.LGBMRegressor(n_estimators=5, n_jobs=1, verbose=-1, **objective)


def make_xgboost(level: Any) -> Any:
    return xgboost.XGBRegressor(n_estimators=5, n_jobs=1, objective="reg:quantileerror", quantile_alpha=level)


def init(models: list[Any], *options: str) -> ServedTable:
    paths = []
    for index, model in enumerate(models):
        path = save(model.fit(TABLE, TARGET), Path())
        paths.append(path.rename(f"m{index}{path.suffix}"))
    return init_table(*paths, *options)


def test_models_of_all_libraries_are_averaged_within_each_level() -> None:
    models = [
        make_lightgbm(0.9),
        make_xgboost(0.1),
        catboost.CatBoostRegressor(loss_function="Quantile", **CATBOOST),
        GradientBoostingRegressor(loss="quantile", alpha=0.9, n_estimators=5),
        HistGradientBoostingRegressor(loss="quantile", quantile=0.1, max_iter=5),
    ]
    spec = init(models, "--strict").spec
    weighted = (spec.members[0].model_copy(update={"weight": 3}), *spec.members[1:])

    served = ServedTable(spec.model_copy(update={"members": weighted})).predict(TABLE)["prediction"]

    high, low, middle, other_high, other_low = (predict(model, TABLE) for model in models)
    expected = np.hstack([(low + other_low) / 2, middle, (3 * high + other_high) / 4])
    np.testing.assert_allclose(served, expected, rtol=1e-5)
    (output,) = spec.request_signature.outputs
    assert (output.kind, output.shape, output.quantiles) == ("Quantiles", (3,), (0.1, 0.5, 0.9))
    (error,) = check_ensemble(spec.model_copy(update={"members": spec.members[1:]}))
    assert error[0] == ("outputs", 0, "quantiles")


def test_files_with_several_levels_keep_them() -> None:
    models = [
        make_xgboost([0.1, 0.9]),
        catboost.CatBoostRegressor(loss_function="MultiQuantile:alpha=0.1,0.9", **CATBOOST),
    ]
    served = init(models, "--strict")
    (output,) = served.spec.outputs
    assert (output.kind, output.quantiles, output.rule) == ("Quantiles", (0.1, 0.9), None)
    expected = np.mean([predict(model, TABLE) for model in models], axis=0)
    np.testing.assert_allclose(served.predict(TABLE)["prediction"], expected, rtol=1e-5)


def test_options_cannot_contradict_the_recorded_levels() -> None:
    models = [make_lightgbm(0.9), make_lightgbm(0.1)]
    assert init(models, "--task", "quantiles:0.1,0.9").spec.outputs[0].quantiles == (0.9, 0.1)
    with pytest.raises(EnsembleError, match="--task"):
        init(models, "--task", "quantiles:0.2,0.8")
    with pytest.raises(EnsembleError, match="--rule"):
        init(models, "--rule", "Median")
    with pytest.raises(EnsembleError, match="quantiles differ"):
        init([make_lightgbm(0.5), make_xgboost([0.1, 0.9])])


@pytest.mark.parametrize(
    ("other", "cause"),
    [(make_lightgbm(0.9), "quantile 0.9"), (xgboost.XGBRegressor(n_estimators=2, objective="survival:cox"), "hazard")],
)
def test_mean_of_different_targets_is_a_guess(other: Any, cause: str) -> None:
    with pytest.raises(EnsembleError, match=cause):
        init([make_lightgbm(None), other], "--strict")
    assert init([make_lightgbm(None), other], "--strict", "--task", "regression").spec.outputs[0].kind == "Regression"


@pytest.mark.parametrize("levels", [(None, 0.5), (0.9, 0.9)])
def test_models_of_one_target_are_averaged(levels: tuple[float | None, ...]) -> None:
    assert init(list(map(make_lightgbm, levels)), "--strict").spec.outputs[0].kind == "Regression"


def test_saved_voter_keeps_its_mean() -> None:
    voter = VotingRegressor([("low", make_lightgbm(0.25)), ("high", make_lightgbm(0.75))]).fit(TABLE, TARGET)
    joblib.dump(voter, "voter.joblib")
    served = init_table("voter.joblib", "--allow-pickle", "--strict")
    np.testing.assert_allclose(served.predict(TABLE)["prediction"], predict(voter, TABLE), rtol=1e-5)


def test_only_means_that_are_far_apart_are_a_guess() -> None:
    spec = init([make_lightgbm(None), make_lightgbm(None)]).spec
    price = TARGET.to_numpy()[:, None]
    centered = price - price.mean()

    def compare(one: np.ndarray, other: np.ndarray, **tasks: str) -> tuple[int, int]:
        decisions = Decisions()
        compare_scales(Hints(tasks=tasks), decisions, spec, {"prediction@m0": one, "prediction@m1": other})
        return len(decisions.guesses), len(decisions.notes)

    assert compare(price, np.log(price)) == compare(price, centered / price.std()) == (1, 0)
    assert compare(price, np.log(price), prediction="regression") == (0, 1)
    assert compare(price, 0.7 * price) == compare(centered + 1, centered / 10 - 1) == (0, 0)
    assert compare(price[:2], np.log(price[:2])) == (0, 0)
