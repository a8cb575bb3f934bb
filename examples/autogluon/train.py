"""Trains a bagged AutoGluon predictor with two stack levels on synthetic customers.

Writes the predictor to AutogluonModels/churn, and rows that it has not seen to sample.csv, in the given folder.
"""

import sys
from pathlib import Path

import numpy as np
import pandas as pd
from autogluon.tabular import TabularPredictor

CITIES = ["Oslo", "Zürich", "Lima", "Pune", "Graz", "Cork", "Kobe", "Nice", "Fez", "Perth", "Quito", "Turku"]
WORDS = ["late", "invoice", "great", "support", "cancel", "slow", "thanks", "refund", "price", "again", "never", "ok"]


def make_customers(count: int, seed: int) -> pd.DataFrame:
    """Return a table with numbers, strings, Booleans, dates, free text and missing values."""
    random = np.random.default_rng(seed)
    table = pd.DataFrame(
        {
            "age": random.integers(18, 80, count),
            "months": random.integers(1, 72, count),
            "spend": random.lognormal(3, 1, count).round(2),
            "usage": random.normal(size=count).round(3),
            "calls": random.poisson(1, count),
            "city": random.choice(CITIES, count),
            "plan": random.choice(["free", "plus", "pro"], count),
            "payment": random.choice(["card", "transfer", "cash", "voucher"], count),
            "paperless": random.random(count) < 0.6,
            "renewed": pd.Timestamp("2024-01-01") + pd.to_timedelta(random.integers(0, 365, count), "D"),
            "comment": [" ".join(random.choice(WORDS, random.integers(4, 9))) for _ in range(count)],
        }
    )
    risk = 0.6 * table["calls"] - table["months"] / 30 - table["usage"] + np.sin(table["age"] / 8)
    risk += (table["plan"] == "free") * np.log(table["spend"]) / 2 + table["city"].isin(CITIES[:4])
    risk += table["comment"].str.contains("cancel") - 0.5 * table["paperless"]
    table["churn"] = np.where(risk + random.logistic(scale=0.5, size=count) > 1, "yes", "no")
    for name in ("spend", "city", "comment"):
        table.loc[random.random(count) < 0.05, name] = None
    return table


def main(folder: Path, seed: int = 0) -> None:
    predictor = TabularPredictor("churn", path=str(folder / "AutogluonModels" / "churn"), verbosity=1)
    predictor.fit(
        make_customers(1000, seed),
        hyperparameters={"GBM": {"num_boost_round": 50}, "XGB": {"n_estimators": 30}, "RF": {"n_estimators": 30}},
        num_bag_folds=2,
        num_stack_levels=1,
        dynamic_stacking=False,
        ag_args_ensemble={"fold_fitting_strategy": "sequential_local"},  # needs no Ray
        num_cpus=1,
    )
    make_customers(300, seed=1).to_csv(folder / "sample.csv", index=False)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
