"""Folds in one file, voters and stackers become members, and predict what the saved object predicts."""

from __future__ import annotations

import json
import pickle
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

import joblib
import lightgbm
import numpy as np
import pandas as pd
import pytest
import skops.io
import xgboost
import yaml
from sklearn import ensemble, linear_model, pipeline, preprocessing, svm, tree
from threadpoolctl import threadpool_limits
from typer.testing import CliRunner

from ensemble_runtime.errors import ModelInvalidError
from ensemblectl import Ensemble
from ensemblectl.cli.main import app
from ensemblectl.importing.describe.commands import UnpackRequest
from ensemblectl.importing.describe.unpacking import unpack_ensemble
from ensemblectl.importing.init.importers import unpacking
from ensemblectl.importing.init.importers.scikit_learn import is_saved_ensemble
from ensemblectl.running.local.profile_store import get_default_root
from support.fixed_profiles import add_fixed_profiles
from support.library_warnings import IGNORE_LIBRARY_WARNINGS
from support.tables import init_table

pytestmark = IGNORE_LIBRARY_WARNINGS

TABLE = pd.DataFrame(np.random.default_rng(0).normal(size=(200, 3)).round(2), columns=["debt", "age", "net rent"])
SCORE = (TABLE["debt"] + TABLE["age"] * TABLE["net rent"]).to_numpy()
TARGETS = {"two": np.where(SCORE > 0, "yes", "no"), "three": np.digitize(SCORE, [-0.5, 0.5]) + 1}


@pytest.fixture(autouse=True)
def workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    def unpack_here(command: Any, request: UnpackRequest) -> list[Any]:
        return [unpack_ensemble(request)]

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(unpacking, "run_runtime_command", unpack_here)
    with threadpool_limits(1):
        yield


def make_classifiers() -> list[tuple[str, Any]]:
    scaled = pipeline.make_pipeline(preprocessing.StandardScaler(), linear_model.LogisticRegression())
    return [
        ("lgb", lightgbm.LGBMClassifier(n_estimators=5, verbose=-1, n_jobs=1)),
        ("unused", "drop"),
        ("xgb", xgboost.XGBClassifier(n_estimators=5, n_jobs=1)),
        ("Linear v1.2", scaled),
    ]


def make_regressors() -> list[tuple[str, Any]]:
    return [("ridge", linear_model.Ridge()), ("tree", tree.DecisionTreeRegressor(max_depth=4, random_state=0))]


def train_folds() -> list[Any]:
    return [linear_model.Ridge().fit(TABLE[fold::3], SCORE[fold::3]) for fold in range(3)]


def first_output(served: Any) -> np.ndarray:
    return next(iter(served.predict(TABLE).values()))


@pytest.mark.parametrize("file", ["folds.json", "folds.pkl"])
def test_cv_booster_gives_the_mean_of_its_folds(file):
    settings = {"objective": "binary", "verbose": -1, "num_threads": 1, "learning_rate": 0.9}
    dataset = lightgbm.Dataset(TABLE, SCORE > 0)
    stopping = [lightgbm.early_stopping(3, verbose=False)]
    folds = lightgbm.cv(settings, dataset, 50, nfold=3, callbacks=stopping, return_cvbooster=True)["cvbooster"]
    assert folds.best_iteration < folds.boosters[0].current_iteration()
    folds.save_model("folds.json")
    Path("folds.pkl").write_bytes(pickle.dumps(folds))

    served = init_table(file, *(["--allow-pickle"] if file.endswith(".pkl") else []))

    assert [(member.model.format, member.model.allow_pickle) for member in served.spec.members] == [
        ("LightGBM", False)
    ] * 3
    np.testing.assert_allclose(first_output(served)[:, -1], np.mean(folds.predict(TABLE), axis=0), atol=1e-6)


@pytest.mark.parametrize(
    ("file", "save", "names"),
    [
        ("a.pkl", lambda folds, file: Path(file).write_bytes(pickle.dumps(folds, 2)), ["fold-0", "fold-1", "fold-2"]),
        ("a.joblib", lambda folds, file: joblib.dump(dict(zip("abc", folds, strict=True)), file, 3), ["a", "b", "c"]),
        ("a.skops", skops.io.dump, ["fold-0", "fold-1", "fold-2"]),
    ],
)
def test_collection_gives_the_mean_of_its_folds(file, save, names):
    folds = train_folds()
    save(folds, file)
    served = init_table(file, *([] if file.endswith(".skops") else ["--allow-pickle"]))
    assert [member.name for member in served.spec.members] == names
    expected = np.mean([fold.predict(TABLE) for fold in folds], axis=0)
    np.testing.assert_allclose(first_output(served).ravel(), expected, atol=1e-6)


def test_folds_keep_the_module_beside_their_pickle(monkeypatch):
    Path("fold_features.py").write_text("def square(table):\n    return table**2\n")
    with monkeypatch.context() as patch:
        patch.syspath_prepend(Path.cwd())
        squaring = preprocessing.FunctionTransformer(import_module("fold_features").square)
        fold = pipeline.make_pipeline(squaring, linear_model.Ridge()).fit(TABLE, SCORE)
        joblib.dump([fold, fold], "folds.pkl")
        del sys.modules["fold_features"]
    served = init_table("folds.pkl", "--allow-pickle")
    assert [member.model.modules for member in served.spec.members] == [("fold_features.py",)] * 2
    np.testing.assert_allclose(first_output(served).ravel(), fold.predict(TABLE), atol=1e-6)


@pytest.mark.parametrize("target", TARGETS)
@pytest.mark.parametrize("voting", ["soft", "hard"])
def test_voting_classifier_keeps_its_weights_and_labels(voting, target):
    voter = ensemble.VotingClassifier(make_classifiers(), voting=voting, weights=[2, 9, 1, 1])
    joblib.dump(voter.fit(TABLE, TARGETS[target]), "voter.joblib")
    served = init_table("voter.joblib", "--allow-pickle")
    weights = {member.name: member.weight for member in served.spec.members}
    assert weights == {"lgb": 2, "xgb": 1, "linear-v1-2": 1}
    probabilities = first_output(served)
    classes = np.array(served.spec.outputs[0].classes)
    assert classes[probabilities.argmax(axis=1)].tolist() == voter.predict(TABLE).astype(str).tolist()
    if voting == "soft":
        np.testing.assert_allclose(probabilities, voter.predict_proba(TABLE), atol=1e-6)


def test_voting_regressor_from_skops_needs_no_pickle():
    voter = ensemble.VotingRegressor(make_regressors(), weights=[1, 3]).fit(TABLE, SCORE)
    skops.io.dump(voter, "voter.skops")
    served = init_table("voter.skops")
    assert [member.model.allow_pickle for member in served.spec.members] == [False, False]
    np.testing.assert_allclose(first_output(served).ravel(), voter.predict(TABLE), atol=1e-6)


def test_stack_without_probabilities_is_served_whole():
    stack = ensemble.StackingClassifier([("svm", svm.LinearSVC())], cv=2).fit(TABLE, TARGETS["two"])
    joblib.dump(stack, "stack.joblib")
    served = init_table("stack.joblib", "--allow-pickle")
    assert "served as one member" in served.stderr
    assert not Path("stack-members").exists()
    np.testing.assert_allclose(first_output(served), stack.predict_proba(TABLE), atol=1e-6)


@pytest.mark.parametrize("arguments", [["."], ["ridge.joblib", "voter.joblib"]])
def test_voter_beside_other_models_stays_one_member(arguments):
    joblib.dump(ensemble.VotingRegressor(make_regressors()).fit(TABLE, SCORE), "voter.joblib")
    joblib.dump(train_folds()[0], "ridge.joblib")
    served = init_table(*arguments, "--allow-pickle")
    assert [member.name for member in served.spec.members] == ["ridge", "voter"]


def test_single_estimator_is_not_taken_for_an_ensemble():
    joblib.dump(ensemble.RandomForestRegressor(2).fit(TABLE, SCORE), "forest.joblib")
    joblib.dump({"mean": 1.0, "names": ["debt"]}, "settings.pkl")
    assert not is_saved_ensemble(Path("forest.joblib"))
    assert not is_saved_ensemble(Path("settings.pkl"))


class Trap:
    def __reduce__(self):
        return Path("unpickled").touch, ()


@pytest.mark.parametrize(
    ("contents", "allow_pickle", "cause"),
    [
        (lambda: pickle.dumps([*train_folds(), Trap()]), False, "--allow-pickle"),
        (lambda: pickle.dumps({"model": train_folds()[0], "scaler": preprocessing.StandardScaler()}), True, "'scaler'"),
        (lambda: pickle.dumps(train_folds())[:-40], True, "truncated or corrupt"),
        (lambda: pickle.dumps(ensemble.VotingRegressor(make_regressors())), True, "not fitted"),
    ],
)
def test_bad_file_is_rejected_and_leaves_nothing(contents, allow_pickle, cause):
    Path("folds.pkl").write_bytes(contents())
    with pytest.raises(ModelInvalidError, match=cause):
        init_table("folds.pkl", *(["--allow-pickle"] if allow_pickle else []))
    assert [path.name for path in Path().iterdir()] == ["folds.pkl"]


def test_folds_of_another_version_are_not_called_corrupt():
    model = linear_model.Ridge().fit([[0], [1]], [0, 1])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("sklearn.base.__version__", "1.5.2")
        Path("folds.pkl").write_bytes(pickle.dumps([model, model]).replace(b"Ridge", b"Older"))
    with pytest.raises(ModelInvalidError, match=r"1\.5\.2.*--training-env.*Older") as raised:
        init_table("folds.pkl", "--allow-pickle")
    assert "corrupt" not in str(raised.value)


def write_manifest(file: str, **output_fields: str) -> dict[str, Any]:
    result = CliRunner().invoke(app, ["init", file, "--allow-pickle", "--no-verify"], catch_exceptions=False)
    manifest = yaml.safe_load(result.stdout)
    manifest["spec"]["outputs"][0] |= output_fields
    Path("ensemble.yaml").write_text(yaml.safe_dump(manifest))
    return manifest["spec"]


def verify_members() -> dict[str, str]:
    """Return the result of `verify` for each member."""
    TABLE.to_csv("rows.csv", index=False)
    result = CliRunner().invoke(app, ["verify", "ensemble.yaml", "--data", "rows.csv", "-o", "json"])
    assert result.exit_code == 0, result.output
    return {member["member"]: member["result"] for member in json.loads(result.stdout)["members"]}


@pytest.mark.parametrize(
    ("target", "passthrough"),
    [
        pytest.param("three", True, marks=pytest.mark.extended),
        pytest.param("two", True, marks=pytest.mark.slow),
        pytest.param("two", False, marks=pytest.mark.slow),
    ],
)
def test_stacking_classifier_is_served_as_two_levels(target, passthrough):
    stack = ensemble.StackingClassifier(make_classifiers(), passthrough=passthrough, cv=2)
    joblib.dump(stack.fit(TABLE, TARGETS[target]), "stack.joblib")
    spec = write_manifest("stack.joblib")
    assert [member.get("level", 1) for member in spec["members"]] == [1, 1, 1, 2]
    add_fixed_profiles(Path("ensemble.yaml"))
    with Ensemble.load("ensemble.yaml") as served:
        np.testing.assert_allclose(served.predict(TABLE)["probabilities"], stack.predict_proba(TABLE), atol=1e-5)
    assert verify_members() == dict.fromkeys(["lgb", "xgb", "linear-v1-2", "final"], "match")
    assert not list(get_default_root().rglob("*.json")), "a member was profiled"


@pytest.mark.parametrize(
    ("stack", "target"),
    [
        (ensemble.StackingRegressor(make_regressors(), cv=2), SCORE),
        (ensemble.StackingClassifier(make_classifiers()[-1:], passthrough=True, cv=2), TARGETS["three"]),
    ],
    ids=["regressor", "classifier with passthrough"],
)
def test_init_verifies_a_stack_on_the_rows_of_a_file(stack, target):
    """`init` also profiles on those rows, which lack the input of the final estimator."""
    joblib.dump(stack.fit(TABLE, target), "stack.joblib")
    TABLE.to_csv("rows.csv", index=False)
    arguments = ["init", "stack.joblib", "--allow-pickle", "--data", "rows.csv"]

    result = CliRunner().invoke(app, arguments, catch_exceptions=False)

    assert result.exit_code == 0, result.output
    count = len(stack.estimators_) + 1
    assert f"{count} of {count} members match" in result.stderr


@pytest.mark.slow
def test_stacking_regressor_is_served_with_a_link():
    stack = ensemble.StackingRegressor(make_regressors(), passthrough=True, cv=2).fit(TABLE, SCORE)
    joblib.dump(stack, "stack.joblib")
    write_manifest("stack.joblib", link="Expm1")
    with Ensemble.load("ensemble.yaml") as served:
        prices = served.predict(TABLE)["prediction"]
    np.testing.assert_allclose(prices.ravel(), np.expm1(stack.predict(TABLE)), rtol=1e-5, atol=1e-6)
    assert set(verify_members().values()) == {"match"}

    TABLE.assign(price=np.expm1(SCORE)).to_csv("labelled.csv", index=False)
    arguments = ["evaluate", "ensemble.yaml", "--data", "labelled.csv", "--labels", "price", "-o", "json"]
    report = json.loads(CliRunner().invoke(app, arguments, catch_exceptions=False).stdout)
    assert "stack levels" in report["subsetsSkipped"]
    assert report["members"][-1]["score"] == pytest.approx(report["ensemble"]["score"], rel=1e-5)
