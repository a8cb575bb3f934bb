"""The steps of scikit-learn pipelines run in NumPy, with the library's matrices and errors."""

from __future__ import annotations

from collections import Counter

import joblib
import numpy as np
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from sklearn import ensemble
from sklearn.calibration import CalibratedClassifierCV
from sklearn.compose import ColumnTransformer, TransformedTargetRegressor, make_column_transformer
from sklearn.decomposition import PCA
from sklearn.feature_extraction.text import CountVectorizer
from sklearn.feature_selection import SelectKBest
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.model_selection import FixedThresholdClassifier, GridSearchCV
from sklearn.multiclass import OneVsRestClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer, OneHotEncoder, OrdinalEncoder, StandardScaler, TargetEncoder
from xgboost import XGBClassifier

from ensemble_runtime.config import Engines, Member, ModelSource, TensorSpec
from ensemble_runtime.data.tables.unknown_categories import collect_unknown_categories, find_unknown_rows
from ensemble_runtime.models.backends.base import default_cpu_device
from ensemble_runtime.models.engines.fusion.group import FusionGroup
from ensemble_runtime.models.engines.pipelines import numeric, reader
from ensemble_runtime.models.engines.pipelines.step import CHECKED_BATCHES
from ensemble_runtime.models.engines.tuning_cache import MemoryStore, TuningCache
from ensemble_runtime.models.members.fusion import fuse_members
from ensemble_runtime.models.members.loader import load_member
from support.random_pipelines import TEXTS, check_seed, declare_inputs, double_size_in_place, draw_table, to_tensors

ENGINE, KERNEL = "trees.pipeline.numpy", "trees.cpu.numba"
TABLE = draw_table(0, rows=120).drop(columns="unset")
LABELS = ((TABLE["size"] > 1) ^ (TABLE["kind"] == "flat") | (TABLE["rooms"] == 0)).astype(int)
UNSEEN = draw_table(1, null="Lima")
ROWS = to_tensors(UNSEEN)
REPLACED = (ColumnTransformer, SimpleImputer, StandardScaler, OneHotEncoder, OrdinalEncoder, TargetEncoder, SelectKBest)


class ShiftedScaler(StandardScaler):
    def transform(self, rows):
        return (rows - self.mean_) ** 2


def make_steps(*last_steps, encoder=None, numeric_steps=(), sparse_threshold=0):
    columns = make_column_transformer(
        (make_pipeline(SimpleImputer(), StandardScaler(), *numeric_steps), ["size", "price"]),
        encoder or (OneHotEncoder(handle_unknown="ignore"), TEXTS),
        ("passthrough", ["rooms"]),
        sparse_threshold=sparse_threshold,
    )
    return make_pipeline(columns, *(last_steps or [LogisticRegression()]))


def make_forest():
    return ensemble.RandomForestClassifier(10, random_state=0)


class Served:
    """A fitted estimator, and its member."""

    def __init__(self, estimator, folder, name="m", pin=None):
        estimator.fit(TABLE.copy(), LABELS)
        predict = getattr(estimator, "predict_proba", estimator.predict)
        self.expected = predict(UNSEEN[list(TABLE)].copy()).reshape(len(UNSEEN), -1)
        self.path = folder / f"{name}.joblib"
        joblib.dump(estimator, self.path)
        member = Member(name=name, model=ModelSource(uri=self.path.as_uri(), format="SKLearn", allow_pickle=True))
        self.member = member.model_copy(update={"engines": pin and Engines(pin=(pin,))})
        outputs = (TensorSpec(name="y", datatype="FP64", shape=self.expected.shape[1:]),)
        self.signature = declare_inputs(), outputs, default_cpu_device()
        self.cache = TuningCache(MemoryStore())
        self.model = load_member(self.member, self.path, *self.signature, cache=self.cache)

    def assert_matches_library(self, tolerance=1e-12):
        np.testing.assert_allclose(self.model.predict(ROWS)[0], self.expected, rtol=0, atol=tolerance)


def count_calls(monkeypatch, classes=REPLACED, method="transform") -> Counter:
    calls = Counter()
    for step_class in classes:
        original = getattr(step_class, method)

        def count(step, features, original=original):
            calls[type(step).__name__] += 1
            return original(step, features)

        monkeypatch.setattr(step_class, method, count)
    return calls


@settings(max_examples=25, deadline=None, phases=[Phase.generate])
@given(st.integers(0, 2**32 - 1))
def test_random_pipelines_have_identical_matrices_and_errors(seed):
    check_seed(seed)


PARTS = [("linear", make_steps()), ("forest", make_steps(make_forest()))]
MUTATING = make_pipeline(FunctionTransformer(double_size_in_place), make_steps())
SHAPES = {
    "plain": make_steps(SelectKBest(k=4), LogisticRegression()),
    "frames": make_steps(encoder=(TargetEncoder(), TEXTS)).set_output(transform="pandas"),
    "other step": make_steps(numeric_steps=[PCA()]),
    "subclass": make_steps(numeric_steps=[ShiftedScaler()]),
    "text": make_steps(encoder=(CountVectorizer(), "city"), sparse_threshold=1),
    "search": ensemble.VotingRegressor([("search", GridSearchCV(make_steps(Ridge()), {}, cv=2))]),
    "calibration": CalibratedClassifierCV(make_steps(), cv=2),
    "threshold": FixedThresholdClassifier(make_steps(), threshold=0.3),
    "one against the rest": OneVsRestClassifier(make_steps()),
    "vote on a changed frame": ensemble.VotingClassifier([("first", MUTATING), *PARTS], voting="soft"),
    "stack": ensemble.StackingClassifier(PARTS, cv=2),
    "target": TransformedTargetRegressor(make_steps(Ridge()), func=np.log1p, inverse_func=np.expm1),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_steps_with_a_kernel_do_not_run_in_the_library(shape, tmp_path, monkeypatch):
    calls = count_calls(monkeypatch)
    served = Served(SHAPES[shape], tmp_path)
    for _ in range(CHECKED_BATCHES):
        served.model.predict(ROWS)
    calls.clear()

    served.assert_matches_library()

    assert ENGINE in served.cache.list_active()
    assert not calls


@pytest.mark.parametrize(
    "estimator",
    [
        make_steps(make_forest()),
        make_steps(XGBClassifier(n_estimators=10, n_jobs=1), sparse_threshold=1),
        ensemble.HistGradientBoostingClassifier(max_iter=10, categorical_features=TEXTS),
    ],
    ids=["forest", "sparse XGBoost", "built-in encoder"],
)
def test_steps_feed_the_tree_kernel(estimator, tmp_path, monkeypatch):
    calls = count_calls(monkeypatch)
    served = Served(estimator, tmp_path, pin=KERNEL)
    calls.clear()

    served.assert_matches_library(1e-6)

    assert served.cache.list_active() == [KERNEL, ENGINE]
    assert not calls


def test_rejected_row_gets_the_librarys_error_and_demotes_nothing(tmp_path):
    served = Served(make_steps(encoder=(OneHotEncoder(), ["kind"])), tmp_path)
    served.cache.is_serving = True

    for _ in range(4):
        with pytest.raises(ValueError, match=r"unknown categories \['tent'\]"):
            served.model.predict(to_tensors(UNSEEN.assign(kind="tent")))

    assert served.cache.list_active() == [ENGINE]


def test_kernel_that_differs_in_the_last_bit_leaves_only_its_step_to_the_library(tmp_path, monkeypatch):
    scale = numeric.Scaler.__call__
    monkeypatch.setattr(numeric.Scaler, "__call__", lambda *arguments: np.nextafter(scale(*arguments), 0))
    calls = count_calls(monkeypatch)
    served = Served(make_steps(), tmp_path)
    calls.clear()

    served.assert_matches_library()

    assert calls == {"StandardScaler": 1}


def misread_categories(monkeypatch):
    monkeypatch.setattr(reader._KnownTexts, "read", lambda _, elements: np.full(len(elements), "house", object))


def test_wrong_engine_is_not_selected(tmp_path, monkeypatch):
    misread_categories(monkeypatch)

    assert Served(make_steps(), tmp_path).cache.list_active() == ["reference"]


@pytest.mark.parametrize(("estimator", "pin"), [(LogisticRegression(), None), (make_forest(), KERNEL)])
def test_engine_that_goes_wrong_while_serving_is_demoted(estimator, pin, tmp_path, monkeypatch):
    served = Served(make_steps(estimator), tmp_path, pin=pin)
    served.cache.is_serving = True
    misread_categories(monkeypatch)

    served.assert_matches_library()

    assert ENGINE in served.cache.list_demoted()


def test_fused_pipelines_run_only_equal_steps_once(tmp_path, monkeypatch):
    other = make_steps().set_params(columntransformer__pipeline__simpleimputer__strategy="median")
    pipelines = {"linear": make_steps(), "other": other, "forest": make_steps(make_forest())}
    group = [Served(pipeline, tmp_path, name) for name, pipeline in pipelines.items()]
    members, models, paths = zip(*[(each.member, each.model, each.path) for each in group], strict=True)
    fused = fuse_members(FusionGroup(members, models, paths, *group[0].signature), 16)
    calls = count_calls(monkeypatch, [numeric.Scaler], "__call__")

    with collect_unknown_categories() as reports:
        outputs = fused.predict(ROWS)

    np.testing.assert_allclose(outputs, [each.expected for each in group], atol=1e-6)
    assert calls == {"Scaler": 2}
    assert set(find_unknown_rows(reports, len(UNSEEN))) == {(name, "city") for name in pipelines}
