"""Random typed frames and random pipelines of the four libraries: the served result equals the library's own."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import catboost
import joblib
import lightgbm
import numpy as np
import pandas as pd
import pytest
import xgboost
from sklearn import calibration, compose, ensemble, impute, linear_model, pipeline, preprocessing
from sklearn.feature_extraction.text import TfidfVectorizer
from threadpoolctl import threadpool_limits

from support.date_features import split_dates
from support.library_warnings import IGNORE_LIBRARY_WARNINGS
from support.tables import init_table
from support.trees import predict, save

pytestmark = IGNORE_LIBRARY_WARNINGS

ROWS = 240
POOLS: dict[str, list[Any]] = {
    "city": ["Bern", "Oslo", "NA", "10", "null", "New York"],
    "town": ["Aarau", "Genève", "Malmö", "Zürich"],
    "shop": [40_000_001, 40_000_002, 40_000_003, 40_000_004],
    "account": [2**60 + 1, 2**60 + 2, 2**60 + 3],
    "litres": [1.2, 1.4, 1.6, 1.8],
}
"""The values of the categorical kinds of columns."""
UNSEEN = {"city": "Atlantis", "shop": 40_000_009, "account": 2**60 + 9, "litres": 2.2}
NUMBERS = ("float", "gaps", "count", "epoch", "flag")
KINDS = (*NUMBERS, *POOLS, "opened", "seen", "review")


@pytest.fixture(autouse=True)
def workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    with threadpool_limits(1):
        yield


def make_column(kind: str, random: np.random.Generator) -> pd.Series:
    if kind in POOLS:
        return pd.Series(random.choice(POOLS[kind], ROWS).tolist())
    makers = {
        "float": lambda: random.normal(size=ROWS).round(1),
        "gaps": lambda: np.where(random.random(ROWS) < 0.2, np.nan, random.normal(size=ROWS).round(2)),
        "count": lambda: random.integers(0, 50, ROWS),
        "epoch": lambda: 1_700_000_000 + random.integers(0, 180, ROWS),
        "flag": lambda: random.random(ROWS) < 0.5,
        "opened": lambda: pd.Timestamp("2024-01-01") + pd.to_timedelta(random.integers(0, 365, ROWS), "D"),
        "seen": lambda: pd.Timestamp("2024-01-01") + pd.to_timedelta(random.integers(0, 10**6, ROWS), "s"),
        "review": lambda: [" ".join(random.choice(["good", "bad", "film", "très"], 3)) for _ in range(ROWS)],
    }
    return pd.Series(makers[kind]())


def make_frame(random: np.random.Generator) -> tuple[pd.DataFrame, np.ndarray]:
    """Return columns named after their kinds, and a target that depends on each of them."""
    kinds = random.permutation(["float", *random.choice(KINDS[1:], 6, replace=False)]).tolist()
    frame = pd.DataFrame({f"{kind} {i}": make_column(kind, random) for i, kind in enumerate(kinds)})
    for name in select(frame, "city"):
        frame.loc[random.random(ROWS) < 0.15, name] = (np.nan, None)[random.integers(2)]
    score = np.zeros(ROWS)
    for name, column in frame.items():
        ranks = pd.factorize(column, sort=True)[0]
        score += ranks % 2 if name.split()[0] in POOLS else ranks > np.median(ranks) - 0.5
    target = pd.qcut(score + random.normal(0, 0.1, ROWS), int(random.integers(2, 4)), labels=False)
    return frame, np.asarray(target)


def select(frame: pd.DataFrame, *kinds: str) -> list[str]:
    return [name for name in frame if name.split()[0] in kinds]


@dataclass
class Recipe:
    """An estimator, and what its user does to a table before passing it."""

    model: Any
    prepare: Callable[[pd.DataFrame], pd.DataFrame]


def make_booster(library: str, frame: pd.DataFrame) -> Recipe:
    if library == "CatBoost":
        categorical = select(frame, "city", "town", "shop", "account", "flag")
        names = [name for name in frame if name in categorical or name in select(frame, *NUMBERS, "litres")]
        quiet = {"verbose": 0, "thread_count": 1, "allow_writing_files": False}
        model = catboost.CatBoostClassifier(iterations=8, depth=4, cat_features=tuple(categorical), **quiet)
        return Recipe(model, lambda rows: rows[names].fillna(dict.fromkeys(select(frame, "city"), "")))
    # XGBoost rejects categories that are floats.
    categorical = select(frame, "city", "town", "shop", "account", *(["litres"] if library == "LightGBM" else []))
    names = [name for name in frame if name in categorical or name in select(frame, *NUMBERS)]
    dtypes = {name: frame[name].astype("category").dtype for name in categorical}
    if library == "XGBoost":
        model = xgboost.XGBClassifier(n_estimators=5, n_jobs=1, enable_categorical=True)
    else:
        small = {"min_data_per_group": 5, "min_child_samples": 5, "cat_smooth": 1}
        model = lightgbm.LGBMClassifier(n_estimators=5, n_jobs=1, verbose=-1, **small)
    return Recipe(model, lambda rows: rows[names].astype(dtypes))


def make_encoder(random: np.random.Generator) -> Any:
    encoders = [
        preprocessing.OneHotEncoder(handle_unknown="ignore"),
        preprocessing.OrdinalEncoder(handle_unknown="use_encoded_value", unknown_value=-1, encoded_missing_value=-2),
        preprocessing.TargetEncoder(cv=2),
    ]
    return encoders[random.integers(len(encoders))]


def make_pipeline(frame: pd.DataFrame, random: np.random.Generator) -> Recipe:
    """Return a nested pipeline that reads most columns, and drops the others."""
    scalers = [preprocessing.StandardScaler(), preprocessing.KBinsDiscretizer(4), preprocessing.QuantileTransformer()]
    numbers = pipeline.make_pipeline(impute.SimpleImputer(), scalers[random.integers(len(scalers))])
    steps = [(numbers, select(frame, "float", "gaps", "count", "epoch"))]
    optional = [(make_encoder(random), [name]) for name in select(frame, *POOLS, "flag")]
    optional += [(TfidfVectorizer(), name) for name in select(frame, "review")]
    dates = select(frame, "opened", "seen")
    optional += [(preprocessing.FunctionTransformer(split_dates), dates)] if dates else []
    steps += [step for step in optional if random.random() < 0.85]
    finals = [
        linear_model.LogisticRegression(),
        ensemble.RandomForestClassifier(4, max_depth=5, random_state=0),
        ensemble.HistGradientBoostingClassifier(max_iter=4),
        xgboost.XGBClassifier(n_estimators=4, n_jobs=1),
        lightgbm.LGBMClassifier(n_estimators=4, n_jobs=1, verbose=-1, min_child_samples=5),
    ]
    columns = compose.make_column_transformer(*steps, sparse_threshold=0)
    return Recipe(pipeline.make_pipeline(columns, finals[random.integers(len(finals))]), lambda rows: rows)


def wrap_randomly(model: Any, random: np.random.Generator) -> Any:
    wrappers = [
        lambda: model,
        lambda: model,
        lambda: calibration.CalibratedClassifierCV(model, cv=2),
        lambda: ensemble.VotingClassifier([("only", model)], voting="soft"),
        lambda: pipeline.make_pipeline(model),
    ]
    return wrappers[random.integers(len(wrappers))]()


def make_requests(frame: pd.DataFrame) -> pd.DataFrame:
    """Return rows of training, some of them with unseen categories."""
    rows = frame[:60].copy()
    for name in select(frame, *UNSEEN):
        rows.loc[::9, name] = UNSEEN[name.split()[0]]
    return rows


@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(4, 80))])
@pytest.mark.rotate(8)
def test_served_result_equals_the_librarys(seed: int, tmp_path: Path) -> None:
    random = np.random.default_rng(seed)
    frame, target = make_frame(random)
    recipes = [make_booster(library, frame) for library in ("XGBoost", "LightGBM", "CatBoost")]
    recipes.append(make_pipeline(frame, random))
    files = []
    for i, recipe in enumerate(recipes):
        recipe.model = wrap_randomly(recipe.model, random).fit(recipe.prepare(frame), target)
        if type(recipe.model).__module__.startswith("sklearn"):
            files += joblib.dump(recipe.model, f"model{i}.joblib")
        else:
            files.append(save(recipe.model, tmp_path))
    requests = make_requests(frame)
    frame.to_csv("train.csv", index=False)
    frame.to_parquet("train.parquet")
    requests.to_csv("requests.csv", index=False)

    options = [[], ["--data", "train.csv"], ["--data", "train.parquet"]][seed % 3]
    served = init_table(*files, "--allow-pickle", *options)
    served.has_engines = seed % 2 == 1

    expected = [predict(recipe.model, recipe.prepare(requests)) for recipe in recipes]
    for rows in (requests, Path("requests.csv")):
        for file, found, own in zip(files, served.predict_members(rows), expected, strict=True):
            np.testing.assert_allclose(found, own, atol=1e-5, err_msg=f"{file}: {served.spec.inputs}")
    for file, found, own in zip(files, served.predict_members(requests[1:2]), expected, strict=True):
        np.testing.assert_allclose(found, own[1:2], atol=1e-5, err_msg=f"{file}, one row")
