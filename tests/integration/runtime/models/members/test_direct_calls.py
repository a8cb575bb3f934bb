"""Estimators without a member return the library's result, or raise its exception, whatever their input."""

import copy
import re
import warnings
from collections import Counter
from functools import cache

import numpy as np
import pandas as pd
import pytest
import sklearn
from lightgbm import LGBMClassifier
from scipy import sparse
from sklearn import ensemble
from sklearn.compose import ColumnTransformer
from sklearn.decomposition import PCA
from sklearn.feature_extraction.text import CountVectorizer, TfidfVectorizer
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.naive_bayes import BernoulliNB, GaussianNB
from sklearn.neighbors import KNeighborsClassifier, KNeighborsRegressor
from sklearn.neural_network import MLPClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer, OneHotEncoder, StandardScaler
from sklearn.svm import SVC
from sklearn.tree import DecisionTreeClassifier
from sklearn.utils import validation
from xgboost import XGBClassifier

from ensemble_runtime.models.backends.trees.composites import list_outermost_estimators
from ensemble_runtime.models.engines.pipelines.direct import DirectMethod, compile_methods
from ensemble_runtime.models.engines.trees.compiled import CompiledForest
from ensemble_runtime.programs.calls.direct_calls import DirectCalls, GuardedCall
from ensemble_runtime.programs.calls.place_selection import PlaceSelection
from ensemble_runtime.programs.functions.predict.guarded_calls import GuardedMethod
from ensemble_runtime.programs.functions.predict.routes import FrameCache, FrameSnapshot
from ensemble_runtime.programs.functions.predict.state import ModelState

NAMES = ["a", "b", "c", "d"]
VALUES = np.random.default_rng(0).normal(size=(120, 4)).round(1)
LABELS = np.digitize(VALUES[:, 0] + VALUES[:, 1] * VALUES[:, 2], [-0.5, 0.5])
ODD_VALUES = (np.nan, np.inf, -np.inf, 1e39, -1e300, 1e-320, 0.0)
LOG_TIME = re.compile(r"^\[\d\d:\d\d:\d\d\]")
"""XGBoost begins its errors with the time."""
TEXTS = ["the cat sat on the mat", "Dogs and cats, cats and dogs", "a naïve café", "mat mat mat", "nothing"]


def forest():
    return ensemble.RandomForestClassifier(10, max_depth=4, random_state=0)


def parts():
    return [("forest", forest()), ("bayes", GaussianNB()), ("linear", LogisticRegression())]


TREE_MODELS = {
    "forest": forest(),
    "adaboost": ensemble.AdaBoostClassifier(n_estimators=10, random_state=0),
    "bagging": ensemble.BaggingClassifier(max_features=3, max_samples=6, random_state=0),
    "bagged regression": ensemble.BaggingRegressor(max_features=2, random_state=0),
    "boosting": ensemble.GradientBoostingClassifier(n_estimators=5, random_state=0),
    "xgboost": XGBClassifier(n_estimators=5, n_jobs=1),
    "lightgbm": LGBMClassifier(n_estimators=5, min_child_samples=5, n_jobs=1, verbose=-1),
    "soft vote": ensemble.VotingClassifier(parts(), voting="soft"),
    "hard vote": ensemble.VotingClassifier(parts()),
    "stack": ensemble.StackingClassifier(parts(), cv=2),
}
OTHER_MODELS = {
    "logistic": LogisticRegression(),
    "ridge": Ridge(),
    "gaussian": GaussianNB(),
    "bernoulli": BernoulliNB(),
    "svm": SVC(),
    "network": MLPClassifier((4,), max_iter=5, random_state=0),
    "neighbors": KNeighborsClassifier(),
    "weighted neighbors": KNeighborsRegressor(weights="distance", algorithm="ball_tree"),
    "tree": DecisionTreeClassifier(random_state=0),
    "median of trees": ensemble.AdaBoostRegressor(n_estimators=3, random_state=0),
    "bagged lines": ensemble.BaggingClassifier(LogisticRegression(), 3, random_state=0),
    "scaler": StandardScaler(),
    "components": make_pipeline(StandardScaler(), PCA(2)),
}


@pytest.fixture(autouse=True)
def ignore_library_warnings():
    with warnings.catch_warnings(action="ignore"):
        yield


@pytest.fixture(autouse=True)
def steps_are_faster(monkeypatch):
    """Make the choice independent of this machine's timings."""
    record = PlaceSelection.record
    monkeypatch.setattr(PlaceSelection, "record", lambda self, *_: record(self, 1e-2, 1e-3))


@cache
def fit(name, has_names):
    model = sklearn.clone((TREE_MODELS | OTHER_MODELS)[name])
    return model.fit(pd.DataFrame(VALUES, columns=NAMES) if has_names else VALUES, LABELS)


class Served:
    """A method behind its guard, which counts the calls that reach the library."""

    def __init__(self, model, name, method):
        self.own = getattr(model, name)
        self.own_calls = 0
        self.outcomes = Counter()
        calls = DirectCalls()
        calls.count_call = lambda _, outcome: self.outcomes.update([outcome.label])
        self._guarded = GuardedCall(GuardedMethod(name, name, ModelState(model)), method, calls)

    def __call__(self, features):
        return self._guarded(self._call_own, (features,), {})

    def _call_own(self, features):
        self.own_calls += 1
        return self.own(features)

    def check(self, features):
        expected, actual = (attempt(method, copy.deepcopy(features)) for method in (self.own, self))
        assert type(actual) is type(expected)
        if isinstance(expected, Exception):
            assert LOG_TIME.sub("", str(actual)) == LOG_TIME.sub("", str(expected))
        elif isinstance(expected, pd.DataFrame):
            pd.testing.assert_frame_equal(actual, expected, check_exact=True)
        elif sparse.issparse(expected):
            assert actual.dtype == expected.dtype
            np.testing.assert_array_equal(actual.toarray(), expected.toarray())
        else:
            np.testing.assert_allclose(actual, expected, rtol=1e-5, atol=1e-6, strict=True)


def attempt(method, features):
    try:
        return method(features)
    except Exception as error:
        return error


def serve(model):
    methods, _ = compile_methods(model, compiles_trees=True)
    assert methods
    return {name: Served(model, name, method) for name, method in methods.items()}


def list_odd_inputs(convert, random):
    for value in ODD_VALUES:
        row = VALUES[random.integers(len(VALUES), size=1)]
        row[0, random.integers(4)] = value
        yield convert(row)
    yield from (convert(VALUES[:0]), VALUES[:1, :3], VALUES[:1, :1], VALUES[0], [], [[1, "a", 2, 3]], None)
    yield pd.DataFrame(VALUES[:1], columns=NAMES[::-1])


FORMS = {
    "array": np.array,
    "frame": lambda values: pd.DataFrame(values, columns=NAMES),
    "sparse": sparse.csr_matrix,
    "list": np.ndarray.tolist,
    "float32": lambda values: values.astype(np.float32),
}
RARE_FORMS = [pytest.param(name, marks=pytest.mark.slow) for name in ("list", "float32")]


@pytest.mark.parametrize("form", ["array", "frame", "sparse", *RARE_FORMS])
@pytest.mark.parametrize("name", [*TREE_MODELS, *OTHER_MODELS])
def test_any_input_gets_the_librarys_result_or_exception(name, form, caplog):
    random = np.random.default_rng(0)
    convert = FORMS[form]
    for served in serve(fit(name, form == "frame")).values():
        for row in random.integers(len(VALUES), size=8):
            served.check(convert(VALUES[[row]]))
        for features in list_odd_inputs(convert, random):
            served.check(features)
    assert not [record for record in caplog.records if record.levelname == "WARNING"]


@pytest.mark.parametrize("name", TREE_MODELS)
def test_trees_run_in_the_kernel_and_ties_get_the_librarys_label(name, monkeypatch):
    model = fit(name, False)
    served = serve(model)["predict"]
    batches = []
    add_up = CompiledForest.add_up
    monkeypatch.setattr(CompiledForest, "add_up", lambda *arguments: batches.append(1) or add_up(*arguments))
    labels = np.concatenate([served(row[np.newaxis]) for row in VALUES])
    np.testing.assert_allclose(labels, model.predict(VALUES), atol=1e-9)
    assert len(batches) >= len(VALUES)
    assert served.own_calls == 3


@pytest.mark.parametrize("name", OTHER_MODELS)
def test_other_models_skip_the_validation(name, monkeypatch):
    methods = serve(fit(name, True))
    served = methods.get("predict") or methods["transform"]
    row = FORMS["frame"](VALUES[:1])
    for _ in range(4):
        served.check(row)
    monkeypatch.delattr(validation, "check_array")
    served(row)
    assert served.own_calls == 3


@pytest.mark.parametrize(
    "vectorizer",
    [
        TfidfVectorizer(),
        TfidfVectorizer(ngram_range=(1, 2), sublinear_tf=True, strip_accents="unicode", stop_words="english"),
        TfidfVectorizer(analyzer="char_wb", norm="l1", use_idf=False, dtype=np.float32, max_features=9),
        CountVectorizer(binary=True),
    ],
    ids=repr,
)
def test_vectorizer_returns_the_librarys_matrix(vectorizer):
    served = serve(vectorizer.fit(TEXTS))["transform"]
    for text in [*TEXTS, "", "unknown words", "cat " * 1000]:
        served.check([text])
    assert served.own_calls == 3
    for texts in ("cat", [], [np.nan], [None], [b"cat"], pd.Series(TEXTS), np.array(TEXTS), tuple(TEXTS)):
        for _ in range(4):
            served.check(texts)
    assert served(iter(TEXTS)).shape[0] == len(TEXTS)


@pytest.mark.parametrize("output", ["default", "pandas"])
@pytest.mark.parametrize("unknown", ["ignore", "error"])
def test_separate_transform_keeps_types_names_and_index(output, unknown):
    table = pd.DataFrame(VALUES, columns=NAMES).assign(kind=LABELS.astype(str).astype(object))
    encoder = OneHotEncoder(handle_unknown=unknown, sparse_output=output == "default")
    columns = ColumnTransformer(
        [("numbers", StandardScaler(), ["a"]), ("kinds", encoder, ["kind"])], sparse_threshold=1
    )
    served = serve(columns.set_output(transform=output).fit(table))["transform"]
    rows = [table.iloc[[row]].reset_index(drop=True) for row in range(6)]
    for row in rows:
        served.check(row)
    # For DataFrames, the library stores their names in each call, so the guard finds a changed estimator.
    assert served.own_calls == {"default": 3, "pandas": len(rows)}[output]
    for row in (table[7:8], table[:0], rows[0].assign(kind="new"), rows[0].assign(kind=None), rows[0].assign(a=np.inf)):
        served.check(row)


def test_changed_estimator_or_setting_runs_in_the_library():
    scaler = StandardScaler().fit(VALUES)
    served = serve(scaler)["transform"]
    for _ in range(4):
        served.check(VALUES[:1])
    with sklearn.config_context(transform_output="pandas"):
        served.check(VALUES[:1])
    served.check(VALUES[:1] + np.inf)
    scaler.fit(VALUES + 1)
    served.check(VALUES[:1])
    assert served.own_calls == 6
    assert served.outcomes == {"sample": 3, "engine": 1, "arguments": 1, "domain": 1, "model_changed": 1}


def test_wrong_step_is_switched_off_before_it_serves():
    scaler = StandardScaler().fit(VALUES)
    served = Served(scaler, "transform", DirectMethod(lambda features: features))
    for _ in range(5):
        served.check(VALUES[:1])
    assert served.own_calls == 5
    assert served.outcomes == {"sample": 1, "switched_off": 4}


def test_only_the_parts_around_own_code_are_found():
    scaler, final = StandardScaler(), Ridge()
    own_step = FunctionTransformer(lambda values: values)
    plain = make_pipeline(StandardScaler(), Ridge())
    member = make_pipeline(StandardScaler(), Ridge())
    objects = [make_pipeline(scaler, own_step, final), scaler, own_step, final, *plain, plain, *member, member]
    assert list_outermost_estimators(objects, lambda model: model is member) == [scaler, final, plain]


@pytest.mark.parametrize(
    "change",
    [
        lambda frame: frame.iloc.__setitem__((0, 0), 9.0),
        lambda frame: frame.iloc.__setitem__((0, 2), "other"),
        lambda frame: frame.iloc.__setitem__((0, 3), "y"),
        lambda frame: frame.__setitem__("kind", frame["kind"].cat.rename_categories(["y", "x"])),
        lambda frame: frame.__setitem__("count", frame["count"].astype(np.uint64)),
        lambda frame: frame.rename(columns={"size": "width"}, inplace=True),
        lambda frame: frame.drop(index=1, inplace=True),
    ],
)
def test_folds_share_the_rows_of_a_frame_until_it_changes(change):
    frame = pd.DataFrame({"size": [1.0, 2.0], "count": [1, 2]})
    frame = frame.assign(name=pd.Series(["a", None], dtype=object), kind=pd.Categorical(["x", "y"]))
    frames, rows = FrameCache(), {"input": np.zeros(2)}
    frames.store_rows(FrameSnapshot(frame), rows)
    assert frames.find_rows(FrameSnapshot(frame)) is rows
    change(frame)
    assert frames.find_rows(FrameSnapshot(frame)) is None
