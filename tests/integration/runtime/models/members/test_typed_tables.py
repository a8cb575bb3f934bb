"""`init` records the types of a table's columns, and each estimator then predicts what its library does."""

from __future__ import annotations

import importlib
import sys
from pathlib import Path
from typing import Any

import catboost
import joblib
import numpy as np
import pandas as pd
import pytest
from sklearn import compose, ensemble, impute, linear_model, model_selection, pipeline, preprocessing
from sklearn.feature_extraction.text import TfidfVectorizer
from threadpoolctl import threadpool_limits

from ensemble_operator.manifests.runtime_config import to_runtime_member
from ensemble_runtime.config import Datatype, TensorSpec
from ensemble_runtime.data.storage.cache import fetch
from ensemble_runtime.data.tables.unknown_categories import collect_unknown_categories, find_unknown_rows
from ensemble_runtime.errors import DigestMismatchError, EnsembleError, ModelInvalidError
from ensemble_runtime.models.backends.base import default_cpu_device
from ensemble_runtime.models.backends.registry import get_backend
from ensemble_runtime.models.backends.trees.features import _CodedColumns
from ensemble_runtime.models.engines.guard import GuardedModel
from support.tables import ServedTable, init_table
from support.trees import make_table, predict, save, train

ROWS = 120
GUESS = "this is a guess"
RANDOM = np.random.default_rng(0)
FRAME = pd.DataFrame(
    {
        "debt": RANDOM.normal(size=ROWS),
        "city": RANDOM.choice(["Bern", "Oslo", "Zürich"], ROWS),
        "litres": RANDOM.choice([1.2, 1.4, 1.6], ROWS),
        "owner": RANDOM.random(ROWS) < 0.5,
        "rooms": RANDOM.integers(1, 4, ROWS),
        "opened": pd.date_range("2024-01-01", periods=ROWS, freq="61h"),
    }
)
TARGET = (FRAME["debt"] + 2 * FRAME["owner"] + 2 * (FRAME["city"] == "Zürich") + FRAME["rooms"] % 2 > 2).astype(int)


@pytest.fixture(autouse=True)
def workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    FRAME.to_csv("rows.csv", index=False)
    with threadpool_limits(1):
        yield


def init_pickle(model: Any, *options: str) -> ServedTable:
    joblib.dump(model, "model.joblib")
    return init_table("model.joblib", "--allow-pickle", *options)


def linear(*steps: Any) -> Any:
    return pipeline.make_pipeline(*steps, linear_model.LogisticRegression())


def own_code(function: Any, *steps: Any) -> Any:
    return linear(preprocessing.FunctionTransformer(function), *steps)


def assert_served(served: ServedTable, rows: pd.DataFrame | Path, expected: np.ndarray) -> None:
    np.testing.assert_allclose(served.predict_members(rows)[0], expected, atol=1e-6)


def as_released(served: ServedTable, *inputs: TensorSpec) -> ServedTable:
    """Return the ensemble with the inputs that an earlier release wrote."""
    return ServedTable(served.spec.model_copy(update={"inputs": inputs}))


def fit_booster(library: str, frame: pd.DataFrame) -> Any:
    return train(library, make_table(40)).fit(frame, TARGET)


def train_catboost(frame: pd.DataFrame) -> Any:
    quiet = {"verbose": 0, "thread_count": 1, "allow_writing_files": False}
    model = catboost.CatBoostClassifier(iterations=12, one_hot_max_size=8, **quiet)
    return model.fit(frame, TARGET, cat_features=["owner", "rooms"])


@pytest.mark.parametrize("options", [(), ("--data", "rows.csv")])
@pytest.mark.parametrize("as_strings", [False, True])
def test_catboost_gets_booleans_integers_and_null_as_it_learned_them(as_strings, options, tmp_path):
    rows = FRAME[["debt", "owner", "rooms"]]
    if as_strings:  # it learns "True", "1.0" and "nan"
        rows = rows.assign(rooms=rows["rooms"].where(rows["rooms"] != 2))
    trained_on = rows.assign(owner=rows["owner"].map(str), rooms=rows["rooms"].map(str)) if as_strings else rows
    model = train_catboost(trained_on)
    rows.to_csv("rows.csv", index=False)
    served = init_table(save(model, tmp_path), *options)
    assert served.types["owner"] == ("Boolean" if options else "Category")
    assert_served(served, rows, predict(model, trained_on))
    assert_served(served, Path("rows.csv"), predict(model, trained_on))


def test_released_manifest_gets_boolean_and_fractional_categories_right(tmp_path):
    rows = FRAME[["debt", "owner", "rooms"]]
    model = train_catboost(rows)
    numbers = TensorSpec(name="input", datatype="FP32", shape=(1,), columns=("debt",))
    texts = TensorSpec(name="categories", datatype="BYTES", shape=(2,), columns=("owner", "rooms"))
    released = as_released(init_table(save(model, tmp_path)), numbers, texts)
    assert_served(released, Path("rows.csv"), predict(model, rows))

    for handle_unknown in ("ignore", "error"):  # random rows must still pass the warm-up
        model = linear(preprocessing.OneHotEncoder(handle_unknown=handle_unknown)).fit(FRAME[["litres"]], TARGET)
        litres = TensorSpec(name="input", datatype="FP32", shape=(1,), columns=("litres",))
        assert_served(as_released(init_pickle(model), litres), FRAME, predict(model, FRAME[["litres"]]))


def test_released_manifest_that_rounds_categories_is_reported(tmp_path, caplog):
    caplog.handler.setLevel("WARNING")
    frame = FRAME[["debt"]].assign(shop=pd.Categorical(40_000_000 + FRAME["rooms"]))
    model = fit_booster("XGBoost", frame)
    served = init_table(save(model, tmp_path))
    assert (served.spec.inputs[0].datatype, served.types["shop"]) == (Datatype.FP64, "Integer")
    assert_served(served, frame, predict(model, frame))
    assert not caplog.text
    rounded = TensorSpec(name="input", datatype="FP32", shape=(2,), columns=("debt", "shop"))
    assert as_released(served, rounded).models
    assert "FP32 cannot distinguish the categories of column 'shop'" in caplog.text


def test_unknown_category_fails_only_its_batch_and_is_counted():
    encoder = compose.make_column_transformer((preprocessing.OneHotEncoder(), ["city", "rooms"]))
    model = linear(encoder).fit(FRAME, TARGET)
    FRAME.assign(city=["Atlantis", *FRAME["city"][1:]]).to_csv("rows.csv", index=False)
    served = init_pickle(model, "--data", "rows.csv")
    assert_served(served, FRAME, predict(model, FRAME))
    with collect_unknown_categories() as reports, pytest.raises(ValueError, match="unknown categories"):
        served.predict_members(FRAME[:2].assign(rooms=[1, 99]))
    assert find_unknown_rows(reports, 2)[served.spec.members[0].name, "rooms"].tolist() == [1]


def test_imputer_before_catboost_gets_the_nulls():
    frame = FRAME[["debt"]].assign(city=FRAME["city"].where(TARGET == 0))
    imputer = compose.make_column_transformer(
        (impute.SimpleImputer(strategy="constant", fill_value="none"), ["city"]), remainder="passthrough"
    )
    booster = catboost.CatBoostClassifier(4, cat_features=[0], verbose=0, thread_count=1, allow_writing_files=False)
    model = pipeline.make_pipeline(imputer, booster).fit(frame, TARGET)
    assert_served(init_pickle(model), frame, predict(model, frame))


def test_plain_numbers_stay_in_one_fp32_input(tmp_path):
    served = init_table(save(fit_booster("XGBoost", FRAME[["debt", "rooms", "owner"]]), tmp_path), "--data", "rows.csv")
    (numbers,) = served.spec.inputs
    assert (numbers.datatype, numbers.public_examples) == (Datatype.FP32, True)
    assert served.types == {"debt": "Float", "rooms": "Float", "owner": "Boolean"}


def test_opt_in_ends_with_its_request():
    init_pickle(linear().fit(FRAME[["debt"]], TARGET))
    with pytest.raises(ModelInvalidError, match="--allow-pickle"):
        get_backend("SKLearn").read_signature(Path("model.joblib"))


def test_dropped_columns_need_no_type():
    frame = FRAME.assign(customer=[f"C-{i}" for i in range(ROWS)])
    model = linear(compose.make_column_transformer((preprocessing.StandardScaler(), ["debt"]))).fit(frame, TARGET)
    served = init_pickle(model, "--strict")
    assert served.types == {"debt": "Float"}
    assert_served(served, frame, predict(model, frame))
    assert init_pickle(model, "--data", "rows.csv").types == {"debt": "Float"}


def use_month_and_city(frame: pd.DataFrame) -> np.ndarray:
    return np.stack([frame["debt"], frame["opened"].dt.month, frame["city"].str.len()], axis=1)


def parse_dates(frame: pd.DataFrame) -> np.ndarray:
    return np.stack([frame["debt"], pd.to_datetime(frame["opened"]).dt.hour, frame["city"].str.len()], axis=1)


@pytest.mark.parametrize("function", [use_month_and_city, parse_dates])
def test_types_that_only_the_users_code_knows_are_guessed_and_reported(function):
    frame = FRAME[["debt", "city", "opened"]]
    model = own_code(function).fit(frame, TARGET)
    served = init_pickle(model)
    assert served.types == {"debt": "Float", "city": "String", "opened": "Timestamp"}
    assert GUESS in served.stderr and "opened (Timestamp)" in served.stderr
    assert_served(served, frame, predict(model, frame))
    assert GUESS not in init_pickle(model, "--data", "rows.csv").stderr


def use_hour_and_text_of_integer(frame: pd.DataFrame) -> np.ndarray:
    hours = frame["opened"].dt.hour + frame["opened"].dt.tz_convert("UTC").dt.hour / 2
    return np.nan_to_num(np.stack([hours, frame["rooms"].astype(str).str.len()], axis=1))


def test_row_does_not_depend_on_the_nulls_and_offsets_of_its_batch():
    frame = FRAME[["rooms"]].assign(opened=FRAME["opened"].dt.tz_localize("UTC").dt.tz_convert("Europe/Oslo"))
    model = own_code(use_hour_and_text_of_integer).fit(frame, TARGET)
    frame.to_csv("rows.csv", index=False)
    served = init_pickle(model, "--data", "rows.csv")
    rows = frame.astype({"rooms": object})
    rows.loc[0, "rooms"] = None
    rows.loc[1, "opened"] = pd.NaT
    expected = predict(model, frame.assign(opened=rows["opened"]))
    np.testing.assert_allclose(served.predict_members(rows)[0][1:], expected[1:], atol=1e-6)
    assert_served(served, rows[1:2], expected[1:2])


def use_codes(frame: pd.DataFrame) -> pd.DataFrame:
    return frame.assign(city=frame["city"].cat.codes)


def test_code_that_reads_category_codes_gets_the_categories_of_training():
    frame = FRAME[["debt", "city"]].astype({"city": "category"})
    model = own_code(use_codes).fit(frame, TARGET)
    served = init_pickle(model, "--data", "rows.csv")
    assert served.spec.members[0].categories == {"city": ("Bern", "Oslo", "Zürich")} and GUESS in served.stderr
    rows = frame[frame["city"] == "Zürich"]
    assert_served(served, rows, predict(model, rows))


@pytest.mark.filterwarnings("ignore:divide by zero")
def test_examples_hold_the_users_values_only_if_synthetic_ones_fail():
    frame = np.exp(FRAME[["debt"]])
    frame.to_csv("rows.csv", index=False)
    (numbers,) = init_pickle(own_code(np.sin).fit(frame, TARGET), "--data", "rows.csv").spec.inputs
    assert set(map(float, numbers.examples)).isdisjoint(frame["debt"])
    model = own_code(np.log).fit(frame, TARGET)
    served = init_pickle(model, "--data", "rows.csv")
    assert float(served.spec.inputs[0].examples[0]) == frame["debt"][0] and "values from --data" in served.stderr
    assert served.spec.inputs[0].public_examples is False
    assert_served(served, frame, predict(model, frame))
    unnamed = own_code(np.log).fit(frame.to_numpy(), TARGET)
    assert_served(init_pickle(unnamed), frame, predict(model, frame))


def fail_on_anything(frame: pd.DataFrame) -> pd.DataFrame:
    if len(frame) != ROWS:
        raise KeyError("no such customer")
    return frame


def test_pipeline_that_fails_is_not_called_corrupt():
    with pytest.raises(ModelInvalidError, match=r"synthetic rows: KeyError: 'no such customer'; pass --data") as raised:
        init_pickle(own_code(fail_on_anything).fit(FRAME[["debt"]], TARGET))
    assert "corrupt" not in str(raised.value)


@pytest.mark.parametrize("options", [(), ("--data", "texts.csv")])
def test_text_pipeline_takes_a_list_of_texts(options):
    texts = ["a good film", "a bad film", "très good", ""]
    model = linear(TfidfVectorizer()).fit(texts, [1, 0, 1, 0])
    rows = pd.DataFrame({"stars": [5, 1, 4, 2], "review": texts})
    rows.to_csv("texts.csv", index=False)
    assert_served(init_pickle(model, *options), rows[["review"]], model.predict_proba(texts))


def test_xgboost_serves_categories_beyond_ascii(tmp_path):
    frame = FRAME[["debt", "city"]].astype({"city": "category"})
    model = fit_booster("XGBoost", frame)
    assert_served(init_table(save(model, tmp_path), "--data", "rows.csv"), frame, predict(model, frame))


def test_engine_that_encodes_categories_wrongly_is_rejected(tmp_path, monkeypatch, caplog):
    frame = FRAME[["debt", "city"]].astype({"city": "category"})
    served = init_table(save(fit_booster("LightGBM", frame), tmp_path))
    served.has_engines = True
    read = _CodedColumns.read
    monkeypatch.setattr(_CodedColumns, "read", lambda *arguments: (read(*arguments) + 1) % 3)
    caplog.set_level("INFO")
    assert not isinstance(served.models[0], GuardedModel)
    assert "for a DataFrame of categories" in caplog.text


@pytest.mark.parametrize(
    "model",
    [
        # A forest's votes often equal the threshold.
        model_selection.FixedThresholdClassifier(ensemble.RandomForestClassifier(5, random_state=0), threshold=0.2),
        model_selection.FixedThresholdClassifier(linear(), threshold=0.8, pos_label=0),
        pipeline.make_pipeline(
            preprocessing.StandardScaler(), model_selection.TunedThresholdClassifierCV(linear(), cv=2, scoring="f1")
        ),
    ],
)
def test_label_uses_the_tuned_threshold(model):
    rows = FRAME[["debt", "litres"]]
    expected = model.fit(rows, TARGET).predict(rows)
    assert (expected != model.predict_proba(rows).argmax(axis=1)).any()
    np.testing.assert_array_equal(init_pickle(model).predict(rows)["label"], expected)


def test_outlier_detector_returns_scores_and_its_released_labels():
    rows = FRAME[["debt", "litres"]]
    model = ensemble.IsolationForest(n_estimators=5, random_state=0).fit(rows)
    served = init_pickle(model, "--strict")
    np.testing.assert_allclose(served.predict(rows)["scores"][:, 0], model.decision_function(rows), atol=1e-6)
    outputs = (served.spec.outputs[0].model_copy(update={"name": "prediction"}),)
    released = ServedTable(served.spec.model_copy(update={"outputs": outputs}))
    assert_served(released, rows, model.predict(rows)[:, None])


def save_with_module(folder: Path, power: int) -> Any:
    """Pickle a pipeline beside a module `features`, which imports a package beside it."""
    (folder / "helpers").mkdir(parents=True)
    (folder / "helpers" / "powers.py").write_text(f"POWER = {power}\n")
    (folder / "unused.py").write_text("raise SystemExit\n")
    (folder / "features.py").write_text(
        "from helpers.powers import POWER\n\n\n"
        "class Powers:\n"
        "    def fit(self, frame, target):\n        return self\n\n"
        "    def transform(self, frame):\n        return frame[['debt']] ** POWER\n"
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        model = linear(importlib.import_module("features").Powers()).fit(FRAME[["debt"]], TARGET)
        joblib.dump(model, folder / "model.joblib")
    for name in ("features", "helpers", "helpers.powers"):
        del sys.modules[name]
    return model


def test_each_pickle_imports_its_own_pinned_modules(tmp_path):
    models = [save_with_module(tmp_path / name, power) for name, power in (("a", 1), ("b", 2))]
    FRAME[["debt"]].to_csv("rows.csv", index=False)
    with pytest.raises(ModelInvalidError, match="does not record its columns; pass --data"):
        init_table("a/model.joblib", "--allow-pickle")
    served = init_table("a/model.joblib", "b/model.joblib", "--allow-pickle", "--data", "rows.csv")
    member = to_runtime_member(served.spec.members[0], "")
    assert member.model.modules == ("features.py", "helpers/powers.py")
    for found, model in zip(served.predict_members(FRAME), models, strict=True):
        np.testing.assert_allclose(found, predict(model, FRAME), atol=1e-6)

    unlisted = member.model_copy(update={"model": member.model.model_copy(update={"modules": ("features.py",)})})
    with pytest.raises(ModelInvalidError, match=r"No module named 'helpers'.*beside the pickle"):
        get_backend("SKLearn").load(
            unlisted, tmp_path / "a/model.joblib", served.spec.inputs, served.spec.outputs, default_cpu_device()
        )
    fetch(member.model, tmp_path / "cache")
    (tmp_path / "a/helpers/powers.py").write_text("POWER = 3\n")
    with pytest.raises(DigestMismatchError):
        fetch(member.model, tmp_path / "cache")


def init_python(inputs: object, expression: str, *arguments: object) -> ServedTable:
    Path("member.py").write_text(
        "import datetime\nimport numpy as np\n\n"
        f"class Member:\n    inputs = {inputs!r}\n    outputs = {{'y': ('FP64', [1])}}\n\n"
        "    def load(self, context):\n        pass\n\n"
        f"    def predict(self, x):\n        return {{'y': np.asarray({expression}, float).reshape(-1, 1)}}\n"
    )
    return init_table("member.py", *arguments, "--allow-code", "--task", "regression")


PARSE_MONTHS = "[datetime.datetime.fromisoformat(text).month for text in x['opened'][:, 0]]"


@pytest.mark.parametrize(
    ("inputs", "expression"),
    [
        ({"opened": ("BYTES", [1])}, PARSE_MONTHS),
        ({"opened": ("BYTES", [1]), "rooms": ("INT64", [])}, "[t.split(' ')[1] and t[5:7] for t in x['opened'].flat]"),
        ({"opened": "Timestamp", "owner": "Boolean", "city": "Category"}, "x.opened.dt.month[x.owner | ~x.owner]"),
        ("DataFrame", "x.iloc[:, -1].dt.month + 0 * x.city.str.len()"),
    ],
)
def test_python_member_is_tried_and_warmed_up_on_the_users_rows(inputs, expression):
    served = init_python(inputs, expression, "--data", "rows.csv")
    assert_served(served, Path("rows.csv"), FRAME["opened"].dt.month.to_numpy()[:, None])


def test_python_member_that_fails_on_the_users_rows_is_reported():
    with pytest.raises(ModelInvalidError, match="fails on the rows of --data; row 0: ValueError"):
        init_python({"city": ("BYTES", [1])}, "x['city'].astype(float)", "--data", "rows.csv")
    Path("rows.csv").write_text("opened\nsoon\n2024-03-01\n")
    served = init_python({"opened": ("BYTES", [1])}, PARSE_MONTHS, "--data", "rows.csv")
    assert "fails on 1 of the first 2 rows" in served.stderr and served.spec.inputs[0].examples == ("2024-03-01",)


@pytest.mark.parametrize("entry", [("FP64", [1]), "Float"])
def test_python_member_takes_hundreds_of_columns_with_any_names(entry):
    names = [f"größe {i} (m²)" for i in range(300)]
    rows = pd.DataFrame(RANDOM.normal(size=(3, 300)), columns=names)
    served = init_python(dict.fromkeys(names, entry), f"x[{names[7]!r}] - x[{names[299]!r}]")
    assert_served(served, rows[names[::-1]], (rows[names[7]] - rows[names[299]]).to_numpy()[:, None])


def test_python_member_shares_a_table_with_an_estimator(tmp_path):
    frame = FRAME[["debt", "rooms"]].rename(columns={"debt": "annual income"})
    model = linear_model.Ridge().fit(frame, TARGET)
    inputs = {"rooms": ("INT64", [1]), "annual income": ("FP32", [1])}
    served = init_python(inputs, "x['annual income'] * x['rooms']", save(model, tmp_path))
    expected = [frame.prod(axis=1), model.predict(frame)]
    np.testing.assert_allclose(np.squeeze(served.predict_members(frame)), expected, atol=1e-5)
    with pytest.raises(ValueError, match="column 'rooms': got a null"):
        served.predict_members(frame.assign(rooms=np.nan))
    alone = init_python({"annual income": ("FP32", [1])}, "2 * x['annual income']")
    assert_served(alone, frame[["annual income"]], 2 * frame[["annual income"]].to_numpy())


@pytest.mark.parametrize(
    ("inputs", "message"),
    [
        ({"a b": "Datetime"}, r"inputs\['a b'\]: got 'Datetime', expected one of Float"),
        ({"a b": ("FP32", [0])}, r"inputs\['a b'\]: .*a dimension is 0"),
        ("DataFrame", "pass --data"),
    ],
)
def test_invalid_inputs_of_a_python_member_are_named(inputs, message):
    with pytest.raises(EnsembleError, match=message):
        init_python(inputs, "0")
