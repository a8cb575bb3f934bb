"""The script whose `save` calls wrote the folders beside it, with the sources of 91e13555.

Each `records.json` holds records that `save` has not seen, which `record.py` then sent. Python records a script's path
in its pickles, so this one was run with a relative path:

    python -c "import runpy; runpy.run_path('train.py', run_name='__main__')"
"""

import json
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from pathlib import Path

import lightgbm
import numpy as np
import pandas as pd
import xgboost

import ensemblectl

random = np.random.default_rng(0)
houses = pd.DataFrame(
    {
        "area": random.uniform(20, 200, 27).round(1),
        "rooms": random.integers(1, 7, 27),
        "wall": random.choice(["brick", "dry stone", "wood"], 27),
    }
)
prices = 2 * houses.area + 10 * houses.rooms + 50 * (houses.wall == "dry stone")
houses.loc[[3, 25], "area"] = np.nan
SAMPLE_SIZE = 24
TREES = {"verbose": -1, "min_data": 2, "num_leaves": 4, "num_threads": 1}


def save(folder, members, combine=None, *, data=houses, **options):
    ensemblectl.save(folder, members, combine, data=data[:SAMPLE_SIZE], **options)
    unseen = data[SAMPLE_SIZE:]
    if isinstance(unseen, pd.DataFrame):
        text = unseen.to_json(orient="records", date_format="iso")
    else:
        text = json.dumps(unseen, default=lambda value: value.tolist() if isinstance(value, np.ndarray) else str(value))
    Path(folder, "records.json").write_text(text + "\n")


def engineer(frame):
    return np.column_stack([frame.area.fillna(100), frame.rooms, frame.wall == "dry stone"]).astype(float)


def save_postprocess():
    def classify(price, frame):
        return {"price": price + frame.sold.dt.month.to_numpy(), "band": np.where(price > 270, "high", "low")}

    trees = lightgbm.train(TREES, lightgbm.Dataset(engineer(houses), prices), 3)
    members = {"trees": (trees, engineer), "linear": (lambda rows: rows @ [2, 10, 50], engineer)}
    data = houses.astype({"wall": "category"}).assign(sold=pd.date_range("2024-01-05", periods=27, freq="20D"))
    save("postprocess", members, data=data, rule="WeightedMean", weights=[1, 3], postprocess=classify, batched=True)


def save_json():
    def list_amounts(order):
        return np.array([[float(line["amount"]), line["due"].month] for line in order["lines"]])

    def review(outputs, order):
        risks = outputs["risk"].tolist()
        flagged = [{"line": index, "risk": risk} for index, risk in enumerate(risks) if risk > 0.3]
        total = sum(line["amount"] for line in order["lines"])
        return {"flagged": flagged, "summary": {"total": total, "tier": order["customer"]["tier"]}, "risk": max(risks)}

    orders = []
    for index in range(27):
        days = range(1, 2 + index % 3)
        lines = [{"amount": Decimal(f"{index * day}.25"), "due": date(2024, 1 + index % 12, day)} for day in days]
        orders.append({"customer": {"tier": ["gold", None][index % 2]}, "lines": lines})
    save("json", {"risk": (lambda rows: np.tanh(rows @ [0.01, 0.02]), list_amounts)}, review, data=orders)


@dataclass
class Plan:
    wall: str
    sizes: np.ndarray


def save_unbatched():
    def draw_plan(record):
        return Plan(str(record["wall"]), np.arange(record["rooms"]) * 1.5)

    def find_words(text):
        return [{"word": word, "score": len(word) / 7} for word in text.split()]

    def report(outputs, _):
        return {"size": float(outputs["size"]), "words": outputs["words"]}

    members = {
        "size": (lambda plan: plan.sizes.sum() + len(plan.wall), draw_plan),
        "words": (find_words, lambda record: record["wall"]),
    }
    save("unbatched", members, report)


def save_tensors():
    """A record has a tensor of any length, whose rows a member must see together."""
    signals = [{"signal": random.normal(size=(2 + index % 4, 2)).astype(np.float32)} for index in range(27)]
    members = {"centered": (lambda rows: rows - rows.mean(axis=0), lambda record: record["signal"])}
    save("tensors", members, lambda outputs, _: outputs["centered"].max(axis=0), data=signals)


def save_fallbacks():
    """A function runs in its member, `predict_proba` is not implemented, and the result is a tuple of columns."""

    def list_columns(outputs, _):
        return outputs["matrix"], np.mean(outputs["folds"], axis=0)

    booster = xgboost.train({"max_depth": 2, "nthread": 1}, xgboost.DMatrix(engineer(houses), prices), 2)
    table = lightgbm.Dataset(engineer(houses), prices)
    folds = lightgbm.cv(TREES, table, 2, nfold=2, stratified=False, return_cvbooster=True)["cvbooster"]
    members = {"matrix": (booster, lambda frame: xgboost.DMatrix(engineer(frame))), "folds": (folds, engineer)}
    save("fallbacks", members, list_columns, batched=True)


def save_single_rows():
    """The batched functions get DataFrames of one row, and `combine` gets a model's own DataFrame."""

    def blend(outputs, _):
        return outputs["folds"].mean(axis=0) + outputs["range"]["high"].to_numpy()

    members = {
        "folds": (lambda rows: np.stack([rows[:, 0], 2 * rows[:, 1]]), engineer),
        "range": (lambda rows: pd.DataFrame({"low": rows[:, 0] - 1, "high": rows[:, 0] + 1}), engineer),
    }
    save("single-rows", members, blend, batched=True)


def save_without_functions():
    data = houses.astype({"wall": "category"})
    first = lightgbm.LGBMRegressor(n_estimators=3, **TREES).fit(data, prices)
    second = xgboost.XGBRegressor(n_estimators=3, max_depth=3, enable_categorical=True, n_jobs=1).fit(data, prices)
    save("no-functions", {"lightgbm": first, "xgboost": second}, data=data)


def save_eager():
    """One module runs eagerly, another has no `forward`, and `combine` gets tensors."""
    import torch

    class Slope(torch.nn.Linear):
        def forward(self, rows):
            rows = rows.detach().requires_grad_()
            return torch.autograd.grad(super().forward(rows).tanh().sum(), rows)[0]

    class Predictor(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(3, 3)

        def predict(self, rows):
            return self.layer(rows)

    def to_tensor(frame):
        return torch.tensor(engineer(frame) / 100, dtype=torch.float32)

    torch.manual_seed(0)
    members = {"slope": (Slope(3, 1).eval(), to_tensor), "predictor": (Predictor().eval(), to_tensor)}
    save("eager", members, lambda outputs, _: (outputs["slope"] + outputs["predictor"]).softmax(1), batched=True)


save_postprocess()
save_json()
save_unbatched()
save_tensors()
save_fallbacks()
save_single_rows()
save_without_functions()
save_eager()
