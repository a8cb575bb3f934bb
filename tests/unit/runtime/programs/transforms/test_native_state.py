"""A change within a compiled library shows before the model's next call, and reading the model is no change."""

from __future__ import annotations

import pickle

import numpy as np
import pytest

from ensemble_runtime.programs.functions.predict.state import ModelState

pytestmark = pytest.mark.lengthy

ROWS = np.random.default_rng(0).normal(size=(60, 2))
TARGETS = ROWS.sum(1)


def train(library, offset=0):
    module = pytest.importorskip(library)
    if library == "catboost":
        model = module.CatBoostRegressor(iterations=3, verbose=0, thread_count=1, allow_writing_files=False)
    elif library == "xgboost":
        model = module.XGBRegressor(n_estimators=3, n_jobs=1)
    else:
        model = module.LGBMRegressor(n_estimators=3, n_jobs=1, verbose=-1, min_child_samples=2)
    return model.fit(ROWS, TARGETS + offset)


def load_other(library, booster, folder):
    other = train(library, offset=100)
    other.save_model(str(folder / "other.json" if library == "xgboost" else folder / "other.cbm"))
    booster.load_model(str(next(folder.iterdir())))


@pytest.mark.parametrize(
    ("library", "change"),
    [
        ("catboost", lambda model, folder: load_other("catboost", model, folder)),
        ("catboost", lambda model, _: model.set_scale_and_bias(2.0, 1.0)),
        ("xgboost", lambda model, folder: load_other("xgboost", model.get_booster(), folder)),
        ("lightgbm", lambda model, _: model.booster_.set_leaf_output(0, 0, 100.0)),
    ],
)
def test_change_shows_only_in_the_model_that_has_it(library, change, tmp_path):
    model, untouched = train(library), train(library)
    before = model.predict(ROWS)
    untouched.predict(ROWS)
    state, other_state = ModelState({"fold": model}), ModelState(untouched)

    model.predict(ROWS)
    model.get_params()
    assert len(model.feature_importances_) == 2
    assert not state.has_kept_state()
    assert state.is_unchanged()

    change(model, tmp_path)
    assert not np.array_equal(model.predict(ROWS), before)
    assert not state.is_unchanged()
    assert other_state.is_unchanged()
    np.testing.assert_array_equal(pickle.loads(pickle.dumps(untouched)).predict(ROWS), before)


def test_change_during_the_first_call_is_not_taken_for_a_cache():
    model = train("catboost")
    state = ModelState(model)
    model.set_scale_and_bias(2.0, 1.0)  # as another thread may do
    state.has_kept_state()
    assert not state.is_unchanged()
