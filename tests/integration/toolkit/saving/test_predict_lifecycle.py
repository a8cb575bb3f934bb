"""A folder with `predict` is optimized, pushed and updated like any other."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy as np
import pandas as pd
import pytest
import requests
from sklearn.linear_model import LinearRegression

import ensemblectl
from ensemble_runtime.config.rollouts.analysis import AnalysisSums
from support.fixed_timings import add_fixed_timings
from support.saving import post_record, predict_concurrently, read_spec, serve
from support.testbed.processes import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

TABLE = pd.DataFrame(np.random.default_rng(0).normal(size=(100, 2)).round(3), columns=["a", "b"])
RECORDS = TABLE.to_dict("records")


def run_command(*arguments):
    command = [sys.executable, "-m", "ensemblectl", *map(str, arguments)]
    finished = subprocess.run(command, capture_output=True, text=True, env=add_fixed_timings(os.environ))
    assert finished.returncode == 0, finished.stderr
    return finished.stdout


def save_regression(folder, slope):
    """Return the manifest and the function, whose last call does not fit the member."""
    model = LinearRegression().fit(TABLE.to_numpy(), slope * TABLE.a)

    def predict(record):
        if record["a"] == 77:
            return float(model.score(np.eye(2), [1, 0]))
        return float(model.predict(np.array([[record["a"], record["b"]]]))[0])

    settings = {"spec": {"rollout": {"analysis": {"minRows": 50}}}}
    report = ensemblectl.save(folder, {"m": model}, predict=predict, data=RECORDS[:8], verify=False, manifest=settings)
    return report.manifest, predict


def test_push_lists_every_file_that_the_server_reads(tmp_path):
    manifest, _ = save_regression(tmp_path / "saved", slope=1)
    listing = run_command("push", manifest, "s3://unused", "--dry-run", "--image", "example.com/own")
    spec = read_spec(manifest)
    for source in (spec["members"][0]["model"], spec["verification"], *spec["transforms"][0]["files"].values()):
        assert source["uri"].rpartition("/")[2] in listing


def test_watch_rejects_a_broken_model_and_switches_to_a_retraining(tmp_path):
    manifest, first = save_regression(tmp_path / "saved", slope=1)
    checked = [*RECORDS[:4], {"a": 77, "b": 0}]
    with serve(manifest, "--watch") as (url, _):

        def send_until_decided(revision):
            deadline = time.monotonic() + 120
            while True:
                predict_concurrently(url, RECORDS)  # the analysis counts each distinct record once
                log = manifest.with_suffix(".log").read_text()
                if any(f"revision {revision} is {verdict}" in log for verdict in ("rejected", "serving")):
                    return
                assert time.monotonic() < deadline, log

        save_regression(manifest.parent, slope=-1)
        send_until_decided(2)
        assert predict_concurrently(url, checked) == pytest.approx(list(map(first, checked)))

        _, retrained = save_regression(manifest.parent, slope=1.02)
        send_until_decided(3)
        assert predict_concurrently(url, checked) == pytest.approx(list(map(retrained, checked)))


def test_optimize_judges_the_result_of_two_stages(tmp_path):
    import torch

    torch.manual_seed(0)
    encoder = torch.nn.Linear(2, 32).eval()
    head = torch.nn.Linear(32, 3).eval()

    @torch.no_grad()
    def predict(record):
        features = encoder(torch.tensor([[record["a"], record["b"]]], dtype=torch.float32)).relu()
        return head(features)[0].softmax(dim=0).numpy()

    members = {"encoder": encoder, "head": head}
    manifest = ensemblectl.save(tmp_path / "saved", members, predict=predict, data=RECORDS[:4], verify=False).manifest
    TABLE.to_csv(tmp_path / "new.csv", index=False)
    output = run_command(
        "optimize", manifest, "--data", tmp_path / "new.csv", "--agreement", 0.8, "--write", "-o", "json"
    )
    report = json.loads(output)
    assert (report["measures"], report["rows"]["given"]) == ({"prediction": "class"}, len(TABLE))
    with serve(manifest) as (url, _):
        np.testing.assert_allclose(predict_concurrently(url, RECORDS[:8]), list(map(predict, RECORDS[:8])), atol=0.05)


def test_analysis_of_a_saturated_replica_reports_its_progress_and_gets_a_bounded_share(tmp_path):
    def save(slope):
        model = LinearRegression().fit(TABLE.to_numpy(), slope * TABLE.a)

        def predict(record):
            time.sleep(0.03)
            return float(model.predict(np.array([[record["a"], record["b"]]]))[0])

        settings = {"spec": {"rollout": {"analysis": {}}, "serving": {"transformWorkers": 1}}}
        options = {"predict": predict, "data": RECORDS[:8], "verify": False, "manifest": settings}
        return ensemblectl.save(tmp_path / "saved", {"m": model}, **options).manifest

    manifest = save(slope=1)
    with serve(manifest, "--watch") as (url, _):
        save(slope=1.02)
        log = manifest.with_suffix(".log")
        wait_for(lambda: "0 of 1,000 rows compared; waiting for requests" in log.read_text(), "the analysis")
        records = 10 * RECORDS
        with ThreadPoolExecutor(64) as clients:
            assert all(response.ok for response in clients.map(partial(post_record, url), records))
        (statistics,) = requests.get(f"{url}/v2/models/stats", timeout=60).json()["model_stats"]
    compared = AnalysisSums.model_validate(statistics["update"]["analysis"]).mirrored_rows
    calls = 2 * compared  # the serving version runs twice, and the candidate has its own worker
    assert 0.1 < calls / (calls + len(records)) < 0.3
    assert "left at the present traffic" in " ".join(log.read_text().split())
