"""`save` and the guards of a server draw the same line between rounding and a dependence on other rows."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest
from sklearn.linear_model import LinearRegression

import ensemblectl
from ensemble_runtime.programs.functions.transform import RecordFailure
from ensemble_runtime.programs.transforms.registry import fetch_transform_files, load_chain
from ensemble_runtime.programs.transforms.worker_interface import Members, RunContext
from ensemblectl.saving.errors import DependenceError
from ensemblectl.util.manifests.files import read_manifest

VALUES = [1000.0, 1001.0, 1002.0, 1003.0]
MODEL = LinearRegression().fit([[0.0], [1.0]], [0.0, 2.0])
ROUNDING = 0.005
DEPENDENCE = 0.02
"""The line is at about 0.01, which is 0.001% of a value."""


def shift_among_others(frame):
    """The record's own `shift` is added only in a batch with other values, so a sample without one hides that."""
    return (frame.x + frame["shift"].clip(0, DEPENDENCE) * (frame.x.nunique() > 1)).to_numpy()


def make_table(shift):
    return pd.DataFrame({"x": VALUES, "shift": shift})


def save_preprocessing(folder, shift):
    members = {"m": (MODEL, lambda frame: shift_among_others(frame)[:, np.newaxis])}
    return ensemblectl.save(folder, members, data=make_table(shift), batched=True, verify=False)


def save_predict(folder, shift):
    return ensemblectl.save(folder, {}, predict=shift_among_others, data=make_table(shift), batched=True, verify=False)


class ConstantMembers(Members):
    """The guard of the preprocessing does not look at the members' outputs."""

    def __init__(self, outputs):
        self._outputs = outputs

    def predict(self, call):
        return {spec.name: np.zeros(len(call.owners), np.float32) for spec in self._outputs}


def is_rejected_by_save(folder, shift):
    try:
        save_preprocessing(folder, shift)
    except DependenceError:
        return True
    return False


def is_found_by_guard(report, shift):
    """Run one request for each record in a shared call, as a transform worker does."""
    spec = read_manifest(report.manifest).ensemble.spec
    transform = load_chain(spec, fetch_transform_files(spec, report.manifest.parent / "cache")).transforms[0]
    requests = [[transform.read_tensors({"numbers": np.array([x, shift])})] for x in VALUES]
    dependent = []
    members = ConstantMembers(transform.context.parts.outputs)
    context = RunContext(frozenset(), members, stop_merging=dependent.append, writes_json=True)
    outcomes = list(transform.run_requests(requests, context))
    assert not [outcome for outcome in outcomes if isinstance(outcome, RecordFailure)]
    return bool(dependent)


@pytest.mark.parametrize(("shift", "is_dependent"), [(ROUNDING, False), (DEPENDENCE, True)])
def test_borderline_function_gets_one_verdict(tmp_path, shift, is_dependent):
    verdicts = {
        "save": is_rejected_by_save(tmp_path / "seen", shift),
        "preprocessing": is_found_by_guard(save_preprocessing(tmp_path / "preprocessing", 0.0), shift),
        "predict": is_found_by_guard(save_predict(tmp_path / "predict", 0.0), shift),
    }
    assert verdicts == dict.fromkeys(verdicts, is_dependent)
