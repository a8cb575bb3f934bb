"""Forests within other estimators get an engine at once, and keep their library's results."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import patch

import joblib
import numpy as np
import pandas as pd
import pytest
from lightgbm import LGBMClassifier, LGBMRegressor
from scipy import sparse
from sklearn import ensemble
from sklearn.calibration import CalibratedClassifierCV
from sklearn.compose import TransformedTargetRegressor
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer, OneHotEncoder, OrdinalEncoder, StandardScaler
from xgboost import XGBClassifier, XGBRegressor

from ensemble_runtime.config import Datatype, Member, ModelSource, TensorSpec
from ensemble_runtime.models.backends.trees import sklearn as backend
from ensemble_runtime.models.backends.trees.sklearn import describe_estimator
from ensemble_runtime.models.engines.trees.compiled import CompiledForest
from ensemble_runtime.models.engines.tuning_cache import MemoryStore, TuningCache
from ensemble_runtime.models.members.loader import load_member

ROWS = np.random.default_rng(0).normal(size=(120, 4))
AMOUNTS = ROWS.sum(axis=1)
CLASSES = np.digitize(AMOUNTS, [-1, 1])


class ShiftedForest(ensemble.RandomForestRegressor):
    def predict(self, rows):
        return super().predict(rows) + 1


def stack(forest):
    return make_pipeline(StandardScaler(), ensemble.StackingRegressor([("forest", forest), ("ridge", Ridge())], cv=2))


def vote(forest):
    return ensemble.VotingClassifier([("forest", forest), ("linear", LogisticRegression())], voting="soft")


def load(model, output: str, width: int, folder, device):
    path = folder / "model.joblib"
    joblib.dump(model, path)
    member = Member(name="m", model=ModelSource(uri=path.as_uri(), format="SKLearn", allow_pickle=True))
    inputs = (TensorSpec(name="input", datatype=Datatype.FP64, shape=(4,)),)
    outputs = (TensorSpec(name=output, datatype=Datatype.FP64, shape=(width,)),)
    cache = TuningCache(MemoryStore())
    cache.may_postpone = cache.postpones_all = True
    return load_member(member, path, inputs, outputs, device, cache=cache), cache


@pytest.mark.parametrize(
    ("model", "targets"),
    [
        (stack(ensemble.RandomForestRegressor(5)), AMOUNTS),
        (stack(ensemble.ExtraTreesRegressor(5)), AMOUNTS),
        (vote(ensemble.RandomForestClassifier(5)), CLASSES),
        (CalibratedClassifierCV(ensemble.ExtraTreesClassifier(5), cv=2), CLASSES > 0),
    ],
)
def test_nested_forest_returns_the_librarys_exact_results(model, targets, tmp_path, core):
    np.random.seed(0)
    model.fit(ROWS[:80], targets[:80])
    is_classifier = hasattr(model, "predict_proba")
    expected = model.predict_proba(ROWS) if is_classifier else model.predict(ROWS)[:, None]

    served, cache = load(model, "probabilities" if is_classifier else "prediction", expected.shape[1], tmp_path, core)

    np.testing.assert_array_equal(served.model.predict([ROWS])[0], expected)
    assert cache.list_active()[0] == "trees.cpu.nested"


@pytest.mark.parametrize("kind", [ensemble.RandomForestClassifier, ensemble.BaggingClassifier])
def test_tied_vote_of_trees_stays_a_tie(kind, tmp_path, core):
    labels = np.random.default_rng(1).integers(2, size=len(ROWS))
    voters = [("trees", kind(n_estimators=100, random_state=0))]
    model = ensemble.VotingClassifier(voters, voting="soft").fit(ROWS, labels)
    rows = np.random.default_rng(2).normal(size=(1000, 4))
    tied = rows[model.predict_proba(rows)[:, 1] == 0.5]
    served, cache = load(model, "probabilities", 2, tmp_path, core)

    (probabilities,) = served.model.predict([tied])

    assert len(tied) > 5
    np.testing.assert_array_equal(probabilities, 0.5)
    assert cache.list_active()[0] == "trees.cpu.nested"


def to_words(rows, dtype):
    """The training rows have no value above 5, so "unseen" is an unknown category."""
    words = np.array([np.nan, "", "low", "high", "unseen"], object)
    return pd.DataFrame(words[np.digitize(rows, [-1, 0, 1, 5])], columns=list("abcd"), dtype=dtype)


@pytest.mark.parametrize("dtype", [None, object, "category"])
@pytest.mark.parametrize(
    "encoder",
    [
        OneHotEncoder(handle_unknown="infrequent_if_exist", max_categories=3, sparse_output=False),
        OrdinalEncoder(handle_unknown="use_encoded_value", unknown_value=-1, encoded_missing_value=-2),
    ],
    ids=["one-hot", "ordinal"],
)
def test_encoder_after_own_code_has_a_kernel_with_the_librarys_results(encoder, dtype, tmp_path, core):
    spelling = FunctionTransformer(to_words, kw_args={"dtype": dtype})
    model = make_pipeline(spelling, encoder, stack(ensemble.RandomForestRegressor(5, random_state=0)))
    model.fit(ROWS, AMOUNTS)
    served, _ = load(model, "prediction", 1, tmp_path, core)
    rows = 4 * ROWS

    with patch.object(type(encoder), "_check_X", autospec=True, side_effect=type(encoder)._check_X) as library_check:
        (predictions,) = served.model.predict([rows])

    # Since scikit-learn 1.10, the library's codes are column-major, so BLAS rounds their products differently.
    np.testing.assert_allclose(predictions[:, 0], model.predict(rows), rtol=0, atol=1e-14)
    assert not library_check.called


def test_subclass_of_a_forest_keeps_its_own_code():
    model = stack(ShiftedForest(5, random_state=0)).fit(ROWS, AMOUNTS)

    assert describe_estimator(model, 1).nested_forests is None


def make_regressors(*names):
    models = {
        "forest": ensemble.RandomForestRegressor(10, random_state=0),
        "histogram": ensemble.HistGradientBoostingRegressor(max_iter=10, categorical_features="from_dtype"),
        "gradient": make_pipeline(StandardScaler(), ensemble.GradientBoostingRegressor(n_estimators=10)),
        "xgboost": XGBRegressor(n_estimators=10, n_jobs=1, enable_categorical=True),
        "lightgbm": LGBMRegressor(n_estimators=10, n_jobs=1, verbose=-1),
    }
    return [(name, models[name]) for name in names or models]


def make_classifiers():
    return [
        ("forest", ensemble.ExtraTreesClassifier(10, random_state=0)),
        ("histogram", ensemble.HistGradientBoostingClassifier(max_iter=10)),
        ("gradient", ensemble.GradientBoostingClassifier(n_estimators=10)),
        ("xgboost", XGBClassifier(n_estimators=10, n_jobs=1)),
        ("lightgbm", LGBMClassifier(n_estimators=10, n_jobs=1, verbose=-1)),
    ]


def to_sparse(rows):
    return sparse.csr_matrix(np.maximum(rows, 0))


def add_gaps(rows):
    return np.where(rows > 1, np.nan, rows)


def add_category(rows):
    signs = pd.Categorical(np.where(rows[:, 0] > 0, "plus", "minus"), ["plus", "minus"])
    return pd.DataFrame({"amount": rows[:, 1], "sign": signs})


def vote_after(function, *names):
    return make_pipeline(FunctionTransformer(function), ensemble.VotingRegressor(make_regressors(*names)))


def count_compiled_parts(model, folder, device) -> int:
    """Compare a served model with its library, and return how many kernels have computed the batch."""
    is_classifier = hasattr(model, "predict_proba")
    expected = model.predict_proba(ROWS) if is_classifier else model.predict(ROWS)[:, None]
    served, cache = load(model, "probabilities" if is_classifier else "prediction", expected.shape[1], folder, device)
    assert cache.list_active()[0] == "trees.cpu.nested"
    np.testing.assert_allclose(served.model.predict([ROWS[:1]])[0], expected[:1], atol=1e-5)
    with patch.object(CompiledForest, "add_up", autospec=True, side_effect=CompiledForest.add_up) as add_up:
        np.testing.assert_allclose(served.model.predict([ROWS])[0], expected, atol=1e-5)
    return add_up.call_count


TREES_ON_TOP = ensemble.GradientBoostingRegressor(n_estimators=10)
COMPOSITES = {
    "stack": (make_pipeline(StandardScaler(), ensemble.StackingRegressor(make_regressors(), cv=2)), AMOUNTS, 5),
    "binary": (ensemble.StackingClassifier(make_classifiers(), cv=2, passthrough=True), CLASSES > 0, 5),
    "vote": (ensemble.VotingClassifier(make_classifiers(), voting="soft", weights=[1, 2, 3, 4, 5]), CLASSES, 5),
    "dropped": (ensemble.StackingRegressor([("unused", "drop"), *make_regressors("xgboost")], cv=2), AMOUNTS, 1),
    "sparse": (vote_after(to_sparse, "forest", "xgboost", "lightgbm"), AMOUNTS, 3),
    "missing": (vote_after(add_gaps, "forest", "histogram", "xgboost", "lightgbm"), AMOUNTS, 4),
    "categories": (vote_after(add_category, "histogram", "xgboost", "lightgbm"), AMOUNTS, 3),
    "trees on top": (ensemble.StackingRegressor(make_regressors("forest", "xgboost"), TREES_ON_TOP, cv=2), AMOUNTS, 1),
    "target": (TransformedTargetRegressor(TREES_ON_TOP, func=np.log, inverse_func=np.exp), np.exp(AMOUNTS), 1),
    "sigmoid": (CalibratedClassifierCV(make_classifiers()[0][1], cv=2), CLASSES > 0, 2),
    "isotonic": (CalibratedClassifierCV(make_classifiers()[0][1], cv=2, method="isotonic"), CLASSES > 0, 0),
    "labels": (ensemble.StackingClassifier(make_classifiers()[:1], cv=2, stack_method="predict"), CLASSES, 1),
}


@pytest.mark.parametrize("name", COMPOSITES)
def test_trees_are_compiled_where_rounding_cannot_flip_a_result(name, tmp_path, core):
    model, targets, parts = COMPOSITES[name]
    np.random.seed(0)
    model.fit(ROWS[:100], targets[:100])

    assert count_compiled_parts(model, tmp_path, core) == parts


def test_misread_part_is_not_compiled(tmp_path, core, monkeypatch, caplog):
    model = ensemble.VotingRegressor(make_regressors("forest", "lightgbm")).fit(ROWS, AMOUNTS)
    read_tree = backend.read_tree

    def shift_thresholds(*arguments):
        tree = read_tree(*arguments)
        return replace(tree, threshold=tree.threshold + 1e-6)

    monkeypatch.setattr(backend, "read_tree", shift_thresholds)

    assert count_compiled_parts(model, tmp_path, core) == 1
    assert "RandomForestRegressor is not compiled" in caplog.text


def test_forests_keep_their_loop_without_numba(tmp_path, core, monkeypatch):
    monkeypatch.setattr("ensemble_runtime.models.engines.trees.nested.has_numba", lambda: False)
    model = ensemble.VotingRegressor(make_regressors("forest", "lightgbm")).fit(ROWS, AMOUNTS)

    assert count_compiled_parts(model, tmp_path, core) == 0


@pytest.mark.parametrize(("name", "value", "cause"), [("forest", np.inf, "infinity"), ("gradient", np.nan, "NaN")])
def test_compiled_part_rejects_what_its_library_rejects(name, value, cause, tmp_path, core):
    model = ensemble.VotingRegressor(make_regressors(name)).fit(ROWS, AMOUNTS)
    served, _ = load(model, "prediction", 1, tmp_path, core)

    with pytest.raises(ValueError, match=cause):
        served.model.predict([np.full((1, 4), value)])
