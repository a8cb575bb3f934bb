"""Each library's reference accepts right results, rejects wrong ones, and names the cause.

The served outputs are computed here from a changed table, so that each fault is known.
"""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

import joblib
import numpy as np
import onnx
import pandas as pd
import pytest
import torch
import xgboost
from sklearn.compose import make_column_transformer
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import FixedThresholdClassifier
from sklearn.neighbors import KNeighborsClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder
from threadpoolctl import threadpool_limits

from ensemble_runtime.checks.tolerances import Tolerance
from ensemble_runtime.config import Combination, Member, TensorSpec
from ensemble_runtime.errors import ModelInvalidError
from ensemblectl.checking.verify.commands import (
    CheckStatus,
    LibraryCheckRequest,
    MemberCheck,
    RowsFile,
    UnverifiedReason,
)
from ensemblectl.checking.verify.references.check import check_members
from support.file_server import serve_folder
from support.trees import make_table, make_target, save, train

LIBRARIES = ["XGBoost", "LightGBM", "CatBoost", "SKLearn"]
BINARY = TensorSpec(name="y", datatype="FP32", shape=(2,), kind="Binary")


def check(
    model: Path, model_format: str, data: Path, served, *, inputs=None, outputs=(BINARY,), **fields
) -> MemberCheck:
    served = served if isinstance(served, dict) else {"y": served}
    rows = len(served["y"])
    np.savez(data.with_name("served.npz"), **{f"{name}@m": values for name, values in served.items()})
    source = {"uri": model.as_uri(), "format": model_format, "allowPickle": model.suffix == ".joblib"}
    request = LibraryCheckRequest(
        members=[Member(name="m", model=source | fields.pop("source", {}), **fields)],
        inputs=inputs or [TensorSpec(name="x", datatype="FP32", shape=(3,))],
        outputs=outputs,
        combination=Combination(),
        data=RowsFile(path=data, row_count=rows, rows=tuple(range(rows))),
        served=data.with_name("served.npz"),
        tolerances={"m": Tolerance(1e-4)},
    )
    (result,) = check_members(request, data.parent / "cache")
    return result


def is_match(result: MemberCheck) -> bool:
    return result.outcome is CheckStatus.VERIFIED


def write_csv(table: pd.DataFrame, folder: Path, **options) -> Path:
    table.to_csv(folder / "rows.csv", index=False, **options)
    return folder / "rows.csv"


def dump(model, folder: Path) -> Path:
    joblib.dump(model, folder / "model.joblib")
    return folder / "model.joblib"


@pytest.mark.lengthy
@pytest.mark.parametrize("library", LIBRARIES)
def test_lost_category_column_is_named(library, tmp_path):
    table = make_table(200)
    model = train(library, table)
    if library == "SKLearn":
        model[0].named_transformers_["onehotencoder"].handle_unknown = "ignore"
    file = save(model, tmp_path)
    data = write_csv(table.iloc[:, ::-1].assign(unused="text"), tmp_path)
    assert is_match(check(file, library, data, model.predict_proba(table)))

    unknown = "unknown" if library == "CatBoost" else pd.Categorical([None] * 200, table["city"].cat.categories)
    wrong = model.predict_proba(table.assign(city=unknown))
    result = check(file, library, data, wrong)

    assert result.is_mismatch
    assert "column 'city'" in result.cause
    (comparison,) = result.comparisons
    assert comparison.largest_difference == pytest.approx(np.abs(wrong - model.predict_proba(table)).max(), abs=1e-6)
    assert list(comparison.changed_class_rows) == np.flatnonzero(wrong.argmax(1) != model.predict(table)).tolist()


@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize("suffix", [".parquet", ".jsonl", ".csv"])
def test_regressor_matches_in_every_format(library, suffix, tmp_path):
    table = make_table(100)
    model = train(library, table, classes=0)
    data = tmp_path / f"rows{suffix}"
    if suffix == ".csv":
        write_csv(table, tmp_path, sep=";", decimal=",", encoding="utf-16")
    elif suffix == ".jsonl":
        table.to_json(data, orient="records", lines=True)
    else:
        table.to_parquet(data)
    outputs = [TensorSpec(name="y", datatype="FP32", shape=(1,), kind="Regression")]
    assert is_match(check(save(model, tmp_path), library, data, model.predict(table)[:, None], outputs=outputs))


def test_rounding_to_fp32_is_named(tmp_path):
    table = pd.DataFrame({"shop": 40_000_001 + np.arange(80) % 8, "debt": np.arange(80) / 7})
    encoder = make_column_transformer((OneHotEncoder(handle_unknown="ignore"), ["shop"]), remainder="passthrough")
    model = make_pipeline(encoder, LogisticRegression()).fit(table, table["shop"] % 2)
    served = model.predict_proba(table.astype(np.float32).astype(float))
    assert (
        "column 'shop' is rounded to FP32"
        in check(dump(model, tmp_path), "SKLearn", write_csv(table, tmp_path), served).cause
    )


def test_tied_neighbors_match_the_library_on_one_thread(tmp_path, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "2")  # otherwise scikit-learn uses at most one thread for each physical core
    random = np.random.default_rng(0)
    table = pd.DataFrame(random.integers(2, size=(1050, 20)), dtype=float).add_prefix("flag")
    model = KNeighborsClassifier().fit(table[50:], random.integers(2, size=1000))
    arguments = dump(model, tmp_path), "SKLearn", write_csv(table[:50], tmp_path)
    with threadpool_limits(1):
        serial = model.predict_proba(table[:50])

    with threadpool_limits(2):
        parallel_result = check(*arguments, model.predict_proba(table[:50]))
        serial_result = check(*arguments, serial)
        wrong_result = check(*arguments, serial[::-1])

    assert is_match(parallel_result) and "one thread" not in str(parallel_result.notes)
    assert is_match(serial_result) and "one thread" in str(serial_result.notes)
    assert wrong_result.is_mismatch


def test_codes_with_leading_zeros_stay_strings(tmp_path):
    table = pd.DataFrame({"zip": ["01067", "80331"] * 10})
    model = make_pipeline(OneHotEncoder(handle_unknown="ignore"), LogisticRegression()).fit(table, [0, 1] * 10)
    assert is_match(check(dump(model, tmp_path), "SKLearn", write_csv(table, tmp_path), model.predict_proba(table)))


def test_fault_in_missing_values_is_named_by_its_rows(tmp_path):
    table = make_table(200, categories=False)
    model = train("LightGBM", table)
    result = check(save(model, tmp_path), "LightGBM", write_csv(table, tmp_path), model.predict_proba(table.fillna(-9)))
    assert result.is_mismatch
    assert "column 'fare paid'" in result.cause


def test_lost_class_order_is_named(tmp_path):
    table = make_table(100, categories=False).fillna(0)
    model = LogisticRegression().fit(table, np.array(["cat", "dog", "owl"])[make_target(table, 3)])
    outputs = [TensorSpec(name="y", datatype="FP32", shape=(3,), kind="MultiClass", classes=("owl", "dog", "cat"))]
    arguments = dump(model, tmp_path), "SKLearn", write_csv(table, tmp_path)
    assert is_match(check(*arguments, model.predict_proba(table)[:, ::-1], outputs=outputs))
    assert "classes are in another order" in check(*arguments, model.predict_proba(table), outputs=outputs).cause


def test_ignored_threshold_is_a_mismatch(tmp_path):
    table = make_table(100, categories=False).fillna(0)
    model = FixedThresholdClassifier(LogisticRegression(), threshold=0.2).fit(table, make_target(table))
    outputs = [BINARY, TensorSpec(name="label", datatype="INT64", shape=(1,), kind="Label", of="y")]
    arguments = dump(model, tmp_path), "SKLearn", write_csv(table, tmp_path)
    probabilities = model.predict_proba(table)
    assert is_match(check(*arguments, {"y": probabilities, "label": model.predict(table)[:, None]}, outputs=outputs))
    result = check(*arguments, {"y": probabilities, "label": probabilities.argmax(1)[:, None]}, outputs=outputs)
    assert result.is_mismatch
    assert "threshold" in result.cause


def test_text_pipeline_gets_a_list_of_texts(tmp_path):
    texts = ["a good film", "a bad film", "very good", "None"]
    model = make_pipeline(TfidfVectorizer(), LogisticRegression()).fit(texts, [1, 0, 1, 0])
    data = write_csv(pd.DataFrame({"id": range(4), "review": texts}), tmp_path)
    inputs = [TensorSpec(name="text", datatype="BYTES", shape=(1,))]
    assert is_match(check(dump(model, tmp_path), "SKLearn", data, model.predict_proba(texts), inputs=inputs))


def test_rows_that_the_library_rejects_are_counted(tmp_path):
    table = make_table(100)
    model = train("CatBoost", table)
    with_gaps = table.assign(city=table["city"].mask(table.index < 3))
    result = check(save(model, tmp_path), "CatBoost", write_csv(with_gaps, tmp_path), model.predict_proba(table))
    assert is_match(result)
    assert result.comparisons[0].rows == 97
    assert [entry.row for entry in result.rejected_rows] == [0, 1, 2]


def test_torch_member_is_compared_with_torch(tmp_path):
    torch.manual_seed(0)
    model = torch.nn.Linear(3, 2)
    rows = torch.randn(20, 3)
    torch.jit.script(model).save(tmp_path / "net.pt")
    np.save(tmp_path / "rows.npy", rows.numpy())
    arguments = tmp_path / "net.pt", "TorchScript", tmp_path / "rows.npy"
    probabilities = model(rows).softmax(1).detach().numpy()
    assert is_match(check(*arguments, probabilities, predictions="Logits"))
    assert check(*arguments, probabilities[::-1], predictions="Logits").is_mismatch


def test_pickle_is_not_loaded_without_the_opt_in(tmp_path):
    table = make_table(20, categories=False).fillna(0)
    file = dump(LogisticRegression().fit(table, make_target(table)), tmp_path)
    with pytest.raises(ModelInvalidError, match="allowPickle"):
        check(file, "SKLearn", write_csv(table, tmp_path), np.zeros((20, 2)), source={"allowPickle": False})


def test_python_member_has_no_independent_reference(tmp_path):
    source = {"className": "Member", "allowCode": True}
    result = check(tmp_path / "member.py", "Python", tmp_path / "rows.csv", np.zeros((2, 2)), source=source)
    assert not result.comparisons
    assert result.reason == "NoReference"
    assert result.reason is UnverifiedReason.NO_REFERENCE


def test_file_that_pandas_reads_differently_is_not_compared(tmp_path):
    table = make_table(50, categories=False)
    model = train("XGBoost", table)
    result = check(save(model, tmp_path), "XGBoost", write_csv(table[1:], tmp_path), model.predict_proba(table))
    assert not result.comparisons
    assert "pandas reads 49 rows" in result.cause
    assert result.reason is UnverifiedReason.REFERENCE_FAILED


@pytest.mark.parametrize("is_pickled", [False, True])
def test_early_stopping_is_named_with_its_size(tmp_path, is_pickled):
    table = make_table(100, categories=False)
    matrix = xgboost.DMatrix(table, make_target(table))
    noise = [(xgboost.DMatrix(table, 1 - make_target(table)), "noise")]
    settings = {"objective": "binary:logistic", "nthread": 1}
    booster = xgboost.train(settings, matrix, 20, evals=noise, early_stopping_rounds=4, verbose_eval=False)
    served = booster.predict(matrix, iteration_range=(0, booster.best_iteration + 1))
    model = (dump(booster, tmp_path), "SKLearn") if is_pickled else (save(booster, tmp_path), "XGBoost")

    result = check(*model, write_csv(table, tmp_path), served)

    assert is_match(result)
    (difference,) = result.deliberate_differences
    assert "early stopping" in difference.cause
    assert difference.comparison.largest_difference == pytest.approx(np.abs(booster.predict(matrix) - served).max())


def test_early_stopping_of_an_estimator_is_its_default(tmp_path):
    table = make_table(100, categories=False)
    model = xgboost.XGBClassifier(n_jobs=1, early_stopping_rounds=4)
    model.fit(table, make_target(table), eval_set=[(table, 1 - make_target(table))], verbose=False)
    result = check(save(model, tmp_path), "XGBoost", write_csv(table, tmp_path), model.predict_proba(table))
    assert is_match(result)
    assert not result.deliberate_differences


@pytest.mark.lengthy
@pytest.mark.parametrize("library", LIBRARIES)
def test_known_category_is_not_missing_whatever_the_manifest_says(library, tmp_path):
    table = make_table(200, categories=False)
    table["garage"] = pd.Categorical(np.where(make_target(table), "None", np.resize(["Attached", "Shed"], 200)))
    if library != "CatBoost":
        table.loc[table["garage"] == "Shed", "garage"] = np.nan
    model = train(library, table)
    arguments = save(model, tmp_path), library, write_csv(table, tmp_path, na_rep="NA")

    result = check(*arguments, model.predict_proba(table))
    assert is_match(result)
    assert not result.rejected_rows
    lost = table["garage"].mask(table["garage"] == "None", "Shed" if library == "CatBoost" else np.nan)
    assert check(*arguments, model.predict_proba(table.assign(garage=lost))).is_mismatch


@pytest.mark.parametrize("library", ["XGBoost", "LightGBM"])
def test_blank_cell_among_numbers_rejects_only_its_row(library, tmp_path):
    table = make_table(60)
    model = train(library, table)
    with_blank = table.assign(debt=table["debt"].astype(str).mask(table.index == 5, " "))
    result = check(save(model, tmp_path), library, write_csv(with_blank, tmp_path), model.predict_proba(table))
    assert is_match(result)
    assert [entry.row for entry in result.rejected_rows] == [5]


def test_names_that_lightgbm_rewrites_are_found_in_a_parquet_file_with_another_suffix(tmp_path):
    table = make_table(60, categories=False)
    table[" length (cm)"] = make_target(table)
    model = train("LightGBM", table)
    table.iloc[:, ::-1].to_parquet(tmp_path / "rows.csv")
    assert is_match(check(save(model, tmp_path), "LightGBM", tmp_path / "rows.csv", model.predict_proba(table)))


@pytest.mark.lengthy
@pytest.mark.parametrize("library", LIBRARIES)
def test_manifest_cannot_declare_probabilities_to_be_logits(library, tmp_path):
    table = make_table(60, categories=False)
    model = train(library, table)
    scores = np.exp(model.predict_proba(table) * ([0, 1] if library == "LightGBM" else 1))
    served = scores / scores.sum(axis=1, keepdims=True)
    assert check(save(model, tmp_path), library, write_csv(table, tmp_path), served, predictions="Logits").is_mismatch


def declare_label(**fields) -> list[TensorSpec]:
    return [BINARY, TensorSpec(name="label", datatype="INT64", shape=(1,), kind="Label", of="y", **fields)]


@pytest.mark.lengthy
@pytest.mark.parametrize("library", LIBRARIES)
def test_labels_are_compared_with_predict(library, tmp_path):
    table = make_table(100, categories=False)
    model = train(library, table)
    arguments = save(model, tmp_path), library, write_csv(table, tmp_path)
    probabilities = model.predict_proba(table)
    moved = {"y": probabilities, "label": (probabilities[:, 1] > 0.9).astype(int)}

    assert is_match(check(*arguments, {"y": probabilities, "label": model.predict(table)}, outputs=declare_label()))
    assert check(*arguments, moved, outputs=declare_label()).is_mismatch
    result = check(*arguments, moved, outputs=declare_label(threshold=0.9))
    assert result.outcome is CheckStatus.UNVERIFIED
    assert "`threshold`" in result.cause


@pytest.mark.parametrize("classes", [[False, True], [1.0, 2.0], ["no", "yes"]])
def test_stored_threshold_of_catboost_decides_the_labels(tmp_path, classes):
    table = make_table(100, categories=False)
    model = train("CatBoost", table).fit(table, np.array(classes)[make_target(table)])
    model.set_probability_threshold(0.8)
    result = check(save(model, tmp_path), "CatBoost", write_csv(table, tmp_path), model.predict_proba(table))
    assert is_match(result)
    assert "does not return the most probable class" in result.notes[0]


def test_orders_that_only_the_manifest_states_are_unverified(tmp_path):
    table = make_table(60, categories=False).fillna(0)
    model = LogisticRegression().fit(table.to_numpy(), make_target(table))
    arguments = dump(model, tmp_path), "SKLearn", write_csv(table, tmp_path)
    right = model.predict_proba(table.to_numpy())
    assert is_match(check(*arguments, right, columns=list(table)))

    result = check(*arguments, model.predict_proba(table.to_numpy()[:, ::-1]), columns=list(table)[::-1])
    assert result.outcome is CheckStatus.UNVERIFIED
    named = [BINARY.model_copy(update={"classes": ("no", "yes")})]
    assert is_match(check(*arguments, right, outputs=named))
    assert check(*arguments, right[:, ::-1], outputs=named, classes=("yes", "no")).outcome is CheckStatus.UNVERIFIED


def test_class_name_that_the_model_lacks_is_unverified(tmp_path):
    table = make_table(60, categories=False).fillna(0)
    model = LogisticRegression().fit(table, np.array(["cat", "dog"])[make_target(table)])
    outputs = [BINARY.model_copy(update={"classes": ("dog", "owl")})]
    result = check(
        dump(model, tmp_path), "SKLearn", write_csv(table, tmp_path), model.predict_proba(table), outputs=outputs
    )
    assert result.outcome is CheckStatus.UNVERIFIED


@pytest.mark.lengthy
def test_remote_onnx_model_finds_its_external_weights(tmp_path):
    graph = '<ir_version: 8, opset_import: ["": 17]> g (float[n,600] x) => (float[n,2] y) { y = MatMul(x, w) }'
    model = onnx.parser.parse_model(graph)
    weights = np.random.default_rng(0).random((600, 2), "f4")
    model.graph.initializer.append(onnx.numpy_helper.from_array(weights, "w"))
    onnx.save(model, tmp_path / "m.onnx", save_as_external_data=True, location="m.data")
    np.save(tmp_path / "rows.npy", np.eye(4, 600, dtype="f4"))
    arguments = tmp_path / "m.onnx", "ONNX", tmp_path / "rows.npy", weights[:4]

    assert is_match(check(*arguments))
    with serve_folder(tmp_path) as url:
        assert is_match(check(*arguments, source={"uri": f"{url}m.onnx"}))


@pytest.mark.lengthy
def test_remote_pickle_finds_its_modules_and_gets_named_columns(tmp_path, monkeypatch):
    (tmp_path / "own_steps.py").write_text(
        "class Select:\n"
        "    def fit(self, table, target): return self\n"
        "    def transform(self, table): return table[['debt', 'age']]\n"
    )
    table = make_table(40, categories=False)
    with monkeypatch.context() as patch:
        patch.syspath_prepend(tmp_path)
        model = make_pipeline(importlib.import_module("own_steps").Select(), LogisticRegression())
        file = dump(model.fit(table, make_target(table)), tmp_path)
        del sys.modules["own_steps"]

    with serve_folder(tmp_path) as url:
        source = {"uri": url + file.name, "modules": ["own_steps.py"]}
        result = check(file, "SKLearn", write_csv(table, tmp_path), model.predict_proba(table), source=source)
    assert is_match(result), result.cause


def test_catboost_gets_the_texts_that_astype_str_gave_it(tmp_path):
    table = make_table(120, categories=False)
    table["rooms"] = np.array([1, np.nan, 3])[make_target(table, 3)]
    trained_on = table.assign(rooms=pd.Categorical(table["rooms"].map(str)))
    model = train("CatBoost", trained_on)
    result = check(save(model, tmp_path), "CatBoost", write_csv(table, tmp_path), model.predict_proba(trained_on))
    assert is_match(result)
    assert not result.rejected_rows


def test_catboost_gets_the_versions_that_pandas_reads_as_floats(tmp_path):
    table = make_table(120, categories=False)
    table["version"] = pd.Categorical(np.array(["7.1", "9", "10"])[make_target(table, 3)])
    model = train("CatBoost", table)
    assert is_match(check(save(model, tmp_path), "CatBoost", write_csv(table, tmp_path), model.predict_proba(table)))
