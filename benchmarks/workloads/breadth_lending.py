"""The lending ensemble of breadth.py: folds of two boosters, on an application and aggregates of its credit history."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import lightgbm
import numpy as np
import pandas as pd
from catboost import CatBoostClassifier
from numpy.typing import NDArray
from sklearn.model_selection import StratifiedKFold

FOLDS = 5
TREES = 200
PURPOSES = {"car": 0, "consolidation": 1, "education": 2, "home": 3}
AGGREGATES = {"debt": ["sum", "max"], "days_overdue": ["mean", "max"], "months_open": ["min", "mean"]}
APPROVAL_LIMIT = 0.25


def generate_applications(count: int) -> tuple[list[dict[str, Any]], NDArray[Any]]:
    """Return applications with one to eight earlier credits, and whether each defaulted."""
    random = np.random.default_rng(0)
    applications = []
    risks = []
    for index in range(count):
        applicant: dict[str, Any] = {
            "income": round(random.lognormal(10.8, 0.5), 2),
            "amount": round(random.lognormal(9.4, 0.7), 2),
            "months": int(random.choice([12, 36, 60])),
            "age": int(random.integers(21, 70)),
            "years_employed": int(random.integers(0, 20)),
            "bureau_score": int(random.integers(500, 850)),
            "purpose": str(random.choice(list(PURPOSES))),
        }
        history = [_generate_credit(random) for _ in range(random.integers(1, 9))]
        applications.append({"id": f"A{index:05}", "applicant": applicant, "credits": history})
        overdue = max(credit["days_overdue"] for credit in history)
        burden = applicant["amount"] / applicant["income"]
        risks.append(2 * burden + overdue / 30 - applicant["bureau_score"] / 100 + random.normal())
    return applications, np.asarray(risks > np.quantile(risks, 0.8), int)


def _generate_credit(random: np.random.Generator) -> dict[str, Any]:
    return {
        "status": str(random.choice(["active", "closed"])),
        "debt": round(random.lognormal(8, 1), 2),
        "days_overdue": int(random.exponential(10)),
        "months_open": int(random.integers(1, 120)),
    }


def engineer_features(application: dict[str, Any]) -> dict[str, float]:
    """Return the applicant's numbers, their ratios, and aggregates of the earlier credits."""
    features = dict(application["applicant"])
    features["purpose"] = PURPOSES.get(features["purpose"], -1)
    history = pd.DataFrame(application["credits"])
    for column, statistics in AGGREGATES.items():
        for statistic, value in history[column].agg(statistics).items():
            features[f"{column}_{statistic}"] = value
    active = history[history["status"] == "active"]
    features["active_credits"] = len(active)
    features["debt_to_income"] = active["debt"].sum() / features["income"]
    features["amount_to_income"] = features["amount"] / features["income"]
    features["installment"] = features["amount"] / features["months"]
    features["employed_share"] = features["years_employed"] / features["age"]
    return features


@dataclass(frozen=True)
class CreditScorer:
    """A native LightGBM booster and a CatBoost classifier for each fold."""

    members: dict[str, Any]
    columns: list[str]

    def predict(self, application: dict[str, Any]) -> dict[str, Any]:
        """Return the probability of a default, the decision, and the probability of each fold."""
        rows = pd.DataFrame([engineer_features(application)])[self.columns].values
        probabilities = np.zeros(FOLDS)
        for fold in range(FOLDS):
            probabilities[fold] += 0.6 * self.members[f"lightgbm-{fold}"].predict(rows)[0]
            probabilities[fold] += 0.4 * self.members[f"catboost-{fold}"].predict_proba(rows)[0, 1]
        probability = float(probabilities.mean())
        return {
            "id": application["id"],
            "default_probability": probability,
            "approved": probability < APPROVAL_LIMIT,
            "folds": probabilities.tolist(),
        }


def train_scorer(applications: Sequence[dict[str, Any]], labels: NDArray[Any]) -> CreditScorer:
    """Train both boosters on each fold."""
    features = pd.DataFrame(map(engineer_features, applications))
    parameters = {"objective": "binary", "learning_rate": 0.03, "num_leaves": 16, "verbose": -1}
    splits = StratifiedKFold(FOLDS, shuffle=True, random_state=0).split(features, labels)
    members = {}
    for fold, (indices, _) in enumerate(splits):
        rows = features.values[indices]
        members[f"lightgbm-{fold}"] = lightgbm.train(parameters, lightgbm.Dataset(rows, labels[indices]), TREES)
        catboost = CatBoostClassifier(TREES, depth=5, verbose=False, allow_writing_files=False)
        members[f"catboost-{fold}"] = catboost.fit(rows, labels[indices])
    return CreditScorer(members, list(features.columns))
