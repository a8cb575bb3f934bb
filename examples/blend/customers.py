"""Generates a table of customers and whether they churn.

Churn depends on thresholds, which trees learn easily, and on a smooth function of several columns, which a neural
network learns easily. Many real tables have both, and that is when a blend helps.
"""

import numpy as np
import pandas as pd

SERVICES = ("calls", "texts", "video", "music", "games", "roaming")
MISSING_SHARE = 0.05


def generate_customers(rows: int, seed: int) -> tuple[pd.DataFrame, pd.Series]:
    """Return the features, and a label that is 1 for a customer who churns."""
    random = np.random.default_rng(seed)
    table = pd.DataFrame({f"{service}_trend": random.normal(size=rows).round(3) for service in SERVICES})
    table["months"] = random.integers(1, 73, rows)
    table["monthly_fee"] = random.uniform(10, 120, rows).round(2)
    table["support_tickets"] = random.poisson(2, rows)
    table["age"] = random.integers(18, 80, rows)

    is_contract_ending = table["months"].between(21, 26)
    is_dissatisfied = (table["monthly_fee"] > 70) & (table["support_tickets"] >= 3)
    media = table["video_trend"] + table["music_trend"] + table["games_trend"]
    phone = table["calls_trend"] + table["texts_trend"] - table["roaming_trend"]
    logit = 4 * is_contract_ending + 3 * is_dissatisfied - media * phone - 1
    churns = random.random(rows) < 1 / (1 + np.exp(-logit))

    table["age"] = table["age"].mask(random.random(rows) < MISSING_SHARE)
    table["monthly_fee"] = table["monthly_fee"].mask(random.random(rows) < MISSING_SHARE)
    return table, churns.astype(int)
