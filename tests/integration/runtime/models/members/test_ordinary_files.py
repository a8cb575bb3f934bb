"""`init` accepts the tables and files of ordinary notebooks, and applies or reports all that a model has saved."""

from __future__ import annotations

import importlib
import json
import pickle
import sys
from pathlib import Path
from typing import Any

import joblib
import numpy as np
import pandas as pd
import pytest
import skops.io
import yaml
from sklearn import compose, frozen, linear_model, model_selection, pipeline, preprocessing
from sklearn.feature_extraction.text import TfidfVectorizer
from threadpoolctl import threadpool_limits

from ensemble_runtime.errors import ModelInvalidError
from support.library_warnings import IGNORE_LIBRARY_WARNINGS
from support.sources import oci_manifest, scripted_server, sha256
from support.tables import ServedTable, init_table
from support.trees import make_table, predict, save, train

pytestmark = IGNORE_LIBRARY_WARNINGS

RANDOM = np.random.default_rng(0)
HOUSES = pd.DataFrame({"age": RANDOM.integers(2, 90, 120) / 2, "city": RANDOM.choice(["None", "NA", "Oslo"], 120)})
TARGET = ((HOUSES["city"] == "None") | (HOUSES["age"] > 35)).astype(int)
AGES = HOUSES[["age"]]
ROWS = Path("rows.csv")


@pytest.fixture(autouse=True)
def workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    Path("models").mkdir()
    HOUSES.to_csv(ROWS, index=False)
    with threadpool_limits(1):
        yield


def init_pickle(model: Any, *options: object) -> ServedTable:
    joblib.dump(model, "model.joblib")
    return init_table("model.joblib", "--allow-pickle", *options)


def fit_linear() -> Any:
    return linear_model.LogisticRegression().fit(AGES, TARGET)


def fit_pipeline(function: Any = None) -> Any:
    encoder = compose.make_column_transformer(
        (preprocessing.OneHotEncoder(handle_unknown="ignore"), ["city"]), remainder=preprocessing.StandardScaler()
    )
    steps = preprocessing.FunctionTransformer(function), encoder, linear_model.LogisticRegression()
    return pipeline.make_pipeline(*steps).fit(HOUSES, TARGET)


def add_square(frame: pd.DataFrame) -> pd.DataFrame:
    return frame.assign(square=frame["age"] ** 2)


def assert_served(served: ServedTable, rows: pd.DataFrame | Path, expected: np.ndarray) -> None:
    np.testing.assert_allclose(served.predict_members(rows)[0], expected, atol=1e-6)


@pytest.mark.parametrize("options", [(), ("--data", ROWS)])
def test_lightgbm_takes_its_table_of_training(options, tmp_path):
    table = make_table(120).set_axis(["length (cm)", " workclass", "rate (+)", "rate (-)", "Year Remod/Add "], axis=1)
    model = train("LightGBM", make_table(40)).fit(table, TARGET)
    table.to_csv(ROWS, index=False)
    served = init_table(save(model, tmp_path), "--strict", *options)
    assert_served(served, ROWS, predict(model, table))
    assert_served(served, table.iloc[:, ::-1], predict(model, table))


@pytest.mark.parametrize("library", ["LightGBM", "XGBoost", "CatBoost", "SKLearn"])
def test_category_named_none_is_a_value_in_every_format(library, tmp_path):
    table = HOUSES.astype({"city": "category"}).assign(zone=pd.Categorical([10, 20] * 60))
    options = {"one_hot_max_size": 8} if library == "CatBoost" else {}
    model = train(library, make_table(40), **options).fit(table, TARGET)
    served = init_table(save(model, tmp_path), "--strict")
    assert "None" in served.spec.inputs[1].literal_values["city"]
    table.to_csv(ROWS, index=False)
    table.to_json("rows.json", orient="records")
    table.to_parquet("rows.parquet")
    for rows in (ROWS, Path("rows.json"), Path("rows.parquet"), table):
        assert_served(served, rows, predict(model, table))


def test_manifest_that_hides_a_category_is_reported(caplog):
    spec = init_pickle(fit_pipeline()).spec
    inputs = tuple(tensor.model_copy(update={"literal_values": None}) for tensor in spec.inputs)
    assert ServedTable(spec.model_copy(update={"inputs": inputs})).models
    assert "NA, None of column 'city'" in caplog.text


def test_free_text_may_be_the_word_none():
    words = compose.make_column_transformer((TfidfVectorizer(), "city"))
    model = pipeline.make_pipeline(words, linear_model.LogisticRegression()).fit(HOUSES, TARGET)
    assert_served(init_pickle(model), ROWS, predict(model, HOUSES))


def compare_with_none(frame: pd.DataFrame) -> pd.DataFrame:
    return frame.assign(city=frame["city"] == "None")


def test_sample_decides_about_words_that_only_custom_code_reads():
    model = fit_pipeline(compare_with_none)
    assert "`literalValues`" in init_pickle(model, "--data", ROWS).stderr
    HOUSES.to_parquet("rows.parquet")
    assert_served(init_pickle(model, "--data", "rows.parquet"), ROWS, predict(model, HOUSES))


@pytest.mark.parametrize("function", [None, add_square])
@pytest.mark.parametrize("city", ["Oslo", "", "None"])
def test_sample_does_not_narrow_the_columns(function, city):
    model = fit_pipeline(function)
    Path("sample.csv").write_text(f"age,city\n22,{city}\n38,{city}\n")
    served = init_pickle(model, "--data", "sample.csv")
    assert_served(served, ROWS, predict(model, HOUSES))
    assert ("unknown categories of city cannot be reported" in served.stderr) == (function is not None)


def read_hour(frame: pd.DataFrame) -> pd.DataFrame:
    return frame.assign(sold=frame["sold"].dt.hour)


def test_sample_of_dates_does_not_forbid_times():
    table = AGES.assign(sold=pd.date_range("2024-01-01", periods=120, freq="7h"))
    model = pipeline.make_pipeline(preprocessing.FunctionTransformer(read_hour), fit_linear()).fit(table, TARGET)
    ROWS.write_text("age,sold\n1.5,2024-03-01\n")
    assert_served(init_pickle(model, "--data", ROWS), table, predict(model, table))


class Wrapper:
    """Looks like a search, but predicts something else than its estimator."""

    def __init__(self) -> None:
        self.feature_names_in_ = ["age"]
        self.best_estimator_ = fit_linear()
        self.threshold = 0.3

    def predict_proba(self, frame: pd.DataFrame) -> np.ndarray:
        return self.best_estimator_.predict_proba(2 * frame)

    def predict(self, frame: pd.DataFrame) -> np.ndarray:
        return self.predict_proba(frame)[:, 1] > self.threshold


def test_custom_wrapper_runs_and_its_threshold_is_reported():
    model = Wrapper()
    Path("models/model.dat").write_bytes(pickle.dumps(model))
    served = init_table("models", "--allow-pickle", "--data", ROWS)
    assert_served(served, AGES, predict(model, AGES))
    assert "guess: models/model.dat: its `threshold` of 0.3" in served.stderr


@pytest.mark.parametrize(
    ("name", "dump"),
    [
        ("model.bin", lambda model, path: joblib.dump(model, path, 3)),
        ("model.cbm", lambda model, path: joblib.dump(model, path, ("bz2", 3))),
        ("model.xz", joblib.dump),
        ("model.sav", lambda model, path: path.write_bytes(pickle.dumps(model, 0))),
        ("model.zip", skops.io.dump),
    ],
)
def test_estimator_is_found_under_any_name(name, dump):
    model = fit_linear()
    dump(model, Path("models", name))
    assert_served(init_table("models", "--allow-pickle", "--strict"), AGES, predict(model, AGES))
    if name != "model.zip":
        with pytest.raises(ModelInvalidError, match="--allow-pickle"):
            init_table(Path("models", name))


@pytest.mark.parametrize("name", ["a.model", "a.joblib", "a.cbm", "a.json"])
def test_ubjson_is_found_under_any_name(name):
    model = train("XGBoost", make_table(40)).fit(AGES, TARGET)
    Path("models", name).write_bytes(model.get_booster().save_raw("ubj"))
    assert_served(init_table("models", "--strict"), AGES, predict(model, AGES))


def test_search_keeps_the_missing_value_of_its_booster():
    table = AGES.where(TARGET == 0, -999)
    search = model_selection.GridSearchCV(train("XGBoost", make_table(40)), {"missing": [-999]}, cv=2).fit(
        table, TARGET
    )
    assert_served(init_pickle(search, "--strict"), table, predict(search, table))


def test_stored_thresholds_decide_the_label(tmp_path):
    booster = train("CatBoost", make_table(40, categories=False)).fit(AGES, TARGET)
    booster.set_probability_threshold(0.3)
    fixed = model_selection.FixedThresholdClassifier(fit_linear(), threshold=0.3).fit(AGES, TARGET)
    assert (booster.predict(AGES) != predict(booster, AGES).argmax(axis=1)).any()
    np.testing.assert_array_equal(init_table(save(booster, tmp_path)).predict(AGES)["label"], booster.predict(AGES))
    for model, inner in ((pipeline.make_pipeline(booster), booster), (frozen.FrozenEstimator(fixed), fixed)):
        np.testing.assert_array_equal(init_pickle(model).predict(AGES)["label"], inner.predict(AGES))


@pytest.mark.parametrize("arguments", [["models"], ["models", "--allow-pickle"], ["models/sk.skops"]])
def test_scaler_beside_a_model_fails_strict(arguments):
    save(fit_linear(), Path("models"))
    joblib.dump(preprocessing.StandardScaler().fit(AGES), "models/scaler.gz")
    with pytest.raises(ModelInvalidError, match=r"--strict.*StandardScaler in models/scaler.gz.*make_pipeline"):
        init_table(*arguments, "--strict")


def test_scaler_in_an_artifact_fails_strict(tmp_path, monkeypatch):
    for name in ("HOME", "XDG_CACHE_HOME", "DOCKER_CONFIG"):
        monkeypatch.setenv(name, str(tmp_path / "home"))
    files = {"model.pkl": pickle.dumps(fit_linear()), "scaler.pkl": pickle.dumps(preprocessing.StandardScaler())}
    blobs = {f"sha256:{sha256(content)}": content for content in files.values()}
    with (
        scripted_server(lambda path, _: (200, {}, blobs.get(path.split("/")[-1], oci_manifest(files)))) as server,
        pytest.raises(ModelInvalidError, match=r"--strict.*scaler\.pkl"),
    ):
        init_table(f"oci://{server.host}/team/models:v1", "--allow-pickle", "--strict")


def test_pipeline_beside_its_scaler_passes_strict():
    scaler = preprocessing.StandardScaler().fit(AGES)
    joblib.dump(scaler, "scaler.pkl")
    init_pickle(pipeline.make_pipeline(scaler, fit_linear()).fit(AGES, TARGET), "--strict")


@pytest.mark.parametrize(
    ("saved", "remedy", "arguments"),
    [
        (preprocessing.LabelEncoder().fit(["no", "yes"]), "--classes", ["models", "--classes", "no,yes"]),
        ({"mean": 3.5}, "list the models' files", ["models/sk.skops"]),
    ],
)
def test_other_saved_object_fails_strict_until_it_is_settled(saved, remedy, arguments):
    save(fit_linear(), Path("models"))
    joblib.dump(saved, "models/other.pkl")
    with pytest.raises(ModelInvalidError, match=f"other.pkl.*{remedy}"):
        init_table("models", "--strict")
    init_table(*arguments, "--strict")


def test_entries_beside_a_model_are_named():
    with pytest.raises(ModelInvalidError, match="entry 'means'"):
        init_pickle({"means": np.zeros(2000), "model": fit_linear()})
    with pytest.raises(ModelInvalidError, match=r"got a tuple.*Pipeline"):
        init_pickle((preprocessing.StandardScaler(), fit_linear()))


def save_mlflow_model(model: Any, wrapper: dict[str, str], signature: dict[str, str]) -> None:
    Path("models/model.pkl").write_bytes(pickle.dumps(model))
    flavors = {"sklearn": {"pickled_model": "model.pkl", "code": "code"}, "python_function": wrapper}
    Path("models/MLmodel").write_text(yaml.safe_dump({"flavors": flavors, "signature": signature}))


def test_mlflow_model_imports_its_code():
    Path("models/code").mkdir()
    Path("models/code/logged.py").write_text("def halve(frame):\n    return frame.assign(age=frame.age / 2)\n")
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(Path("models/code").absolute())
        model = fit_pipeline(importlib.import_module("logged").halve)
        save_mlflow_model(model, {"loader_module": "mlflow.sklearn", "predict_fn": "predict"}, {})
    del sys.modules["logged"]
    served = init_table("models", "--allow-pickle", "--data", ROWS, "--strict")
    assert served.spec.members[0].model.modules == ("code/logged.py",)
    assert_served(served, ROWS, predict(model, HOUSES))


@pytest.mark.parametrize(
    ("wrapper", "signature", "setting"),
    [
        ({"predict_fn": "predict_log_proba"}, {}, "predict_log_proba"),
        ({"loader_module": "shop.loader"}, {}, "shop.loader"),
        ({}, {"params": json.dumps([{"name": "raw_score", "default": True}])}, "raw_score"),
    ],
)
def test_mlflow_setting_that_is_not_applied_fails_strict(wrapper, signature, setting):
    save_mlflow_model(fit_linear(), wrapper, signature)
    with pytest.raises(ModelInvalidError, match=f"--strict.*{setting}"):
        init_table("models", "--allow-pickle", "--strict")
