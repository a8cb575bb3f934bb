"""A blend of the four tabular libraries, trained on real data: is a country's life expectancy above 65 years?

The data are Gapminder's (gapminder.org, CC BY 4.0), as shipped by Plotly. They have categories with
commas and apostrophes, integers beyond 2^24, and floats.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pandas as pd

MODEL_FILES = ("xgb.json", "lgb.txt", "cat.cbm", "forest.skops")
LABEL = "long life"
CATEGORIES = ["country", "continent"]
FEATURES = [*CATEGORIES, "year", "population", "GDP per capita"]
TREES = 100
TUNED_MEMBERS = {"xgb", "forest"}
"""For one row, these libraries take many times as long as an engine, so autotuning selects one on any machine."""


def read_countries() -> pd.DataFrame:
    """Return `FEATURES` and `LABEL` for 142 countries in 12 years."""
    import plotly.data

    table = plotly.data.gapminder().rename(columns={"pop": "population", "gdpPercap": "GDP per capita"})
    table[LABEL] = (table["lifeExp"] > 65).astype(int)
    return table[[*FEATURES, LABEL]].astype(dict.fromkeys(CATEGORIES, "category"))


def write_blend(folder: Path, first_year: int = 1952) -> dict[str, np.ndarray]:
    """Write `MODEL_FILES` and the held-out `rows.csv`. Return each library's probabilities for them, by member name."""
    import catboost
    import lightgbm
    import skops.io
    import xgboost
    from sklearn import compose, ensemble, pipeline, preprocessing

    table = read_countries()
    is_held_out = table["year"] == 1987
    is_trained = ~is_held_out & (table["year"] >= first_year)
    features = table.loc[is_trained, FEATURES]
    target = table.loc[is_trained, LABEL]

    xgb = xgboost.XGBClassifier(n_estimators=TREES, n_jobs=1, enable_categorical=True)
    xgb.fit(features, target)
    xgb.save_model(folder / "xgb.json")

    lgb = lightgbm.LGBMClassifier(n_estimators=TREES, n_jobs=1, verbose=-1, min_data_per_group=5)
    lgb.fit(features, target)
    lgb.booster_.save_model(folder / "lgb.txt")

    cat = catboost.CatBoostClassifier(iterations=TREES, verbose=0, thread_count=1, allow_writing_files=False)
    cat.fit(features, target, cat_features=CATEGORIES)
    cat.save_model(str(folder / "cat.cbm"))

    encoder = compose.make_column_transformer((preprocessing.OrdinalEncoder(), CATEGORIES), remainder="passthrough")
    forest = pipeline.make_pipeline(encoder, ensemble.RandomForestClassifier(30, max_depth=6, random_state=0))
    forest.fit(features, target)
    skops.io.dump(forest, folder / "forest.skops")

    rows = table[is_held_out]
    rows.to_csv(folder / "rows.csv", index=False)
    models = {"xgb": xgb, "lgb": lgb, "cat": cat, "forest": forest}
    return {name: model.predict_proba(rows[FEATURES]) for name, model in models.items()}
