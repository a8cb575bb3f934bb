"""The script whose `save` calls wrote the folders beside it, with the sources of 72232c88.

Each `records.json` holds records that `save` has not seen, which `record.py` then sent. Python records a script's path
in its pickles, so this one was run with a relative path:

    python -c "import runpy; runpy.run_path('train.py', run_name='__main__')"
"""

import base64
import json
import threading
from pathlib import Path

import lightgbm
import numpy as np
import pandas as pd
import torch
from sklearn.linear_model import LogisticRegression, Ridge

import ensemblectl

SAMPLE_SIZE = 24
NUMBERS = ["area", "rooms"]
WALLS = ["brick", "dry stone", "wood"]
TREES = {"verbose": -1, "min_child_samples": 2, "num_leaves": 4, "n_estimators": 3, "n_jobs": 1}

random = np.random.default_rng(0)
houses = pd.DataFrame(
    {
        "area": random.uniform(20, 200, 27).round(1),
        "rooms": random.integers(1, 7, 27),
        "wall": random.choice(WALLS, 27),
    }
)
prices = 2 * houses.area + 10 * houses.rooms + 50 * (houses.wall == "dry stone")
records = houses.to_dict("records")


def save(folder, members, predict, *, data=records, **options):
    report = ensemblectl.save(folder, members, predict=predict, data=data[:SAMPLE_SIZE], **options)
    unseen = data[SAMPLE_SIZE:]
    if isinstance(unseen, pd.DataFrame):
        unseen = unseen.to_dict("records")
    Path(folder, "records.json").write_text(json.dumps(unseen) + "\n")
    return report


def assert_planned(report):
    assert all(text.endswith("are planned") for text in report.calls.values()), report


def encode_walls(frame):
    return frame.astype({"wall": pd.CategoricalDtype(WALLS)})


def to_row(record):
    return np.array([[record["area"], record["rooms"]]])


def fit_linear():
    return Ridge().fit(houses[NUMBERS].to_numpy(), prices)


def save_planned():
    """One member gets a DataFrame, and the other a tensor. `trees` in the result is a list of one number."""
    trees = lightgbm.LGBMRegressor(**TREES).fit(encode_walls(houses), prices)
    torch.manual_seed(0)
    network = torch.nn.Sequential(torch.nn.Linear(2, 4), torch.nn.Tanh(), torch.nn.Linear(4, 3)).eval()

    def appraise(record):
        estimates = trees.predict(encode_walls(pd.DataFrame([record])))
        with torch.no_grad():
            logits = network(torch.tensor(to_row(record) / 100, dtype=torch.float32))
        shares = logits.softmax(1)[0].tolist()
        price = float(estimates[0]) * (1 + shares[0])
        return {"price": price, "band": "high" if price > 380 else "low", "shares": shares, "trees": estimates.tolist()}

    assert_planned(save("planned", {"trees": trees, "network": network}, appraise))


def save_loop():
    """Records and results are lists of any length, and the result of each call is the argument of the next."""
    windows = np.lib.stride_tricks.sliding_window_view(np.sin(np.arange(50) / 2), 4)
    linear = Ridge().fit(windows[:, :3], windows[:, 3])

    def forecast(record):
        series = list(record["history"])
        for _ in range(record["steps"]):
            series.append(float(linear.predict(np.array([series[-3:]]))[0]))
        return series[len(record["history"]) :]

    data = []
    for index in range(27):
        history = np.sin(np.arange(index, index + 3 + index % 2) / 2).round(3)
        data.append({"history": history.tolist(), "steps": 1 + index % 3})
    assert_planned(save("loop", {"linear": linear}, forecast, data=data))


def save_original():
    """Only records that `save` has not seen call another method, or read the weights. Both use the original model."""
    classifier = LogisticRegression().fit(houses[NUMBERS].to_numpy() / 100, prices > 280)

    def score(record):
        row = to_row(record) / 100
        if record["mode"] == "margin":
            return {"score": float(classifier.decision_function(row)[0])}
        if record["mode"] == "weights":
            return {"score": float(row[0] @ classifier.coef_[0])}
        return {"score": float(classifier.predict_proba(row)[0, 1])}

    modes = ["probability"] * (SAMPLE_SIZE + 1) + ["margin", "weights"]
    data = houses[NUMBERS].assign(mode=modes).to_dict("records")
    assert_planned(save("original", {"classifier": classifier}, score, data=data))


def save_whole():
    """A method that holds a lock around its call is served whole. `estimates` is a list of one number."""

    class Appraiser:
        def __init__(self):
            self.linear = fit_linear()
            self.lock = threading.Lock()

        def appraise(self, record):
            with self.lock:
                estimates = self.linear.predict(to_row(record))
            return {"estimates": estimates.tolist(), "details": {"wall": record["wall"], "rooms": record["rooms"]}}

    appraiser = Appraiser()
    report = save("whole", {"linear": appraiser.linear}, appraiser.appraise)
    assert report.formats == {"predict": "Python"}, report


def save_whole_with_files():
    """The file of a record travels to the member within an object of ours, whose class the stored rows name."""
    linear = fit_linear()
    lock = threading.Lock()

    def appraise(record):
        sizes = np.loadtxt(record["plan"], ndmin=1)
        with lock:
            return {"price": float(linear.predict(np.array([[sizes.sum(), sizes.size]]))[0])}

    Path("plans").mkdir()
    data = [{"plan": Path("plans", f"{index}.txt")} for index in range(27)]
    for record, house in zip(data, records, strict=True):
        np.savetxt(record["plan"], [house["area"] / house["rooms"]] * house["rooms"], fmt="%.1f")
    report = ensemblectl.save("whole-files", {"linear": linear}, predict=appraise, data=data[:SAMPLE_SIZE])
    assert report.formats == {"predict": "Python"}, report
    unseen = [
        {"plan": {"b64": base64.b64encode(record["plan"].read_bytes()).decode()}} for record in data[SAMPLE_SIZE:]
    ]
    Path("whole-files", "records.json").write_text(json.dumps(unseen) + "\n")


def save_batched():
    """The function gets a DataFrame of several records, and returns one result for each."""
    trees = lightgbm.LGBMRegressor(**TREES).fit(encode_walls(houses), prices)
    linear = fit_linear()

    def appraise(frame):
        blend = (trees.predict(encode_walls(frame)) + linear.predict(frame[NUMBERS].to_numpy())) / 2
        return [{"price": price, "isLarge": area > 100} for price, area in zip(blend.tolist(), frame.area, strict=True)]

    assert_planned(save("batched", {"trees": trees, "linear": linear}, appraise, data=houses, batched=True))


def save_list_of_one():
    """The function returns a list of one number, which `/invocations` returns as a bare number in this release."""
    linear = fit_linear()

    def appraise(record):
        return linear.predict(to_row(record)).tolist()

    assert_planned(save("list-of-one", {"linear": linear}, appraise, data=houses[NUMBERS].to_dict("records")))


save_planned()
save_loop()
save_original()
save_whole()
save_whole_with_files()
save_batched()
save_list_of_one()
