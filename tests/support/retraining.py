"""A weekly training job: two models behind a fitted scaler, and a function that combines them.

Run as a script, so that `save` pickles the functions as it does those of a notebook::

    python retraining.py FOLDER SEED[-FAULT]...

Each version is saved as FOLDER/SEED[-FAULT]/price, beside its plain Python results for the records in records.json.
"""

import json
import os
import sys
import time
from pathlib import Path

import numpy as np
import pandas as pd
from sklearn.linear_model import LinearRegression, Ridge
from sklearn.preprocessing import StandardScaler

import ensemblectl

PREMIUMS = {"Lyon": 0.0, "Oslo": 30.0, "Porto": -20.0}
UNSEEN_ROOMS = 9
"""Only clients send this value, so a fault that depends on it passes the stored check."""


def draw_homes(seed, count):
    random = np.random.default_rng(seed)
    shares = np.roll([0.6, 0.2, 0.2], seed)  # each week has another commonest city, and another mean area
    homes = pd.DataFrame(
        {
            "area": random.normal(80 + 10 * seed, 20, count).round(1),
            "rooms": random.integers(1, 6, count),
            "city": random.choice(list(PREMIUMS), count, p=shares),
        }
    )
    prices = 3 * homes["area"] + 10 * homes["rooms"] + homes["city"].map(PREMIUMS) + random.normal(0, 2, count)
    return homes, prices


def encode(homes):
    return np.column_stack([homes["area"], homes["rooms"], homes["city"].map(PREMIUMS)]).astype(float)


def train(folder, seed, fault, requests):
    homes, prices = draw_homes(seed, 400)
    scaler = StandardScaler().fit(encode(homes))

    def scale(homes):
        has_drifted = fault == "drift" and "ENSEMBLES_IS_TRAINING" not in os.environ
        return scaler.transform(encode(homes)) + has_drifted

    def combine(outputs, homes):
        has_unseen_value = (homes["rooms"] == UNSEEN_ROOMS).any()
        if has_unseen_value and fault == "crash":
            os._exit(1)
        if has_unseen_value and fault == "hang":
            time.sleep(3600)
        sign = -1 if fault == "sign" else 1
        price = (outputs["ridge"] + sign * outputs["linear"]) / 2
        return {"price": price, "band": np.where(price > 300, "high", "low")}

    models = {"ridge": Ridge().fit(scale(homes), prices), "linear": LinearRegression().fit(scale(homes), prices)}
    members = {name: (model, scale) for name, model in models.items()}
    last_step = None if fault == "mean" else combine  # no fault, but another kind of ensemble
    ensemblectl.save(folder / "price", members, last_step, data=homes, batched=True, verify=False, explain=True)
    if not fault:
        results = combine({name: model.predict(scale(requests)) for name, model in models.items()}, requests)
        (folder / "expected.json").write_text(json.dumps({name: list(values) for name, values in results.items()}))


def main(root, versions):
    os.environ["ENSEMBLES_IS_TRAINING"] = "1"  # `save` stores no variable with this prefix
    requests, _ = draw_homes(0, 32)
    requests.loc[::2, "rooms"] = UNSEEN_ROOMS
    requests.to_json(root / "records.json", orient="records")
    for version in versions:
        seed, _, fault = version.partition("-")
        train(root / version, int(seed), fault, requests)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
