"""The thread pools of a bound process, and the thread counts that estimators keep from their training."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import numpy as np
import pytest

from ensemble_runtime.models.devices.estimator_threads import limit_estimator_threads

ROWS = np.random.default_rng(0).normal(size=(60, 3))
PROGRAM = """
import json, sys
from concurrent.futures import ThreadPoolExecutor
from ensemble_runtime.models.devices.threads import limit_threads

if sys.argv[1] == "before":
    limit_threads(1)
import cv2, joblib, sklearn.ensemble, threadpoolctl, torch
if sys.argv[1] == "after":
    cv2.setNumThreads(2)
    limit_threads(1)

def read_sizes():
    sizes = {pool["filepath"]: pool["num_threads"] for pool in threadpoolctl.threadpool_info()}
    return sizes | {"cv2": cv2.getNumThreads(), "joblib": joblib.cpu_count(), "torch": torch.get_num_threads()}

print(json.dumps([read_sizes(), ThreadPoolExecutor().submit(read_sizes).result()]))
"""


@pytest.mark.lengthy
@pytest.mark.parametrize("order", ["before", "after"])
def test_pools_are_limited_in_every_thread_before_and_after_the_imports(order):
    environment = os.environ | {"OMP_NUM_THREADS": "2", "OPENBLAS_NUM_THREADS": "2"}

    output = subprocess.check_output([sys.executable, "-c", PROGRAM, order], env=environment)

    for sizes in json.loads(output):
        assert any("gomp" in name for name in sizes)
        assert any("blas" in name for name in sizes)
        assert sizes == dict.fromkeys(sizes, 1)


@pytest.mark.lengthy
def test_nested_estimators_are_limited_and_predict_as_before():
    from lightgbm import LGBMRegressor
    from sklearn.ensemble import RandomForestRegressor, VotingRegressor
    from xgboost import XGBRegressor

    voter = VotingRegressor(
        [
            ("forest", RandomForestRegressor(3, n_jobs=2)),
            ("lightgbm", LGBMRegressor(n_estimators=2, num_threads=2, verbose=-1)),
            ("xgboost", XGBRegressor(n_estimators=2, n_jobs=2)),
        ]
    ).fit(ROWS, ROWS[:, 0])
    expected = voter.predict(ROWS)

    def predict(rows):
        return voter.predict(rows)

    limit_estimator_threads({"functions": np.array([predict])}, 1)

    forest, lightgbm, xgboost = voter.estimators_
    assert forest.n_jobs == 1
    assert lightgbm.get_params()["num_threads"] == lightgbm.n_jobs == 1
    assert json.loads(xgboost.get_booster().save_config())["learner"]["generic_param"]["nthread"] == "1"
    np.testing.assert_allclose(predict(ROWS), expected)


def test_object_that_is_no_estimator_keeps_its_attribute():
    class Splitter:
        def __init__(self):
            self.n_jobs = 4
            self.cycle = self

    splitter = Splitter()

    limit_estimator_threads(splitter, 1)

    assert splitter.n_jobs == 4
