"""The script whose `save` calls wrote the folders beside it, with the sources of f7ceee30.

`expected.json` holds what its functions return in plain Python for `records.json`, which `save` has not seen. Python
records a script's path in its pickles, so this one was run with a relative path:

    python -c "import runpy; runpy.run_path('train.py', run_name='__main__')"
"""

import functools
import json
from pathlib import Path

import numpy as np
import pandas as pd
from lightgbm import LGBMRegressor
from sklearn.linear_model import LogisticRegression, Ridge

import ensemblectl

random = np.random.default_rng(0)
houses = pd.DataFrame(
    {
        "area": random.uniform(20, 200, 46).round(1),
        "rooms": random.integers(1, 7, 46),
        "wall": random.choice(["brick", "stone", "wood"], 46),
    }
)
prices = 2 * houses.area + 10 * houses.rooms + 50 * (houses.wall == "stone")
houses.loc[[3, 41], "area"] = np.nan
sample = houses[:40]
unseen = houses[40:].reset_index(drop=True)
records = json.loads(unseen.to_json(orient="records"))
median_area = sample.area.median()


def engineer(frame):
    area = frame.area.fillna(median_area)
    return pd.DataFrame({"area": area, "room_area": area / frame.rooms, "stone": (frame.wall == "stone") * 1.0})


@functools.cache
def encode_wall(wall):
    return ["brick", "stone", "wood"].index(wall)


def engineer_record(record):
    area = median_area if pd.isna(record["area"]) else record["area"]
    return np.array([[area, record["rooms"], encode_wall(record["wall"])]])


def write_expected(folder, expected):
    Path(folder, "expected.json").write_text(json.dumps(expected, indent=1) + "\n")


def save_batched_functions():
    trees = LGBMRegressor(n_estimators=3, min_child_samples=4, num_leaves=4, verbose=-1)
    trees.fit(engineer(houses), np.log(prices))
    linear = Ridge().fit(engineer(houses), np.log(prices))

    def blend(outputs, frame):
        price = np.exp(0.4 * outputs["trees"] + 0.6 * outputs["linear"])
        return {"price": price, "band": np.where(price > 270, "high", "low")}

    members = {"trees": (trees, engineer), "linear": (linear, engineer)}
    ensemblectl.save("batched", members, blend, data=sample, batched=True)
    features = engineer(unseen)
    results = blend({"trees": trees.predict(features), "linear": linear.predict(features)}, unseen)
    write_expected("batched", pd.DataFrame(results).to_dict("records"))


def save_record_functions():
    features = np.concatenate([engineer_record(record) for record in houses.to_dict("records")])
    classifier = LogisticRegression(max_iter=1000).fit(features, np.where(prices > 270, "high", "low"))
    linear = Ridge().fit(features, prices)

    def decide(outputs, record):
        band = classifier.classes_[outputs["classifier"][0].argmax()]  # the pickle gets a stand-in for the member
        return {"band": str(band), "room_price": outputs["linear"][0] / record["rooms"]}

    members = {"classifier": (classifier, engineer_record), "linear": (linear, engineer_record)}
    ensemblectl.save("records", members, decide, data=json.loads(sample.to_json(orient="records")))
    expected = []
    for record in records:
        row = engineer_record(record)
        expected.append(decide({"classifier": classifier.predict_proba(row), "linear": linear.predict(row)}, record))
    write_expected("records", expected)


def save_rule():
    weak = Ridge(alpha=100).fit(engineer(houses), prices)
    strong = Ridge(alpha=0.1).fit(engineer(houses), prices)
    members = {"weak": (weak, engineer), "strong": (strong, engineer)}
    ensemblectl.save("rule", members, data=sample, rule="WeightedMean", weights=[1, 3], batched=True)
    features = engineer(unseen)
    write_expected("rule", (0.25 * weak.predict(features) + 0.75 * strong.predict(features)).tolist())


class Appraiser:
    def __init__(self, rate):
        self.rate = rate

    def __call__(self, features):
        return (self.rate * features["area"] + 50 * features["stone"]).to_numpy()


def save_python_member():
    appraiser = Appraiser(rate=2.25)
    linear = Ridge().fit(engineer(houses), prices)

    def take_lower(outputs, frame):
        return np.minimum(outputs["appraiser"], outputs["linear"])

    members = {"appraiser": (appraiser, engineer), "linear": (linear, engineer)}
    ensemblectl.save("python-member", members, take_lower, data=sample, batched=True)
    features = engineer(unseen)
    results = take_lower({"appraiser": appraiser(features), "linear": linear.predict(features)}, unseen)
    write_expected("python-member", results.tolist())


Path("records.json").write_text(json.dumps(records, indent=1) + "\n")
save_batched_functions()
save_record_functions()
save_rule()
save_python_member()
