"""Forests within other estimators get an engine at once, and keep their library's results."""

from __future__ import annotations

import joblib
import numpy as np
import pytest
from sklearn import ensemble
from sklearn.calibration import CalibratedClassifierCV
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from ensemble_runtime.backends.trees.sklearn import describe_estimator
from ensemble_runtime.config import Datatype, Member, ModelSource, TensorSpec
from ensemble_runtime.engines.tuning_cache import MemoryStore, TuningCache
from ensemble_runtime.members.loader import load_member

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
    assert cache.list_active() == ["trees.cpu.nested"]


def test_subclass_of_a_forest_keeps_its_own_code():
    model = stack(ShiftedForest(5, random_state=0)).fit(ROWS, AMOUNTS)

    assert describe_estimator(model, 1).nested_forests is None
