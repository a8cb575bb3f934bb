"""A category reaches a booster as it was spelled in training, whichever format a row comes from."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import catboost
import lightgbm
import numpy as np
import pandas as pd
import pytest
import xgboost

from ensemble_runtime.errors import ModelInvalidError
from support.library_warnings import IGNORE_LIBRARY_WARNINGS
from support.tables import init_table
from support.trees import predict, save

pytestmark = IGNORE_LIBRARY_WARNINGS

ROWS = 200
LIBRARIES = ("LightGBM", "XGBoost", "CatBoost")
SMALL_LEAVES = {"n_jobs": 1, "verbose": -1, "min_data_per_group": 3, "min_child_samples": 3, "cat_smooth": 1}


@pytest.fixture(autouse=True)
def workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def draw_table(random: np.random.Generator) -> pd.DataFrame:
    codes = random.choice(np.arange(6, 100_000), 4, replace=False).tolist()
    pools: dict[str, list[Any]] = {
        "code": codes,
        "code_with_gaps": [*codes[:3], np.nan],
        "flag": [True, False],
        "flag_with_gaps": [True, False, np.nan],
        "size": [0.5, 2.0, 10.25, 11.0],
        "postcode": ["01067", "1067", "A10"],
        "version": ["7", "7.0", "7.10", "7.1", "beta"],
        "city": ["Bern", "Oslo", np.nan],
    }
    return pd.DataFrame(
        {name: [pool[i] for i in random.integers(len(pool), size=ROWS)] for name, pool in pools.items()}
    )


def train(library: str, table: pd.DataFrame, target: Any) -> Any:
    if library == "LightGBM":
        return lightgbm.LGBMRegressor(n_estimators=15, **SMALL_LEAVES).fit(table, target)
    if library == "XGBoost":
        return xgboost.XGBRegressor(n_estimators=10, n_jobs=1, enable_categorical=True).fit(table, target)
    settings = {"verbose": 0, "thread_count": 1, "allow_writing_files": False}
    return catboost.CatBoostRegressor(iterations=40, depth=4, cat_features=list(table), **settings).fit(table, target)


def write_formats(table: pd.DataFrame) -> list[Path]:
    table.to_csv("rows.csv", index=False)
    table.to_json("rows.json", orient="records")
    table.to_parquet("rows.parquet")
    return [Path("rows.csv"), Path("rows.json"), Path("rows.parquet")]


@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize("seed", [0, 1, 2, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(3, 12))])
@pytest.mark.rotate(9)
def test_every_format_gives_the_predictions_of_training(library: str, seed: int) -> None:
    random = np.random.default_rng(seed)
    table = draw_table(random)
    target = sum(random.permutation(6)[pd.factorize(table[name])[0]] for name in table)
    # Users must convert floats and gaps for CatBoost, and often convert all columns.
    must_convert = {"LightGBM": [], "XGBoost": ["code_with_gaps", "size", "flag", "flag_with_gaps"]}
    required = must_convert.get(library, ["code_with_gaps", "size", "flag_with_gaps", "city"])
    converted = [name for name in table if name in required or random.random() < 0.5]
    trained = table.assign(**{name: table[name].map(str) for name in converted})
    trained = trained if library == "CatBoost" else trained.astype("category")
    model = train(library, trained, target)
    files = write_formats(table)

    served = init_table(save(model, Path()), "--data", files[seed % len(files)], "--strict")

    for file in files:
        np.testing.assert_allclose(
            served.predict_members(file)[0], predict(model, trained), rtol=1e-5, err_msg=file.name
        )


def test_catboost_members_share_an_encoder_only_while_their_spellings_agree() -> None:
    table = pd.DataFrame({"branch": np.resize([110, 204, 315], ROWS)})
    spellings = {"a.cbm": table, "b.cbm": table.astype(str), "c.cbm": table.astype(float).astype(str)}
    paths = [save(train("CatBoost", own, table.branch), Path(), name) for name, own in spellings.items()]
    served = init_table(*paths)
    inputs = served.encode(table)
    first, second, third = served.models

    np.testing.assert_allclose(third.predict(inputs)[0], first.predict(inputs)[0], rtol=1e-5)
    assert first.describe_encoding() == third.describe_encoding()
    shared = third.share_encoder([third])(inputs)
    np.testing.assert_allclose(third.predictor(shared), third.predict(inputs)[0].ravel(), rtol=1e-5)
    assert first.share_encoder([first, second])(inputs).num_row() == ROWS
    with pytest.raises(ValueError, match="different spellings"):
        first.share_encoder([first, third])(inputs)


@pytest.mark.parametrize("grades", [["low", "middle", "high"], [30, 20, 10]])
@pytest.mark.parametrize("declared", ["auto", ["owner"]])
def test_rows_show_which_column_has_lightgbms_categories(grades: list[Any], declared: Any) -> None:
    random = np.random.default_rng(0)
    grade = pd.Categorical(random.choice(grades, ROWS), grades, ordered=True)
    table = pd.DataFrame({"owner": random.integers(0, 2, ROWS), "grade": grade, "rooms": random.integers(0, 3, ROWS)})
    model = lightgbm.LGBMRegressor(n_estimators=10, **SMALL_LEAVES)
    model.fit(table, table.owner + 2 * grade.codes + table.rooms, categorical_feature=declared)
    csv, *_ = write_formats(table)

    served = init_table(save(model, Path()), "--data", csv, "--strict")

    assert served.spec.members[0].categories == {"grade": tuple(map(str, grades))}
    np.testing.assert_allclose(served.predict_members(csv)[0], predict(model, table), rtol=1e-5)
    if declared == "auto":
        unlisted = served.spec.members[0].model_copy(update={"categories": None})
        with pytest.raises(ModelInvalidError, match="pandas_categorical"):
            replace(served, spec=served.spec.model_copy(update={"members": (unlisted,)})).predict_members(csv)
