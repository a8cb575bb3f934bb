"""Small models of the tabular libraries, trained on a table with missing values and categories."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from ensemble_runtime.config import TensorSpec

NUMBERS = ["age", "fare paid", "debt"]
CITIES = ["Oslo", "Bern", " Rome", "10"]


def make_table(rows: int = 400, seed: int = 0, *, categories: bool = True) -> pd.DataFrame:
    """Return numbers with one decimal, so that values fall on thresholds, and categories of strings and integers."""
    random = np.random.default_rng(seed)
    table = pd.DataFrame(random.normal(size=(rows, 3)).round(1), columns=NUMBERS)
    table.loc[::7, "fare paid"] = np.nan
    if categories:
        table.insert(1, "city", pd.Categorical(random.choice(CITIES, rows), sorted(CITIES)))
        table["zone"] = pd.Categorical(random.choice([30, 10, 20], rows), [10, 20, 30])
    return table


def make_inputs(table: pd.DataFrame, datatype: str = "FP64") -> tuple[tuple[TensorSpec, ...], list[np.ndarray]]:
    """Return the specs and arrays of a table, with its columns in reverse order."""
    texts = [name for name in table if name == "city"]
    numbers = [name for name in reversed(list(table)) if name not in texts]
    specs = [TensorSpec(name="x", datatype=datatype, shape=(len(numbers),), columns=numbers)]
    if texts:
        specs.append(TensorSpec(name="t", datatype="BYTES", shape=(1,), columns=texts, examples=["Oslo"], max_bytes=16))
    columns = [table[numbers].astype(float), table[texts].astype(object).fillna("")]
    return tuple(specs), [x.to_numpy().astype(spec.numpy) for x, spec in zip(columns, specs, strict=False)]


def make_target(table: pd.DataFrame, classes: int = 2) -> np.ndarray:
    """Return class indices that depend on every column, or positive numbers if `classes` is 0."""
    score = table["age"] + table["fare paid"].fillna(2) * table["debt"]
    if "city" in table:
        score += 2 * table["city"].isin(CITIES[::2]) - 2 * (table["zone"] == 20)
    return pd.qcut(score, classes, labels=False).to_numpy() if classes else np.exp(score.to_numpy() / 4)


def train(library: str, table: pd.DataFrame, classes: int = 2, **options: Any) -> Any:
    """Return a fitted classifier of a format's library, or a regressor if `classes` is 0."""
    kind, target = "Classifier" if classes else "Regressor", make_target(table, classes)
    categorical = list(table.select_dtypes("category"))
    if library == "XGBoost":
        import xgboost

        model = getattr(xgboost, f"XGB{kind}")(n_estimators=6, n_jobs=1, enable_categorical=True, **options)
    elif library == "LightGBM":
        import lightgbm

        small = {"min_data_per_group": 5, "min_child_samples": 5, "cat_smooth": 1}
        model = getattr(lightgbm, f"LGBM{kind}")(n_estimators=6, n_jobs=1, verbose=-1, **small, **options)
    elif library == "CatBoost":
        import catboost

        quiet = {"verbose": 0, "thread_count": 1, "allow_writing_files": False}
        model = getattr(catboost, f"CatBoost{kind}")(iterations=6, cat_features=categorical, **quiet, **options)
    else:
        from sklearn import compose, ensemble, pipeline, preprocessing

        model = getattr(ensemble, f"RandomForest{kind}")(6, random_state=0, **options)
        encoder = compose.make_column_transformer((preprocessing.OneHotEncoder(), categorical), remainder="passthrough")
        model = pipeline.make_pipeline(encoder, model) if categorical else model
    return model.fit(table, target)


def save(model: Any, folder: Path, name: str = "") -> Path:
    """Save a model in its library's own format."""
    library = type(model).__module__.partition(".")[0]
    names = {"xgboost": "xgb.json", "lightgbm": "lgb.txt", "catboost": "cat.cbm", "sklearn": "sk.skops"}
    path = folder / (name or names[library])
    if library == "sklearn":
        import skops.io

        skops.io.dump(model, path)
    else:
        getattr(model, "booster_", model).save_model(str(path))
    return path


def predict(model: Any, table: pd.DataFrame) -> np.ndarray:
    """Return the library's own probabilities or predictions, as a matrix."""
    values = model.predict_proba(table) if hasattr(model, "predict_proba") else model.predict(table)
    return np.asarray(values).reshape(len(table), -1)
