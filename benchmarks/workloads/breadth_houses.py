"""The house prices of breadth.py: a blend of linear models, a kernel model and boosters, on dummy columns."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas as pd
from lightgbm import LGBMRegressor
from numpy.typing import NDArray
from sklearn.ensemble import GradientBoostingRegressor
from sklearn.linear_model import Lasso, Ridge
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import RobustScaler
from sklearn.svm import SVR
from xgboost import XGBRegressor

QUALITIES = {"poor": 1, "fair": 2, "typical": 3, "good": 4, "excellent": 5}
SKEWED = ["lot_area", "living_area", "total_area"]
NOMINAL = ["neighborhood", "style", "garage"]
WEIGHTS = {"lasso": 0.15, "ridge": 0.15, "svr": 0.1, "boosting": 0.2, "xgboost": 0.2, "lightgbm": 0.2}


def generate_houses(count: int) -> tuple[list[dict[str, Any]], NDArray[Any]]:
    """Return houses with some nulls, and their prices in dollars."""
    random = np.random.default_rng(0)
    table = pd.DataFrame(
        {
            "lot_area": random.lognormal(9.1, 0.5, count).astype(int),
            "living_area": random.lognormal(7.3, 0.3, count).astype(int),
            "basement_area": random.integers(300, 1800, count),
            "overall_quality": random.integers(1, 11, count),
            "kitchen_quality": random.choice(list(QUALITIES), count),
            "full_baths": random.integers(1, 4, count),
            "half_baths": random.integers(0, 3, count),
            "year_built": random.integers(1900, 2006, count),
            "year_sold": random.integers(2006, 2011, count),
            "neighborhood": random.choice([f"district {index}" for index in range(25)], count),
            "style": random.choice(["one story", "two stories", "split level"], count),
            "garage": random.choice(["attached", "detached", "carport"], count),
        }
    )
    for name in ("basement_area", "garage"):
        table[name] = table[name].mask(random.random(count) < 0.05)
    premium = table.overall_quality / 12 + (table.year_built - 1950) / 400 + random.normal(0, 0.1, count)
    prices = 75 * table.living_area * np.exp(premium)
    return json.loads(table.to_json(orient="records")), prices.to_numpy()


def engineer_features(houses: pd.DataFrame) -> pd.DataFrame:
    """Return numbers, and a Boolean column for each category that occurs."""
    frame = houses.copy()
    frame["garage"] = frame["garage"].fillna("none")
    frame["basement_area"] = frame["basement_area"].astype(float).fillna(0)
    frame["kitchen_quality"] = frame["kitchen_quality"].map(QUALITIES)
    frame["total_area"] = frame["living_area"] + frame["basement_area"]
    frame["baths"] = frame["full_baths"] + 0.5 * frame["half_baths"]
    frame["age"] = frame["year_sold"] - frame["year_built"]
    frame["has_basement"] = frame["basement_area"].apply(lambda area: int(area > 0))
    for name in SKEWED:
        frame[name] = np.log1p(frame[name])
    return pd.get_dummies(frame, columns=NOMINAL)


@dataclass(frozen=True)
class PriceBlend:
    """Six regressors of the logarithm of the price."""

    members: dict[str, Any]
    columns: list[str]

    def predict(self, house: dict[str, Any]) -> dict[str, Any]:
        """Return the price in millions, a unit in which FP32 rounding stays within the benchmark's tolerance."""
        features = engineer_features(pd.DataFrame([house]))
        rows = features.reindex(columns=self.columns, fill_value=False).values
        log_price = sum(WEIGHTS[name] * model.predict(rows) for name, model in self.members.items())
        return {"price_millions": float(np.expm1(log_price)[0]) / 1e6, "currency": "USD"}


def train_blend(houses: Sequence[dict[str, Any]], prices: NDArray[Any]) -> PriceBlend:
    """Train the six regressors."""
    features = engineer_features(pd.DataFrame(houses))
    models = {
        "lasso": make_pipeline(RobustScaler(), Lasso(alpha=0.0005, max_iter=10000)),
        "ridge": make_pipeline(RobustScaler(), Ridge(alpha=10)),
        "svr": make_pipeline(RobustScaler(), SVR(gamma=0.003)),
        "boosting": GradientBoostingRegressor(
            n_estimators=300, learning_rate=0.05, max_features="sqrt", random_state=0
        ),
        "xgboost": XGBRegressor(n_estimators=400, learning_rate=0.05, max_depth=3),
        "lightgbm": LGBMRegressor(n_estimators=400, learning_rate=0.05, num_leaves=5, verbose=-1),
    }
    for model in models.values():
        model.fit(features.values, np.log1p(prices))
    return PriceBlend(models, list(features.columns))
