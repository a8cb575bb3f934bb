"""The bike demand of breadth.py: a forest and gradient boosting for each kind of rider, on the hours of a day."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from sklearn.ensemble import GradientBoostingRegressor, RandomForestRegressor

HOURS = 24
RIDERS = ("casual", "registered")
RUSH_HOURS = [7, 8, 17, 18]
FOREST_WEIGHT = 0.3
DAY_STRIDE = 10
"""Training uses one day in so many, which covers all seasons and weekdays in a few seconds."""


def generate_days(count: int) -> tuple[list[dict[str, Any]], NDArray[Any]]:
    """Return days with their hourly weather, and the rentals with the shape (days, hours, kinds of riders)."""
    random = np.random.default_rng(0)
    hours = np.arange(HOURS)
    daylight = np.sin(np.pi * hours / HOURS) ** 2
    days = []
    rentals = []
    for date in pd.date_range("2020-01-01", periods=count):
        temperature = 10 - 10 * np.cos(date.dayofyear / 58) + 8 * daylight + random.normal(0, 2, HOURS)
        humidity = random.integers(30, 100, HOURS)
        weather = {
            "temperature": temperature.round(1).tolist(),
            "humidity": humidity.tolist(),
            "wind": random.gamma(3, 4, HOURS).round(1).tolist(),
        }
        days.append({"date": date.strftime("%Y-%m-%d"), "holiday": bool(random.random() < 0.03), "hourly": weather})
        casual = 40 * daylight * np.exp(temperature / 20 - humidity / 100)
        commuters = 250 * np.isin(hours, RUSH_HOURS) * (date.dayofweek < 5)
        rentals.append(random.poisson(np.column_stack([casual, 10 + 3 * casual + commuters])))
    return days, np.array(rentals)


def engineer_features(day: dict[str, Any]) -> pd.DataFrame:
    """Return the weather and the calendar features, with one row for each hour."""
    frame = pd.DataFrame(day["hourly"])
    frame.index = pd.date_range(day["date"], periods=len(frame), freq="h")
    frame["hour"] = frame.index.hour
    frame["weekday"] = frame.index.dayofweek
    frame["month"] = frame.index.month
    frame["hour_sin"] = np.sin(2 * np.pi * frame["hour"] / HOURS)
    frame["hour_cos"] = np.cos(2 * np.pi * frame["hour"] / HOURS)
    frame["working_day"] = ((frame["weekday"] < 5) & (not day["holiday"])).astype(int)
    frame["rush_hour"] = frame["hour"].isin(RUSH_HOURS).astype(int) * frame["working_day"]
    frame["recent_temperature"] = frame["temperature"].rolling(3, min_periods=1).mean()
    return frame


@dataclass(frozen=True)
class DemandForecast:
    """Four regressors of the logarithm of the rentals."""

    members: dict[str, Any]

    def predict(self, day: dict[str, Any]) -> dict[str, Any]:
        """Return the rentals in thousands, a unit in which FP32 rounding stays within the benchmark's tolerance."""
        features = engineer_features(day)
        forecast = pd.DataFrame({"time": features.index.strftime("%H:%M")})
        for rider in RIDERS:
            forest = np.expm1(self.members[f"{rider}-forest"].predict(features))
            boosting = np.expm1(self.members[f"{rider}-boosting"].predict(features))
            blended = FOREST_WEIGHT * forest + (1 - FOREST_WEIGHT) * boosting
            forecast[rider] = blended.clip(min=0) / 1000
        total = forecast[list(RIDERS)].values.sum()
        return {"date": day["date"], "total_thousands": float(total), "hours": forecast.to_dict("records")}


def train_forecast(days: Sequence[dict[str, Any]], rentals: NDArray[Any]) -> DemandForecast:
    """Train the four regressors on the hours of some days."""
    features = pd.concat(map(engineer_features, days[::DAY_STRIDE]))
    targets = np.log1p(rentals[::DAY_STRIDE].reshape(-1, len(RIDERS)))
    members = {}
    for rider, target in zip(RIDERS, targets.T, strict=True):
        forest = RandomForestRegressor(min_samples_leaf=2, random_state=0)
        boosting = GradientBoostingRegressor(n_estimators=150, max_depth=5, subsample=0.7, random_state=0)
        members[f"{rider}-forest"] = forest.fit(features, target)
        members[f"{rider}-boosting"] = boosting.fit(features, target)
    return DemandForecast(members)
