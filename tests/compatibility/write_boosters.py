"""Writes XGBoost models whose files have changed between releases, each with its predictions for `rows.npy`."""

import numpy as np
import pandas as pd
from xgboost import XGBRegressor

random = np.random.default_rng(0)
rows = np.column_stack([random.normal(size=100), random.integers(0, 3, 100)])
cities = pd.Categorical.from_codes(rows[:, 1].astype(int), ["Bern", "Chur", "Sion"])
kinds = {
    "plain": (rows, {}),
    "median": (rows, {"objective": "reg:quantileerror", "quantile_alpha": 0.5}),
    "quantiles": (rows, {"objective": "reg:quantileerror", "quantile_alpha": [0.45, 0.5, 0.55]}),
    "expectile": (rows, {"objective": "reg:expectileerror", "expectile_alpha": 0.2}),
    "dart": (rows, {"rate_drop": 0.5}),
    "categorical": (pd.DataFrame({"size": rows[:, 0], "city": cities}), {"enable_categorical": True}),
}
np.save("rows.npy", rows)
for name, (table, options) in kinds.items():
    model = XGBRegressor(n_estimators=5, n_jobs=1, **options).fit(table, rows.sum(axis=1))
    np.save(f"booster-{name}.npy", model.predict(table))
    for suffix in ("json", "ubj"):
        model.save_model(f"booster-{name}.{suffix}")
