"""Members that compute gradients, get no rows for some records, or are estimators of other libraries."""

from __future__ import annotations

import numpy as np
import pandas as pd
import torch
from sklearn.base import BaseEstimator
from torch import nn

import ensemblectl
from support.saving import assert_serves


class Potential(nn.Module):
    def __init__(self):
        super().__init__()
        self.energy = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1))

    def forward(self, positions):
        (gradients,) = torch.autograd.grad(self.energy(positions).sum(), positions)
        return -gradients


def test_module_computes_gradients_for_any_number_of_rows(tmp_path):
    torch.manual_seed(0)
    network = Potential().eval()

    def place_atoms(record):
        return torch.linspace(0, 1, 3 * len(record["formula"].strip("?"))).reshape(-1, 3).requires_grad_()

    def add_forces(outputs, _):
        return {"force": outputs["potential"].sum(0), "atoms": len(outputs["potential"])}

    def predict(record):
        return add_forces({"potential": network(place_atoms(record)).numpy()}, record)

    sample = [{"formula": "HOH"}, {"formula": "CO"}]
    report = ensemblectl.save(tmp_path, {"potential": (network, place_atoms)}, add_forces, data=sample, verify=False)

    assert [warning for warning in report.warnings if "computes gradients" in warning]
    assert_serves(report.manifest, [{"formula": "CHHHH"}, {"formula": "?"}], predict)


class Doubler(BaseEstimator):
    def predict(self, rows):
        return 2 * np.asarray(rows)[:, 0]


def test_estimators_that_the_format_sklearn_does_not_hold_become_python_members(tmp_path, monkeypatch):
    # As for the class of an installed library, the pickle then names no module of scikit-learn.
    monkeypatch.setattr("cloudpickle.register_pickle_by_value", lambda module: None)
    monkeypatch.setattr("cloudpickle.unregister_pickle_by_value", lambda module: None)
    with_network = Doubler()
    with_network.network_ = nn.Identity()

    members = {"plain": Doubler(), "network": with_network}
    report = ensemblectl.save(tmp_path, members, data=pd.DataFrame({"x": [2.5, 4.5, 7.5]}), verify=False)

    assert report.formats == {"plain": "Python", "network": "Python"}
