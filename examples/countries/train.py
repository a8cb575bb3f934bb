"""Trains the four models of the manual's guides: is a country's life expectancy above 65 years?

The data are Gapminder's (gapminder.org, CC BY 4.0), as shipped by Plotly, which CatBoost installs. The given folder
receives models/, the rows of the countries that no model has seen, and the blend's predictions for them.
"""

import os
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import plotly.data
import skops.io
from catboost import CatBoostClassifier
from lightgbm import LGBMClassifier
from sklearn.compose import make_column_transformer
from sklearn.ensemble import RandomForestClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder
from xgboost import XGBClassifier

FEATURES = ["continent", "year", "population", "income"]

table = plotly.data.gapminder()
table["id"] = table["country"] + " " + table["year"].astype(str)
table["continent"] = table["continent"].astype("category")
table["population"] = table["pop"]
table["income"] = table["gdpPercap"].round(2)
table["long_life"] = (table["lifeExp"] > 65).astype(int)

# The years of one country resemble each other, so whole countries are held out.
is_held_out = table["country"].isin(table["country"].unique()[1::3])
held_out = table[is_held_out].sample(frac=1, random_state=0)
x = table.loc[~is_held_out, FEATURES]
y = table.loc[~is_held_out, "long_life"]

xgb = XGBClassifier(n_estimators=60, max_depth=3, enable_categorical=True, n_jobs=1)
xgb.fit(x, y)
lgb = LGBMClassifier(n_estimators=60, num_leaves=8, n_jobs=1, verbose=-1)
lgb.fit(x, y)
cat = CatBoostClassifier(iterations=60, thread_count=1, verbose=0, allow_writing_files=False)
cat.fit(x, y, cat_features=["continent"])
encoder = make_column_transformer((OneHotEncoder(handle_unknown="ignore"), ["continent"]), remainder="passthrough")
forest = make_pipeline(encoder, RandomForestClassifier(30, max_depth=6, random_state=0))
forest.fit(x, y)

folder = Path(sys.argv[1] if len(sys.argv) > 1 else ".")
(folder / "models").mkdir(parents=True, exist_ok=True)
os.chdir(folder)
xgb.save_model("models/xgb.json")
lgb.booster_.save_model("models/lgb.txt")
cat.save_model("models/cat.cbm")
skops.io.dump(forest, "models/forest.skops")
held_out[["id", *FEATURES, "long_life"]].to_csv("held-out.csv", index=False)

probabilities = [model.predict_proba(held_out[FEATURES])[:, 1] for model in (xgb, lgb, cat, forest)]
pd.DataFrame({"probabilities": np.mean(probabilities, axis=0)}).to_csv("notebook.csv", index=False)
weighted = np.average(probabilities, axis=0, weights=[3, 1, 1, 1])
pd.DataFrame({"probabilities": weighted}).to_csv("notebook-weighted.csv", index=False)
print(f"Wrote 4 models and {len(held_out)} held-out rows to {folder}.")
