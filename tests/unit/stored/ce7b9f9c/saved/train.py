"""The script that wrote the folders beside it, with the sources of ce7b9f9c. The projects' code is in `sources`.

Each `records.json` holds records that `save` has not seen, which `record.py` then sent. `results.json` has their
results in plain Python. Python records a script's path in its pickles, so this one was run with a relative path:

    HOME=/tmp/example/home python -c "import runpy; runpy.run_path('train.py', run_name='__main__')"
"""

import base64
import json
import os
import runpy
import shutil
import subprocess
import sys
from contextlib import chdir
from datetime import date
from pathlib import Path
from unittest.mock import patch

import joblib
import lightgbm
import numpy as np
import pandas as pd
from sklearn.ensemble import RandomForestClassifier
from sklearn.linear_model import Ridge

import ensemblectl

SAMPLE_SIZE = 24
NUMBERS = ["area", "rooms"]
TREES = {"verbose": -1, "min_child_samples": 2, "num_leaves": 4, "n_estimators": 3, "n_jobs": 1}

random = np.random.default_rng(0)
houses = pd.DataFrame(
    {
        "area": random.uniform(20, 200, 27).round(1),
        "rooms": random.integers(1, 7, 27),
        "wall": random.choice(["brick", "dry stone", "wood"], 27),
    }
)
prices = 2 * houses.area + 10 * houses.rooms + 50 * (houses.wall == "dry stone")
houses_with_nan = houses.assign(area=houses.area.mask(houses.index.isin([3, 25])))
trees = lightgbm.LGBMRegressor(**TREES).fit(houses[NUMBERS].to_numpy(), prices)
linear = Ridge().fit(houses[NUMBERS].to_numpy(), prices)


def encode(value):
    if isinstance(value, Path):
        return {"b64": base64.b64encode(value.read_bytes()).decode()}
    return value.tolist() if isinstance(value, np.ndarray | np.generic) else value.isoformat()


def write_unseen(folder, unseen, results):
    if isinstance(unseen, pd.DataFrame):
        unseen = json.loads(unseen.to_json(orient="records", date_format="iso"))
    Path(folder, "records.json").write_text(json.dumps(unseen, default=encode) + "\n")
    Path(folder, "results.json").write_text(json.dumps(results, default=encode) + "\n")


def save(folder, members, *, data, plain, **options):
    """Save a folder. `plain` is the same ensemble in plain Python: a function of a record, or else of a DataFrame."""
    ensemblectl.save(folder, members, data=data[:SAMPLE_SIZE], **options)
    unseen = data[SAMPLE_SIZE:]
    results = plain(unseen) if isinstance(unseen, pd.DataFrame) else list(map(plain, unseen))
    write_unseen(folder, unseen, results)


def save_with_command(name, model_files, text_files, records):
    project = Path(shutil.copytree(Path("sources", name), Path("projects", name))).resolve()
    for file_name, model in model_files.items():
        joblib.dump(model, project / file_name)
    for file_name, text in text_files.items():
        (project / file_name).write_text(text)
    (project / "sample.json").write_text(json.dumps(records[:SAMPLE_SIZE]))

    command = [Path(sys.executable).with_name("ensemblectl"), "save", Path(name).resolve()]
    subprocess.run([*command, "--predict", "infer:predict", "--data", "sample.json"], cwd=project, check=True)

    unseen = records[SAMPLE_SIZE:]
    with chdir(project):
        predict = runpy.run_path("infer.py")["predict"]
    write_unseen(name, unseen, list(map(predict, unseen)))


def save_project():
    """Records have a null, a date as a text, an array and an object."""
    forest = RandomForestClassifier(5, max_depth=3, random_state=0).fit(houses[NUMBERS].to_numpy(), prices > 280)
    records = []
    for index, house in enumerate(houses.itertuples()):
        record = {
            "area": None if index % 5 == 0 else house.area,
            "rooms": [10.5 + room for room in range(house.rooms)],
            "sold": date(2024, 1 + index % 12, 1 + index).isoformat(),
            "address": {"city": ["Lyon", "Köln"][index % 2], "zip": f"0{1000 + index}"},
        }
        records.append(record)
    config = json.dumps({"defaultArea": 100, "threshold": 0.5})
    save_with_command("project", {"forest.joblib": forest}, {"config.json": config}, records)


def save_project_with_secrets():
    """`save` replaces the variable, and the secret in each file, by `not-stored`."""
    files = {
        ".env": "DATABASE_PASSWORD=fake-password-0000\nFEE=25\n",
        "config.json": json.dumps({"currency": "EUR", "api_key": "fake-key-0000"}),
    }
    with patch.dict(os.environ, EXAMPLE_API_TOKEN="fake-token-0000", EXAMPLE_SCALE="1.5"):
        save_with_command("project-secrets", {"linear.joblib": linear}, files, houses[NUMBERS].to_dict("records"))


def save_predict():
    """The function needs a `date`, a NumPy array and `None`, as `data` has them."""

    def appraise(record):
        row = np.array([[record["sizes"].sum(), record["sizes"].size]])
        price = float(trees.predict(row)[0] + linear.predict(row)[0]) / 2
        if record["discount"] is not None:
            price -= record["discount"]
        return {"price": price, "weekday": record["sold"].weekday(), "owner": {"name": record["owner"]["name"]}}

    records = []
    for index, house in enumerate(houses.itertuples()):
        record = {
            "sizes": random.uniform(8, 40, house.rooms).round(1),
            "sold": date(2024, 1 + index % 12, 1 + index),
            "discount": None if index % 2 else index + 0.5,
            "owner": {"name": ["Ada", "Zoë"][index % 2], "tags": ["new"] * (index % 3)},
        }
        records.append(record)
    save("predict", {"trees": trees, "linear": linear}, predict=appraise, data=records, plain=appraise)


def to_row(record):
    return np.array([[100 if record["area"] is None else record["area"], record["rooms"]]], float)


def list_records_with_null():
    return houses_with_nan.astype(object).replace({np.nan: None}).to_dict("records")


def save_predict_on_frame():
    """The sample is a DataFrame with NaN and timestamps, so the function gets NaN for a null, and a `Timestamp`."""

    def appraise(record):
        is_missing = bool(np.isnan(record["area"]))
        row = np.array([[100 if is_missing else record["area"], record["rooms"]]])
        return {"price": float(linear.predict(row)[0]), "isGuess": is_missing, "day": record["sold"].strftime("%a")}

    def plain(frame):
        return list(map(appraise, frame.to_dict("records")))

    data = houses_with_nan.assign(sold=pd.date_range("2024-01-05", periods=27, freq="20D"))
    save("predict-frame", {"linear": linear}, predict=appraise, data=data, plain=plain)


def save_rule():
    def plain(record):
        return (trees.predict(to_row(record))[0] + 3 * linear.predict(to_row(record))[0]) / 4

    members = {"trees": (trees, to_row), "linear": (linear, to_row)}
    save("rule", members, rule="WeightedMean", weights=[1, 3], data=list_records_with_null(), plain=plain)


def save_combine():
    """A record is nested, and has any number of rows."""

    def list_flats(building):
        return np.array([[flat["area"], flat["rooms"]] for flat in building["flats"]], float)

    def appraise(outputs, building):
        estimates = np.maximum(outputs["trees"], outputs["linear"])
        return {"total": float(estimates.sum()), "flats": estimates.tolist(), "year": building["built"].year}

    def plain(building):
        rows = list_flats(building)
        return appraise({"trees": trees.predict(rows), "linear": linear.predict(rows)}, building)

    flats = houses[NUMBERS].to_dict("records") * 2
    data = [{"built": date(1990 + index, 5, 1), "flats": flats[index : index + 1 + index % 3]} for index in range(27)]
    members = {"trees": (trees, list_flats), "linear": (linear, list_flats)}
    save("combine", members, combine=appraise, data=data, plain=plain)


def save_postprocess():
    def classify(price, record):
        return {"price": float(price[0]), "band": "high" if price[0] > 270 else "low", "wall": record["wall"]}

    def plain(record):
        return classify((trees.predict(to_row(record)) + linear.predict(to_row(record))) / 2, record)

    members = {"trees": (trees, to_row), "linear": (linear, to_row)}
    save("postprocess", members, postprocess=classify, data=list_records_with_null(), plain=plain)


def save_batched():
    """The functions get a DataFrame with NaN and timestamps."""

    def engineer(frame):
        return frame[NUMBERS].fillna(100).to_numpy(float)

    def blend(outputs, frame):
        price = (outputs["trees"] + outputs["linear"]) / 2 + frame.sold.dt.month.to_numpy()
        return pd.DataFrame({"price": price, "isGuess": frame.area.isna().to_numpy()})

    def plain(frame):
        rows = engineer(frame)
        return blend({"trees": trees.predict(rows), "linear": linear.predict(rows)}, frame).to_dict("records")

    data = houses_with_nan.assign(sold=pd.date_range("2024-01-05", periods=27, freq="20D"))
    members = {"trees": (trees, engineer), "linear": (linear, engineer)}
    save("batched", members, combine=blend, batched=True, data=data, plain=plain)


def save_files():
    """A record has a file, which the function gets as a path."""

    def appraise(record):
        sizes = np.loadtxt(record["plan"], ndmin=1)
        return {"price": float(linear.predict(np.array([[sizes.sum(), sizes.size]]))[0]), "rooms": sizes.size}

    Path("plans").mkdir()
    data = [{"plan": Path("plans", f"{index}.txt")} for index in range(27)]
    for record, rooms in zip(data, houses.rooms, strict=True):
        np.savetxt(record["plan"], random.uniform(8, 40, rooms), fmt="%.1f")
    save("files", {"linear": linear}, predict=appraise, data=data, plain=appraise)


def save_models_alone():
    data = houses_with_nan.astype({"wall": "category"})
    first = lightgbm.LGBMRegressor(**TREES).fit(data, prices)
    second = lightgbm.LGBMRegressor(**TREES, learning_rate=0.5).fit(data, prices)

    def plain(frame):
        return (first.predict(frame) + second.predict(frame)) / 2

    save("models", {"first": first, "second": second}, data=data, plain=plain)


save_project()
save_project_with_secrets()
save_predict()
save_predict_on_frame()
save_rule()
save_combine()
save_postprocess()
save_batched()
save_files()
save_models_alone()
