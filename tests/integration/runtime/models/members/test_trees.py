"""XGBoost, LightGBM, CatBoost and scikit-learn members, and their engines, against the libraries' own predictions."""

from __future__ import annotations

import json
import logging
import pickle
import re
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import joblib
import numpy as np
import pandas as pd
import pytest
from sklearn import calibration, compose, ensemble, impute, linear_model, neural_network, pipeline, preprocessing, svm
from threadpoolctl import threadpool_limits

from ensemble_runtime.commands.doctor import engine_check
from ensemble_runtime.commands.doctor import machine as doctor
from ensemble_runtime.config import Datatype, Engines, Member, ModelSource, TensorSpec
from ensemble_runtime.config.model_description import LastOperator
from ensemble_runtime.data.tables.unknown_categories import collect_unknown_categories, find_unknown_rows
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import default_cpu_device
from ensemble_runtime.models.backends.registry import detect_format, get_backend, read_signature
from ensemble_runtime.models.backends.trees import xgboost as xgboost_backend
from ensemble_runtime.models.engines.base import ModelTarget
from ensemble_runtime.models.engines.guard import GuardedModel
from ensemble_runtime.models.engines.registry import load_engine
from ensemble_runtime.models.engines.trees.nodes import ThresholdBenchmark
from ensemble_runtime.models.engines.tuning_cache import MemoryStore, TuningCache
from ensemble_runtime.models.members.loader import load_member
from support.trees import make_inputs, make_table, make_target, predict, save, train

LIBRARIES = ["XGBoost", "LightGBM", "CatBoost", "SKLearn"]
ENGINES = ("trees.cpu.numba", "trees.cpu.onnxruntime")
TABLE, NUMERIC = make_table(), make_table(categories=False)


@pytest.fixture(autouse=True, scope="module")
def one_thread():
    """OpenMP threads spin, which is very slow while other tests use the cores."""
    with threadpool_limits(1):
        yield


@pytest.fixture(autouse=True)
def _walk_small_models(monkeypatch):
    monkeypatch.setattr("ensemble_runtime.models.engines.trees.compiled.MIN_CACHED_BYTES", 0)


def open_target(path: Path, inputs: tuple[TensorSpec, ...], width: int, **source: Any) -> ModelTarget:
    member = Member(name="m", model=ModelSource(uri=path.as_uri(), format=detect_format(path), **source))
    arguments = inputs, (TensorSpec(name="y", datatype="FP32", shape=(width,)),), default_cpu_device()
    return ModelTarget(member, get_backend(member.model.format).load(member, path, *arguments), path, *arguments)


def check_model(model: Any, path: Path, table: pd.DataFrame, engines: tuple[str, ...], **source: Any) -> None:
    """Compare the reference and each engine with the library; exactly the given engines must support the model."""
    expected, (specs, arrays) = predict(model, table), make_inputs(table)
    target = open_target(path, specs, expected.shape[1], **source)
    built = {name: x.build(target) for name in ENGINES if (x := load_engine(name)).applies(target)}
    built = {name: result for name, result in built.items() if result is not None}
    assert tuple(built) == engines
    for name, result in {"reference": target.model, **built}.items():
        np.testing.assert_allclose(result.predict(arrays)[0], expected, rtol=2e-6, atol=1e-6, err_msg=name)
    for result in built.values():
        assert ThresholdBenchmark(target).verify(result, None) is None


@pytest.mark.parametrize(
    ("library", "classes", "options", "engines"),
    [
        ("XGBoost", 2, {"max_cat_to_onehot": 1}, ENGINES),
        ("XGBoost", 3, {"objective": "multi:softmax"}, ENGINES),
        ("XGBoost", 0, {"objective": "count:poisson", "num_parallel_tree": 2, "gamma": 1}, ENGINES),
        ("XGBoost", 0, {"booster": "dart", "rate_drop": 0.5}, ENGINES),
        ("XGBoost", 0, {"objective": "reg:quantileerror", "quantile_alpha": [0.45, 0.5, 0.55]}, ENGINES),
        ("LightGBM", 2, {"sigmoid": 0.5}, ENGINES),
        ("LightGBM", 3, {}, ENGINES),
        ("LightGBM", 3, {"objective": "multiclassova"}, ENGINES),
        ("LightGBM", 0, {"objective": "tweedie"}, ENGINES),
        ("LightGBM", 0, {"boosting_type": "rf", "subsample": 0.5, "subsample_freq": 1}, ENGINES),
        ("LightGBM", 0, {"min_split_gain": 1e9}, ENGINES),
        ("LightGBM", 0, {"zero_as_missing": True}, ()),
        ("LightGBM", 0, {"linear_tree": True}, ()),
        ("CatBoost", 2, {}, ()),
        ("CatBoost", 3, {}, ()),
        ("CatBoost", 0, {"loss_function": "Poisson"}, ()),
        ("CatBoost", 0, {"loss_function": "RMSEWithUncertainty"}, ()),
        ("SKLearn", 3, {}, ENGINES),
        ("SKLearn", 0, {"max_depth": 6}, ENGINES),
    ],
)
@pytest.mark.filterwarnings("ignore:.*`booster=dart` is deprecated")  # XGBoost attributes it to its caller
def test_predictions_equal_the_librarys(library, classes, options, engines, tmp_path):
    model = train(library, TABLE, classes, **options)
    check_model(model, save(model, tmp_path), make_table(300, seed=1), engines)


@pytest.mark.parametrize(
    ("classes", "options", "engines"),
    [
        (2, {}, ENGINES),
        (3, {}, ENGINES),
        (3, {"loss_function": "MultiClassOneVsAll"}, ENGINES),
        (0, {"nan_mode": "Max"}, ENGINES),
        (0, {"loss_function": "Poisson"}, ENGINES),
        (0, {"loss_function": "RMSEWithUncertainty"}, ()),
        (0, {"grow_policy": "Depthwise"}, ()),
    ],
)
def test_catboost_without_categories_has_engines(classes, options, engines, tmp_path):
    model = train("CatBoost", NUMERIC, classes, **options)
    scale, bias = model.get_scale_and_bias()
    model.set_scale_and_bias(scale / 2, bias)
    check_model(model, save(model, tmp_path), make_table(300, seed=1, categories=False), engines)


def linear(final: Any) -> Any:
    encoder = pipeline.make_pipeline(impute.SimpleImputer(strategy="most_frequent"), preprocessing.OneHotEncoder())
    columns = compose.make_column_transformer((encoder, ["city"]), remainder=impute.SimpleImputer())
    return pipeline.make_pipeline(columns, preprocessing.StandardScaler(), final)


@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
@pytest.mark.parametrize(
    ("model", "table", "classes", "engines"),
    [
        (ensemble.HistGradientBoostingClassifier(max_iter=4), NUMERIC, 3, ENGINES),
        (ensemble.HistGradientBoostingRegressor(max_iter=4, loss="poisson"), NUMERIC, 0, ENGINES),
        (ensemble.HistGradientBoostingClassifier(max_iter=4, categorical_features=["city"]), TABLE, 2, ENGINES),
        (linear(ensemble.GradientBoostingClassifier(n_estimators=4)), TABLE, 2, ENGINES),
        (linear(calibration.CalibratedClassifierCV(svm.LinearSVC(), cv=2)), TABLE, 2, ()),
        (linear(neural_network.MLPRegressor(hidden_layer_sizes=4, max_iter=3)), TABLE, 0, ()),
        (ensemble.VotingClassifier([("a", linear(linear_model.LogisticRegression()))], voting="soft"), TABLE, 2, ()),
    ],
)
def test_sklearn_estimators_equal_their_predictions(model, table, classes, engines, tmp_path):
    table = table.astype({"zone": int, "city": object}) if "zone" in table else table
    check_model(model.fit(table, make_target(table, classes)), save(model, tmp_path), table, engines)


@pytest.mark.parametrize("library", ["XGBoost", "LightGBM"])
def test_missing_and_unknown_categories_count_as_missing(library, tmp_path):
    table = TABLE.copy()
    table.loc[::5, ["city", "zone"]] = np.nan
    model = train(library, table)
    check_model(model, path := save(model, tmp_path), table, ENGINES)
    specs, (numbers, cities) = make_inputs(table)
    cities[::10], numbers[::10, 0] = b"Atlantis", 15
    cities[cities == b" Rome"] = b"Rome"  # as the CSV reader strips it
    target = open_target(path, specs, 2)
    with collect_unknown_categories() as reports:
        found = target.model.predict([numbers, cities])[0]
    np.testing.assert_allclose(found, predict(model, table), atol=1e-6)
    for column in ("city", "zone"):
        assert find_unknown_rows(reports, len(table))["m", column].tolist() == list(range(0, len(table), 10))


@pytest.mark.parametrize(("options", "engines"), [({"multi_strategy": "multi_output_tree"}, ()), ({}, ENGINES)])
def test_xgboost_with_two_labels_is_not_a_binary_classifier(options, engines, tmp_path):
    model = train("XGBoost", NUMERIC).set_params(**options).fit(NUMERIC, (NUMERIC[["age", "debt"]] > 0).astype(int))
    check_model(model, path := save(model, tmp_path), NUMERIC, engines)
    assert get_backend("XGBoost").read_evidence(path).operators == (LastOperator.SIGMOID,)


def test_xgboost_stops_at_its_best_iteration(tmp_path):
    model = train("XGBoost", NUMERIC).set_params(early_stopping_rounds=3)
    target = make_target(NUMERIC)
    model.fit(NUMERIC, target, eval_set=[(NUMERIC, 1 - target)], verbose=False)
    check_model(model, path := save(model, tmp_path, "xgb.ubj"), NUMERIC, ENGINES)
    assert "1 of 4 rounds" in read_signature(path, "XGBoost").notes[0]


def test_xgboost_file_with_an_unknown_layout_is_not_corrupt(tmp_path, monkeypatch):
    model = train("XGBoost", NUMERIC)
    numeric, categorical = save(model, tmp_path), save(train("XGBoost", TABLE), tmp_path, "categorical.json")
    monkeypatch.setattr("xgboost.__version__", "9.0.0")
    monkeypatch.setattr("xgboost.Booster.save_raw", lambda *_: b'{"renamed": {}}')

    check_model(model, numeric, NUMERIC, ())
    assert "unknown layout" in " ".join(read_signature(categorical, "XGBoost").notes)


def test_server_and_doctor_name_the_missing_numba(tmp_path, monkeypatch, caplog):
    target = open_target(save(train("LightGBM", NUMERIC), tmp_path), make_inputs(NUMERIC)[0], 2)
    monkeypatch.setitem(sys.modules, "numba", None)
    caplog.set_level(logging.INFO, "ensemble_runtime.models.engines")  # restores the level that a trial sets

    def load(cache):
        load_member(target.member, target.path, target.inputs, target.outputs, target.device, cache=cache)

    finding = engine_check._run_trial("check", "trees.cpu.numba", load)

    assert finding.status == "warning" and "needs numba" in finding.detail and "pip install" in finding.remedy
    assert sum(record.levelno == logging.WARNING for record in caplog.records) == 1
    assert ("numba", "warning") in [(finding.check, finding.status) for finding in doctor.check_machine()]


def test_lightgbm_finds_the_column_of_an_ordered_category_or_rejects_the_file(tmp_path):
    table = TABLE.assign(city=TABLE["city"].cat.as_ordered())
    check_model(model := train("LightGBM", table), save(model, tmp_path), table, ENGINES)
    table.insert(0, "flag", np.arange(len(table)) % 2)
    with pytest.raises(ModelInvalidError, match="pandas_categorical"):
        read_signature(save(train("LightGBM", table), tmp_path), "LightGBM")


@pytest.mark.parametrize(("dtype", "datatype"), [("f4", Datatype.FP32), ("f8", Datatype.FP64)])
def test_lightgbm_input_has_the_precision_of_training(dtype, datatype, tmp_path):
    model = train("LightGBM", NUMERIC.astype(dtype))
    assert read_signature(save(model, tmp_path), "LightGBM").inputs[0].datatype is datatype


def test_fp32_inputs_are_exact_at_fp64_thresholds(tmp_path):
    target = open_target(save(train("LightGBM", NUMERIC), tmp_path), make_inputs(NUMERIC, "FP32")[0], 2)
    for name in ENGINES:
        assert ThresholdBenchmark(target).verify(load_engine(name).build(target), None) is None


@pytest.mark.parametrize("seed", range(4))
def test_engines_equal_the_library_at_any_batch_size(seed, tmp_path):
    random = np.random.default_rng(seed)
    shape = {"num_leaves": int(random.integers(2, 257)), "max_depth": seed + 2 if seed % 2 else -1}  # complete or not
    model = train("LightGBM", make_table(3000, seed), 0, **shape)
    table = make_table(int(random.integers(1, 700)), seed + 10)
    check_model(model, save(model, tmp_path), table, ENGINES)


def test_engine_that_is_wrong_only_at_thresholds_is_rejected(tmp_path, monkeypatch, caplog):
    model, (specs, arrays) = train("XGBoost", NUMERIC), make_inputs(NUMERIC)
    target = open_target(save(model, tmp_path), specs, 2)
    arguments = target.member, target.path, specs, target.outputs, target.device
    caplog.set_level(logging.INFO)
    monkeypatch.setattr("ensemble_runtime.models.engines.trees.nodes.time_calls", lambda *_: [1.0, 0.5])
    tuned = load_member(*arguments)
    assert isinstance(tuned, GuardedModel)
    np.testing.assert_allclose(tuned.predict(arrays)[0], predict(model, NUMERIC), atol=1e-6)

    def read_as_less_or_equal(*arguments, read=xgboost_backend._read_tree):
        tree = read(*arguments)
        return replace(tree, threshold=np.nextafter(tree.threshold.astype("f4"), np.float32(np.inf)))

    monkeypatch.setattr(xgboost_backend, "_read_tree", read_as_less_or_equal)
    assert not isinstance(load_member(*arguments), GuardedModel)
    assert caplog.text.count("at the split thresholds") == len(ENGINES)


def test_manifest_that_names_the_removed_bitmask_engine_stays_valid(tmp_path):
    model, (specs, arrays) = train("XGBoost", NUMERIC), make_inputs(NUMERIC)
    target = open_target(save(model, tmp_path), specs, 2)

    for engines in (Engines(disable=("trees.cpu.bitmask",)), Engines(pin=("trees.cpu.bitmask",))):
        member = target.member.model_copy(update={"engines": engines})
        loaded = load_member(member, target.path, specs, target.outputs, target.device)
        np.testing.assert_allclose(loaded.predict(arrays)[0], predict(model, NUMERIC), atol=1e-6)
    assert isinstance(loaded, GuardedModel)


def test_cached_decision_for_the_removed_bitmask_engine_is_made_again(tmp_path, monkeypatch):
    monkeypatch.setattr("ensemble_runtime.models.engines.trees.nodes.time_calls", lambda *_: [1.0, 0.5])
    target = open_target(save(train("XGBoost", NUMERIC), tmp_path), make_inputs(NUMERIC)[0], 2)
    cache = TuningCache(MemoryStore())
    cache["engine"] = ",".join(["trees.cpu.numba"] + 3 * ["trees.cpu.bitmask"])
    load_member(target.member, target.path, target.inputs, target.outputs, target.device, cache=cache)
    assert cache.list_active() == [ENGINES[-1]]


def test_columns_that_contradict_the_feature_names_are_rejected(tmp_path):
    path = save(train("XGBoost", NUMERIC), tmp_path)
    for columns, message in ((["debt", "age", "other"], "without fare paid"), (["age"], "3 features")):
        with pytest.raises(ModelInvalidError, match=message):
            open_target(path, (TensorSpec(name="x", datatype="FP32", shape=(len(columns),), columns=columns),), 2)
    with pytest.raises(ModelInvalidError, match="'age': got text"):
        open_target(path, (TensorSpec(name="x", datatype="BYTES", shape=(3,)),), 2)


class Payload:
    def __init__(self, marker: Path) -> None:
        self.marker = marker

    def __reduce__(self):
        return Path.touch, (self.marker,)


def test_pickle_is_not_loaded_without_opt_in(tmp_path):
    path, specs = tmp_path / "model.joblib", make_inputs(NUMERIC)[0]
    path.write_bytes(pickle.dumps(Payload(tmp_path / "marker")))
    with pytest.raises(ModelInvalidError, match="--allow-pickle"):
        read_signature(path, detect_format(path))
    with pytest.raises(ModelInvalidError, match="allowPickle"):
        open_target(path, specs, 2)
    assert not (tmp_path / "marker").exists()
    with pytest.raises(ModelInvalidError, match="expected a fitted estimator"):
        open_target(path, specs, 2, allow_pickle=True)
    assert (tmp_path / "marker").exists()


@pytest.mark.parametrize(("library", "engines"), list(zip(LIBRARIES, [ENGINES, ENGINES, (), ENGINES], strict=True)))
def test_pickled_model_is_served_with_opt_in(library, engines, tmp_path):
    joblib.dump(model := train(library, TABLE), tmp_path / "model.pkl", compress=library == "SKLearn")
    check_model(model, tmp_path / "model.pkl", TABLE, engines, allow_pickle=True)


def test_skops_file_with_a_function_or_an_invalid_tree_is_rejected(tmp_path):
    model = pipeline.make_pipeline(preprocessing.FunctionTransformer(json.dumps), linear_model.Ridge())
    with pytest.raises(ModelInvalidError, match=r"does not trust: json\.dumps"):
        read_signature(save(model, tmp_path), "SKLearn")
    model = train("SKLearn", NUMERIC)
    model.estimators_[0].tree_.children_left[0] = 10**6
    with pytest.raises(ModelInvalidError, match="do not form a tree"):
        read_signature(save(model, tmp_path), "SKLearn")


def damage(content: bytes, random: np.random.Generator) -> bytes:
    damaged = bytearray(content)
    for position in random.integers(100, len(content), 8):
        damaged[position] = random.choice(list(b"0123456789-\xff\0"))
    return bytes(damaged)


@pytest.mark.parametrize("count", [2, pytest.param(40, marks=pytest.mark.slow)])
@pytest.mark.parametrize(("library", "name"), [*((name, "") for name in LIBRARIES), ("XGBoost", "xgb.ubj")])
def test_truncated_or_corrupt_file_fails_with_one_line(library, name, count, tmp_path, capfd):
    path, random = save(train(library, TABLE), tmp_path, name), np.random.default_rng(0)
    content = path.read_bytes()
    for length in (len(content) - 9, *random.integers(100, len(content) - 9, count)):
        path.write_bytes(content[:length])
        with pytest.raises(ModelInvalidError, match=r"^[^\n]*truncated[^\n]*$"):
            read_signature(path, detect_format(path))
    for _ in range(count):  # a changed digit may leave a valid model
        path.write_bytes(damage(content, random))
        try:
            read_signature(path, library)
        except ModelInvalidError as error:
            assert "\n" not in str(error)
    assert "Fatal" not in capfd.readouterr().err


@pytest.mark.parametrize(
    ("library", "pattern", "replacement", "message"),
    [
        ("LightGBM", r"\nleaf_value=", "\nleaf_vxlue=", "a trial load was killed"),
        ("LightGBM", r"\nsplit_feature=\d", "\nsplit_feature=9", "feature that does not exist"),
        ("LightGBM", r"\nleft_child=\d", "\nleft_child=0", "do not form a tree"),
        ("XGBoost", r'"split_indices":\[\d', '"split_indices":[99999', "feature that does not exist"),
        ("XGBoost", r'"tree_info":\[0', '"tree_info":[7', "corrupt"),
    ],
)
def test_file_that_would_crash_the_library_is_rejected(library, pattern, replacement, message, tmp_path):
    path = save(train(library, NUMERIC), tmp_path)
    path.write_text(re.sub(pattern, replacement, path.read_text(), count=1))
    with pytest.raises(ModelInvalidError, match=message):
        read_signature(path, library)


def test_corrupt_length_does_not_fill_the_memory(tmp_path):
    path = save(train("XGBoost", NUMERIC), tmp_path, "xgb.ubj")
    path.write_bytes(path.read_bytes().replace(b"base_weights[$d#L\0\0\0\0\0", b"base_weights[$d#L\0\0\0\0\x7f", 1))
    with pytest.raises(ModelInvalidError, match="bad_alloc"):
        read_signature(path, "XGBoost")
