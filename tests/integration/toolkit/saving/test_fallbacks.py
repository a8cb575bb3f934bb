"""Ordinary code that fails under the documented conventions of `save`, and is served through a fallback."""

from __future__ import annotations

import zipfile

import catboost
import lightgbm
import numpy as np
import pandas as pd
import pytest
import torch
import xgboost
from sklearn.linear_model import Ridge

import ensemblectl
from ensemble_runtime.errors import EnsembleError
from ensemblectl.saving.observing import whole_data
from support.saving import assert_same_results, assert_serves, make_customers, read_spec

NUMBERS = ["a", "b", "c"]


def make_table(count, seed=0):
    random = np.random.default_rng(seed)
    texts = [" ".join(["word"] * length) for length in random.integers(1, 6 + 20 * seed, count)]
    return pd.DataFrame(random.normal(size=(count, 3)), columns=NUMBERS).assign(text=texts)


TABLE = make_table(12)
LABELS = (TABLE.a > 0).to_numpy(int)
NEW = make_table(5, seed=1)


class Predictor(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.arange(6.0).reshape(3, 2) / 10)

    def predict(self, rows):
        return rows @ self.weight


class LoaderPredictor(Predictor):
    def predict(self, loader):
        return torch.cat([rows @ self.weight for rows in loader])


def select_numbers(frame):
    return frame[NUMBERS]


def to_tensor(frame):
    return torch.tensor(frame[NUMBERS].to_numpy(np.float32))


def to_matrix(frame):
    return xgboost.DMatrix(frame[NUMBERS])


def split_words(frame):
    return [text.split() for text in frame.text]


def count_words(sentences):
    return np.array([float(len(words)) for words in sentences])


def predict_folds(values):
    return np.stack([values, 2 * values])


def average_folds(outputs, _):
    return outputs["m"].mean(axis=0)


def train_booster():
    parameters = {"objective": "binary:logistic", "min_child_weight": 0, "nthread": 1}
    return xgboost.train(parameters, xgboost.DMatrix(TABLE[NUMBERS], LABELS), 2)


def run_plain(members, combine, argument):
    with torch.no_grad():
        outputs = {}
        for name, (model, function) in members.items():
            outputs[name] = getattr(model, "predict", model)(function(argument))
        return combine(outputs, argument)


def save(folder, members, combine=None, **options):
    options = {"data": TABLE, "batched": True, "verify": False, **options}
    return ensemblectl.save(folder / "saved", members, combine, **options)


def assert_serves_rows(report, rows, expected):
    with ensemblectl.Ensemble.load(report.manifest) as ensemble:
        assert_same_results(ensemble.predict(rows), expected)


def is_batched(report):
    return read_spec(report.manifest)["transforms"][0].get("options", {}).get("batched", False)


@pytest.mark.slow
def test_library_containers_tensors_and_other_methods_are_served_in_batches(tmp_path):
    cat = catboost.CatBoostRegressor(2, verbose=0, allow_writing_files=False, cat_features=["text"], thread_count=1)
    parameters = {"verbose": -1, "min_data": 1, "num_threads": 1}
    folds = lightgbm.cv(parameters, lightgbm.Dataset(TABLE[NUMBERS], LABELS), 2, nfold=2, return_cvbooster=True)
    members = {
        "xgb": (train_booster(), to_matrix),
        "cat": (cat.fit(TABLE, LABELS), lambda frame: catboost.Pool(frame, cat_features=["text"])),
        "folds": (folds["cvbooster"], select_numbers),
        "net": (Predictor().eval(), to_tensor),
    }

    def combine(outputs, _):
        scores = torch.softmax(outputs["net"], 1)[:, 0].numpy()
        return outputs["xgb"], outputs["cat"], np.mean(outputs["folds"], axis=0), scores

    report = save(tmp_path, members, combine)

    assert report.formats["net"] == "ONNX"
    assert is_batched(report)
    for note in ("'to_matrix' runs in each", "tuple of columns", "fails on NumPy", "no `forward`", "`predict_proba`"):
        assert note in str(report)
    assert_serves_rows(report, NEW, np.column_stack(run_plain(members, combine, NEW)))


def test_batched_code_without_rows_is_served_on_single_rows(tmp_path):
    members = {
        "ragged": (count_words, split_words),
        "dicts": (lambda texts: [{"label": text[:6]} for text in texts], lambda frame: frame.text.tolist()),
        "folds": (predict_folds, lambda frame: frame.a.to_numpy()),
        "table": (lambda frame: pd.DataFrame({"low": frame.a - 1, "high": frame.b + 1}), select_numbers),
        "flips": (lambda rows: np.exp(rows), lambda frame: np.concatenate([frame.c, -frame.c])),
    }

    def combine(outputs, frame):
        return {
            "words": outputs["ragged"],
            "label": [entry["label"] for entry in outputs["dicts"]],
            "mean": outputs["folds"].mean(axis=0) + outputs["flips"].reshape(2, -1).mean(axis=0),
            "high": outputs["table"]["high"] + frame.c,
        }

    report = save(tmp_path, members, combine)

    assert "DataFrames of one row" in str(report)
    rows = NEW.assign(text=["", *NEW.text[1:]])
    assert_serves_rows(report, rows, pd.DataFrame(run_plain(members, combine, rows)).to_dict("records"))


@pytest.mark.slow
def test_loader_and_series_are_served_for_single_records(tmp_path):
    def make_loader(record):
        return torch.utils.data.DataLoader(to_tensor(pd.DataFrame([record]).fillna(0.0)))

    members = {
        "net": (LoaderPredictor().eval(), make_loader),
        "ranking": (lambda frame: frame.iloc[0].sort_values(), lambda record: pd.DataFrame([record])[["a", "b"]]),
    }

    def combine(outputs, _):
        return {"lowest": outputs["ranking"].index[0], "scores": outputs["net"].softmax(1)[0]}

    report = save(tmp_path, members, combine, batched=False)

    records = NEW.assign(c=[np.nan, *NEW.c[1:]]).to_dict("records")
    assert_serves(report.manifest, records, lambda record: run_plain(members, combine, record))


def test_array_is_data_for_members_without_functions(tmp_path):
    model = Ridge().fit(TABLE[NUMBERS].to_numpy(), LABELS)
    report = save(tmp_path, {"m": model}, data=TABLE[NUMBERS].to_numpy(), batched=False)
    rows = NEW[NUMBERS].to_numpy()
    assert_serves_rows(report, rows, model.predict(rows))


@pytest.mark.parametrize("postprocess", [None, lambda mean, frame: mean + frame.a], ids=["rule", "postprocess"])
def test_rule_follows_ragged_arguments(tmp_path, postprocess):
    report = save(tmp_path, {"m": (count_words, split_words)}, postprocess=postprocess)
    counts = count_words(split_words(NEW))
    assert_serves_rows(report, NEW, counts if postprocess is None else postprocess(counts, NEW))


def test_as_many_folds_or_columns_as_records_are_not_taken_for_rows(tmp_path):
    report = save(tmp_path, {"m": (predict_folds, lambda frame: frame.a.values)}, average_folds, data=TABLE[:2])
    assert not is_batched(report)
    members = {"m": (np.exp, lambda frame: frame.a.values)}
    report = save(tmp_path, members, lambda outputs, frame: (outputs["m"], frame.b > 0), data=TABLE[:2])
    assert is_batched(report)
    assert "tuple of columns" in str(report)


def make_distant_pair():
    """Return a table in which only the first row and one beyond the sample share a customer."""
    customers = np.arange(400)
    customers[390] = 0
    return pd.DataFrame({"a": np.arange(400), "customer": customers})


def average_by_customer(frame):
    return frame.groupby("customer").a.transform("mean").values


@pytest.mark.parametrize(
    ("function", "data", "cause"),
    [
        (average_by_customer, make_distant_pair(), "the other rows"),
        (lambda frame: frame.a.fillna(frame.a.mean()).values, TABLE, "the other rows"),
        (lambda frame: frame.a.values + frame.index.values, TABLE, "the index"),
    ],
    ids=["distant", "mean", "index"],
)
def test_single_rows_must_match_the_whole_data(tmp_path, function, data, cause):
    with pytest.raises(EnsembleError, match=f"depends on {cause}"):
        save(tmp_path, {"m": (predict_folds, function)}, average_folds, data=data)


def test_single_rows_before_a_rule_must_match_the_whole_data(tmp_path):
    with pytest.raises(EnsembleError, match="depends on the other rows"):
        save(tmp_path, {"m": (lambda words: count_words(words).cumsum(), split_words)})


def test_check_on_a_part_of_the_data_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(whole_data, "_MAX_BYTES", 1)
    report = save(tmp_path, {"m": (predict_folds, average_by_customer)}, average_folds, data=make_distant_pair())
    assert "256 of the 400 records" in str(report)


def test_function_in_a_member_must_match_the_whole_data(tmp_path):
    def shift_large_tables(frame):
        return to_matrix(frame.assign(a=frame.a + 10 * (len(frame) > 100)))

    with pytest.raises(EnsembleError, match="depends on the other rows"):
        save(tmp_path, {"m": (train_booster(), shift_large_tables)}, data=make_table(128))


def test_function_in_a_member_must_not_fill_nulls_from_other_rows(tmp_path):
    member = (lambda values: np.nan_to_num(list(values)), lambda frame: (x for x in frame.a.fillna(frame.a.mean())))
    with pytest.raises(EnsembleError, match="depends on the other rows"):
        save(tmp_path, {"m": member})


@pytest.mark.slow
@pytest.mark.parametrize("take", [lambda days: days, lambda days: days.iloc[:]], ids=["batches", "single-rows"])
def test_function_in_a_member_gets_the_dtypes_of_the_data(tmp_path, take):
    customers, labels = make_customers(40)
    customers = customers.astype({"region": "category"})

    def engineer(frame):
        features = frame.assign(joined=frame.joined.dt.month, plan=frame.plan.isna())
        return xgboost.DMatrix(features, enable_categorical=True)

    def combine(outputs, _):
        return outputs["trees"] + take(outputs["days"]) / 31

    training = engineer(customers)
    training.set_label(labels)
    members = {
        "trees": (xgboost.train({"nthread": 1}, training, 3), engineer),
        "days": (lambda dates: dates.dt.day, lambda frame: frame.joined),
    }
    report = save(tmp_path, members, combine, data=customers[:25], verify=True)
    assert_serves_rows(report, customers[25:], run_plain(members, combine, customers[25:]))


def test_function_that_gets_a_path_stays_out_of_the_member(tmp_path):
    path = tmp_path / "lines.txt"
    path.write_text("line")
    member = (count_words, lambda record: (line for line in record["file"].read_text().splitlines()))
    with pytest.raises(EnsembleError, match="got a generator"):
        save(tmp_path, {"m": member}, data=[{"file": path}], batched=False)


def test_error_has_the_failure_with_each_type(tmp_path):
    with pytest.raises(EnsembleError, match=r"ndarray.*own types.*Dimension out of range"):
        save(tmp_path, {"m": (Predictor().eval(), to_tensor)}, lambda outputs, _: outputs["m"].softmax(5))


def test_numpy_stays_the_default_and_needs_no_new_field(tmp_path):
    types = set()

    def combine(outputs, _):
        types.add(type(outputs["m"]))
        return outputs["m"]

    save(tmp_path, {"m": (lambda rows: rows + 1, to_tensor)}, combine)

    assert types == {np.ndarray}
    layout = zipfile.Path(tmp_path / "saved" / "functions.zip", "layout.json").read_text()
    assert "keeps_types" not in layout and "restores" not in layout
