"""Members that compute gradients, get no rows for some records, or come from other libraries."""

from __future__ import annotations

import zipfile

import numpy as np
import onnx
import onnxruntime
import pandas as pd
import torch
from sklearn.base import BaseEstimator
from torch import nn

import ensemblectl
from ensemble_runtime.programs.functions.pickled.archive import read_archive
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


def test_callable_captures_torchscript_and_a_session_of_onnx_runtime(tmp_path):
    graph = "net (float[n,3] x) => (float[n,3] y) { y = Neg(x) }"
    onnx.save(onnx.parser.parse_model(f'<ir_version: 8, opset_import: ["": 17]> {graph}'), tmp_path / "net.onnx")
    session = onnxruntime.InferenceSession(tmp_path / "net.onnx")
    scripted = torch.jit.script(nn.Linear(3, 2))

    def run_both(rows):
        (negated,) = session.run(None, {"x": rows})
        return scripted(torch.from_numpy(negated)).detach().numpy()

    ensemblectl.save(tmp_path / "saved", {"m": run_both}, data=[{"x": np.float32([1, 2, 3])}], verify=False)
    (tmp_path / "net.onnx").unlink()

    _, objects = read_archive(zipfile.Path(tmp_path / "saved/members/m.zip"), threads=1)
    rows = np.float32([[4, -5, 6]])
    np.testing.assert_array_equal(objects["model"](rows), run_both(rows))
