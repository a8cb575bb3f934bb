"""A private attribute that a library lacks costs a feature, and does not crash `save`."""

import pickle

import pandas
import pytest
from sklearn.preprocessing import StandardScaler

from ensemblectl.saving.packing.pickling import pickle_estimator

pytestmark = pytest.mark.lengthy


def test_estimator_is_pickled_without_the_settings(monkeypatch):
    scaler = StandardScaler().fit([[1.0], [3.0]])
    monkeypatch.delattr(pandas._config.config, "_registered_options")
    monkeypatch.delattr("sklearn.utils._set_output._SetOutputMixin")

    with pytest.warns(UserWarning, match="settings of this version of pandas"):
        pickled = pickle_estimator(scaler)

    assert pickle.loads(pickled.content).mean_ == [2]
