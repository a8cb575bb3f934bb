"""A job gets as much profiling and autotuning as it can repay."""

from __future__ import annotations

import joblib
import numpy as np
import pytest
from sklearn.linear_model import Ridge
from typer.testing import CliRunner

from ensemble_runtime.config.capacity.batch_sizes import Tuning
from ensemblectl.cli.main import app
from ensemblectl.running.local.offline_plans import plan_known_job, plan_open_job
from ensemblectl.running.local.private_server import read_offline_manifest

ROWS = np.random.default_rng(0).normal(size=(20, 2))
MANIFEST = """
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata: {name: small}
spec:
  members: [{name: m, model: {uri: "file://./m.joblib", format: SKLearn, allowPickle: true}, batchSizes: [8]}]
  inputs: [{name: x, datatype: FP64, shape: [2]}]
  outputs: [{name: prediction, datatype: FP64, shape: []}]
  combination: {predictions: Values}
  devices: {kinds: [CPU]}
"""


@pytest.fixture
def manifest(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    joblib.dump(Ridge().fit(ROWS, ROWS[:, 0]), "m.joblib")
    (tmp_path / "ensemble.yaml").write_text(MANIFEST)
    return tmp_path / "ensemble.yaml"


def test_only_a_long_job_measures_full_profiles(manifest):
    np.save("rows.npy", ROWS)
    scored = CliRunner().invoke(app, ["score", str(manifest), "--data", "rows.npy", "--out", "out"])
    assert scored.exit_code == 0, scored.output
    offline = read_offline_manifest(manifest)

    after_short_job = plan_open_job(offline, [])
    long_job = plan_known_job(offline, [], rows=10**12)
    short_job = plan_known_job(offline, [], rows=1)

    assert after_short_job.prepared.is_provisional
    assert after_short_job.tuning is Tuning.ON_DEMAND
    assert not long_job.prepared.is_provisional
    assert long_job.tuning is Tuning.BEFORE_SERVING
    assert not short_job.prepared.is_provisional  # it uses the cached profiles
    assert short_job.tuning is Tuning.ON_DEMAND
    assert len(short_job.plan.devices) == 1
