"""A saved ensemble in a running server: its errors, its check at the start, and the other kinds of members."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pandas as pd
import pytest
import requests
from sklearn.linear_model import LinearRegression

import ensemblectl
from ensemble_runtime.errors import EnsembleError
from ensemblectl import Ensemble
from ensemblectl.running.local.serving import find_free_port
from support.saving import assert_serves

MODEL = LinearRegression().fit([[0.0], [1.0]], [0.0, 2.0])
TABLE = pd.DataFrame({"count": [1, 2, 4], "word": ["a", "b", "c"]})


def test_exception_fails_only_its_request_and_the_log_has_the_traceback(tmp_path):
    def look_up(frame):
        lengths = frame.word.map(lambda word: {"a": 1, "b": 2, "c": 3}[word])
        return (lengths + frame["count"].fillna(0)).to_numpy(float)[:, None]

    def describe(outputs, frame):
        return {"value": outputs["m"], "count": frame["count"].map(str)}

    report = ensemblectl.save(
        tmp_path / "words", {"m": (MODEL, look_up)}, describe, data=TABLE, batched=True, verify=False
    )
    port = find_free_port("127.0.0.1")
    log = tmp_path / "log"
    command = [sys.executable, "-m", "ensemblectl", "up", report.manifest, "--port", str(port)]

    def post(record):
        return requests.post(
            f"http://127.0.0.1:{port}/v1/models/words:predict", json={"instances": [record]}, timeout=60
        )

    with log.open("w") as file, subprocess.Popen(command, stdout=file, stderr=file) as server:
        try:
            while f":{port}" not in log.read_text():
                assert server.poll() is None, log.read_text()
                time.sleep(0.05)
            records = [{"count": None if row == 5 else row, "word": "z" if row == 9 else "b"} for row in range(16)]
            with ThreadPoolExecutor(len(records)) as pool:
                responses = list(pool.map(post, records))
        finally:
            server.terminate()

    failed = responses.pop(9)
    assert failed.status_code == 500
    assert "function 'look_up' raised KeyError" in log.read_text()
    assert "KeyError" not in failed.text
    # One request's null must not turn the integers of the others into floats.
    counts = ["nan" if row == 5 else str(row) for row in range(16) if row != 9]
    assert [response.json()["predictions"][0]["count"] for response in responses] == counts
    assert responses[3].json()["predictions"][0]["value"] == pytest.approx(10)
    assert "lengths = frame.word.map(lambda word" in log.read_text()


def test_save_and_each_new_replica_reject_results_that_differ(tmp_path, capfd):
    def add_process_id(outputs, item):
        return outputs["m"] + os.getpid()

    members = {"m": (MODEL, lambda item: np.array([[item["count"]]], float))}
    with pytest.raises(EnsembleError, match="function 'combine' differs from plain Python: 'prediction'"):
        ensemblectl.save(tmp_path / "saved", members, add_process_id, data=TABLE)
    assert not (tmp_path / "saved").exists()

    report = ensemblectl.save(tmp_path / "saved", members, add_process_id, data=TABLE, verify=False)
    with pytest.raises(EnsembleError, match="code 79"):
        Ensemble.load(report.manifest)
    assert "function 'combine' does not match the samples" in capfd.readouterr().err


@pytest.mark.slow
def test_keras_model_and_a_module_that_cannot_be_exported(tmp_path, monkeypatch):
    monkeypatch.setenv("KERAS_BACKEND", "torch")
    import keras
    import torch

    class Branching(torch.nn.Module):
        def forward(self, rows):
            return torch.from_numpy(np.sort(rows.numpy(), axis=1)[:, :2].copy())

    network = keras.Sequential([keras.Input((3,)), keras.layers.Dropout(0.5), keras.layers.Dense(2)])
    random = np.random.default_rng(0)
    records = [{"x": row} for row in random.normal(size=(12, 3))]
    members = {"keras": network, "numpy": Branching()}
    report = ensemblectl.save(tmp_path / "mixed", members, data=records[:4], rule="Median", verify=False)
    assert report.formats == {"keras": "ONNX", "numpy": "Python"}

    def plain(item):
        return (network.predict(item["x"][None], verbose=0)[0] + np.sort(item["x"])[:2]) / 2

    assert_serves(report.manifest, records[4:], plain)
