"""Trains small AutoGluon predictors for tests. It runs in the environment that has AutoGluon.

Usage: python autogluon_training.py FOLDER NAME...

Each name is a key of `RECIPES`. FOLDER/NAME gets `predictor/`, the table `rows.csv`, which has missing values and
unseen categories, and AutoGluon's predictions for it in `expected.json`.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import numpy as np
import pandas as pd
from autogluon.tabular import TabularPredictor

WORDS = ["late", "invoice", "great", "support", "cancel", "slow", "thanks", "refund", "price", "again", "never", "ok"]
CITIES = ["Oslo", "Zürich", "Lima", "Pune", "Graz", "Cork", "Kobe"]
TREES = {
    "GBM": {"num_boost_round": 12},
    "XGB": {"n_estimators": 8},
    "CAT": {"iterations": 8},
    "RF": {"n_estimators": 25, "max_leaf_nodes": 40},
}
NETWORK = {"NN_TORCH": {"num_epochs": 2, "hidden_size": 16, "num_layers": 2}}
STACK = {"num_bag_folds": 2, "num_stack_levels": 1}
RECIPES = {
    "binary": {"hyperparameters": {**TREES, **NETWORK, "KNN": {}}, **STACK},
    "multiclass": {"hyperparameters": {**TREES, **NETWORK, "LR": {}}, **STACK},
    "regression": {"hyperparameters": {**TREES, **NETWORK}, "num_bag_folds": 2, "num_stack_levels": 2},
    "quantile": {"hyperparameters": {name: TREES[name] for name in ("GBM", "CAT", "RF")} | NETWORK, **STACK},
    "holdout": {"hyperparameters": {"GBM": TREES["GBM"], "XT": TREES["RF"]}},
}
PROBLEMS = {
    "binary": {"eval_metric": "log_loss"},
    "multiclass": {"eval_metric": "log_loss"},
    "quantile": {"problem_type": "quantile", "quantile_levels": [0.1, 0.5, 0.9]},
}


def make_table(count: int, seed: int) -> tuple[pd.DataFrame, np.ndarray]:
    """Return features of every kind, and a score that depends on all of them."""
    random = np.random.default_rng(seed)
    days = random.integers(0, 900, count)
    table = pd.DataFrame(
        {
            "age": random.integers(18, 80, count),
            "monthly spend": random.lognormal(3, 1, count).round(2),
            "balance": random.normal(size=count),
            "calls": random.poisson(1, count),
            "city": random.choice(CITIES, count),
            "plan": random.choice([" free", "plus", "pro"], count),
            "region": random.choice(["north", "south"], count),
            "shop": pd.Categorical(random.choice([10_000_001, 10_000_002, 10_000_003], count)),
            "active": random.random(count) < 0.6,
            "joined": pd.Timestamp("2022-01-01") + pd.to_timedelta(days, "D"),
            "renewed": (pd.Timestamp("2024-01-01") + pd.to_timedelta(days * 7919 % 20000, "h")).astype(str),
            "comment": [" ".join(random.choice(WORDS, random.integers(4, 9))) for _ in range(count)],
        }
    )
    score = table["balance"] + table["age"] / 30 + table["active"] + days / 500 - 0.5 * table["calls"]
    score += table["city"].isin(CITIES[:3]) + (table["plan"] == "pro") + table["comment"].str.contains("cancel")
    score += (table["shop"] == 10_000_002) + random.normal(scale=0.5, size=count)
    for name in ("monthly spend", "city", "joined", "comment"):
        table.loc[random.random(count) < 0.1, name] = None
    return table, score.to_numpy()


def make_labels(name: str, score: np.ndarray) -> np.ndarray:
    if name == "binary":
        return np.where(score > 4.5, "churn", "stay")
    if name == "holdout":
        return score > 4
    if name == "multiclass":
        labels = 10 * np.digitize(score, [3, 4.5]) + 10
        labels[:2] = 15  # too rare, so AutoGluon drops the class and gives it the probability 0
        return labels
    return score


def train(name: str, folder: Path) -> TabularPredictor:
    table, score = make_table(400, seed=0)
    table["target"] = make_labels(name, score)
    predictor = TabularPredictor("target", path=str(folder), verbosity=0, **PROBLEMS.get(name, {}))
    predictor.fit(
        table,
        num_cpus=1,
        dynamic_stacking=False,
        calibrate=name != "regression",
        raise_on_model_failure=True,
        ag_args_ensemble={"fold_fitting_strategy": "sequential_local"},
        **RECIPES[name],
    )
    if name == "binary":
        predictor.set_decision_threshold(0.37)
        predictor.save()
    if name == "regression":
        predictor.refit_full(predictor.model_best, set_best_to_refit_full=False)
    return predictor


def write_expected(predictor: TabularPredictor, folder: Path) -> None:
    """Write the predictions of every model of the predictor, by model name."""
    rows, _ = make_table(120, seed=1)
    rows.loc[::7, "city"] = "Atlantis"
    rows.loc[::9, "plan"] = "gold"
    rows.loc[::11, "region"] = None
    rows.loc[::13, "balance"] = None
    rows.to_csv(folder / "rows.csv", index=False)
    expected = {"best": predictor.model_best, "models": {}}
    for model in predictor.model_names():
        results = {"prediction": predictor.predict(rows, model=model).to_numpy().tolist()}
        if predictor.can_predict_proba:
            results["probabilities"] = predictor.predict_proba(rows, model=model).to_numpy().tolist()
        expected["models"][model] = results
    (folder / "expected.json").write_text(json.dumps(expected))


if __name__ == "__main__":
    for recipe in sys.argv[2:]:
        destination = Path(sys.argv[1]) / recipe
        write_expected(train(recipe, destination / "predictor"), destination)
