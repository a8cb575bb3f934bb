"""A project with a scikit-learn forest, a configuration file and nested records."""

import json
from datetime import date
from pathlib import Path

import joblib
import numpy as np

HERE = Path(__file__).parent
CONFIG = json.loads((HERE / "config.json").read_text())
forest = joblib.load(HERE / "forest.joblib")


def predict(record):
    area = CONFIG["defaultArea"] if record["area"] is None else record["area"]
    probability = float(forest.predict_proba(np.array([[area, len(record["rooms"])]]))[0, 1])
    details = {"month": date.fromisoformat(record["sold"]).month, "city": record["address"]["city"]}
    return {"probability": probability, "isDear": probability > CONFIG["threshold"], "details": details}
