"""A blend of the four tabular libraries, trained on a table with every kind of column that users have."""

from __future__ import annotations

from pathlib import Path

import joblib
import numpy as np
import pandas as pd

MODEL_FILES = ("xgb.json", "lgb.txt", "cat.cbm", "pipeline.joblib")
FEATURES = '''
def count_days(frame):
    """Return the days since the start of 2020."""
    return frame.apply(lambda column: (column - column.dtype.type("2020-01-01")).dt.days)
'''
_BOOSTER_COLUMNS = ["monthly income", "age", "owner", "city", "shop"]


def make_customers(rows: int, seed: int) -> pd.DataFrame:
    """Return an id, floats with gaps, integers, Booleans, categories of text and of large integers, dates and text."""
    random = np.random.default_rng(seed)
    table = pd.DataFrame(
        {
            "customer": [f"C-{seed}-{i:04d}" for i in range(rows)],
            "monthly income": random.lognormal(8, 0.5, rows).round(2),
            "age": random.integers(18, 80, rows),
            "owner": random.random(rows) < 0.5,
            "city": pd.Categorical(random.choice(["Oslo", "Lyon", "São Paulo", "10"], rows)),
            "shop": pd.Categorical(40_000_001 + random.integers(0, 6, rows)),
            "opened": pd.Timestamp("2020-01-01") + pd.to_timedelta(random.integers(0, 1500, rows), unit="D"),
            "comment": random.choice(["pays late, often", "always on time", 'said "never again"'], rows),
        }
    )
    table.loc[::9, "monthly income"] = np.nan
    score = (
        table["owner"] * 1.5
        + (table["shop"].astype(int) % 2)
        + table["city"].isin(["São Paulo", "10"])
        + (table["opened"] > "2022-01-01")
        - table["monthly income"].fillna(1000) / 3000
    )
    return table.assign(churn=(score + random.normal(0, 0.3, rows) > score.median()).astype(int))


def _train_pipeline(table: pd.DataFrame, folder: Path):
    """Return a pipeline that drops the id, and whose date feature is in the user's own module."""
    import importlib.util
    import sys

    from sklearn import compose, feature_extraction, impute, linear_model, pipeline, preprocessing

    (folder / "churn_features.py").write_text(FEATURES)
    spec = importlib.util.spec_from_file_location("churn_features", folder / "churn_features.py")
    module = sys.modules["churn_features"] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    scale = preprocessing.StandardScaler
    columns = compose.make_column_transformer(
        (pipeline.make_pipeline(impute.SimpleImputer(), scale()), ["monthly income", "age"]),
        (preprocessing.OneHotEncoder(handle_unknown="ignore"), ["owner", "city", "shop"]),
        (pipeline.make_pipeline(preprocessing.FunctionTransformer(module.count_days), scale()), ["opened"]),
        (feature_extraction.text.TfidfVectorizer(), "comment"),
    )
    try:
        model = pipeline.make_pipeline(columns, linear_model.LogisticRegression())
        model.fit(table.drop(columns="churn"), table["churn"])
        joblib.dump(model, folder / "pipeline.joblib")
    finally:
        del sys.modules["churn_features"]
    return model


def write_blend(folder: Path) -> np.ndarray:
    """Write `MODEL_FILES` and `rows.csv`, and return the mean of the libraries' own probabilities for these rows."""
    import catboost
    import lightgbm
    import xgboost

    table = make_customers(600, seed=0)
    features, target = table[_BOOSTER_COLUMNS], table["churn"]
    xgb = xgboost.XGBClassifier(n_estimators=20, n_jobs=1, enable_categorical=True).fit(features, target)
    lgb = lightgbm.LGBMClassifier(n_estimators=20, n_jobs=1, verbose=-1, min_data_per_group=5).fit(features, target)
    cat = catboost.CatBoostClassifier(iterations=20, verbose=0, thread_count=1, allow_writing_files=False)
    cat.fit(features, target, cat_features=["owner", "city", "shop"])
    xgb.save_model(folder / "xgb.json")
    lgb.booster_.save_model(folder / "lgb.txt")
    cat.save_model(str(folder / "cat.cbm"))
    pipeline = _train_pipeline(table, folder)

    rows = make_customers(120, seed=1)
    rows["city"] = rows["city"].cat.add_categories("Quito")
    rows.loc[::17, "city"] = "Quito"
    rows.to_csv(folder / "rows.csv", index=False)
    # XGBoost rejects an unseen category, so its users keep the dtype of training.
    seen = rows.assign(city=rows["city"].cat.set_categories(table["city"].cat.categories))
    probabilities = [
        xgb.predict_proba(seen[_BOOSTER_COLUMNS]),
        lgb.predict_proba(rows[_BOOSTER_COLUMNS]),
        cat.predict_proba(rows[_BOOSTER_COLUMNS]),
        pipeline.predict_proba(rows.drop(columns="churn")),
    ]
    return np.mean(probabilities, axis=0)
