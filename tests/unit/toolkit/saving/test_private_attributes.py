"""A private attribute that a library lacks costs a feature, and does not crash `save`."""

import pickle
import runpy
from importlib.util import find_spec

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


def test_torch_code_runs_without_the_stack_of_modes_and_torchscript(monkeypatch):
    import torch

    layer = torch.nn.Linear(2, 1)
    expected = layer(torch.ones(1, 2))
    monkeypatch.delattr(torch.overrides, "_get_current_function_mode_stack")
    monkeypatch.delattr(torch, "ScriptMethod")
    patches = runpy.run_path(find_spec("ensemble_runtime.models.devices.torch_patches").origin)

    class Mode(patches["PatchingMode"]):
        def __torch_function__(self, operator, types, args=(), kwargs=None):
            return operator(*args, **(kwargs or {}))

    with Mode("cpu"):
        assert torch.nn.DataParallel(layer)(torch.ones(1, 2)) == expected
