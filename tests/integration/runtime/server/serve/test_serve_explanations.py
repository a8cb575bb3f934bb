"""The limits of explanations, their errors, and their versions, in a running server."""

from __future__ import annotations

import hashlib
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import requests

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.rollouts.updates import Update, Version
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.server.gateway.explain.explainer import MAX_REQUESTS
from support.shapley import write_background

BACKGROUND = np.random.default_rng(0).normal(size=(100, 4)).astype(np.float32)
RECORD = [1.0, 2.0, 3.0, 4.0]
MODEL = """
import pathlib, time
import numpy as np

class Model:
    inputs = {{"x": ("FP32", [4])}}
    outputs = {{"y": ("FP32", [1])}}

    def load(self, *arguments):
        pass

    def predict(self, inputs):
        x = inputs["x"]
        gate = pathlib.Path({gate!r})
        while gate.exists() and (x[:, 0] == {held}).any():
            gate.with_suffix(".entered").touch()
            time.sleep(0.01)
        for row in x[(x[:, 0] == 13) & (x[:, 1] != 2)]:
            raise ValueError(f"cannot handle {{row[1]:.3f}}")
        return {{"y": {factor} * x.sum(axis=1, keepdims=True)}}
"""


@pytest.fixture
def configure(config, tmp_path):
    """Return a function that configures one member, which stops at a background row while the file `gate` exists."""

    def build(factor=1):
        file = tmp_path / f"model{factor}.py"
        file.write_text(MODEL.format(gate=str(tmp_path / "gate"), held=repr(float(BACKGROUND[50, 0])), factor=factor))
        model = {"uri": file.as_uri(), "sha256": hashlib.sha256(file.read_bytes()).hexdigest(), "format": "Python"}
        return config | {
            "members": [{"name": "m0", "model": model | {"className": "Model", "allowCode": True}}],
            "cells": [{"device": "cpu", "member": "m0", "batchSize": 64}],
            "outputs": [{"name": "y", "datatype": "FP32", "shape": [1], "kind": "Regression"}],
            "explanation": write_background(tmp_path, config["inputs"], x=BACKGROUND),
            "serving": {"timeoutMs": 100_000, "memberTimeoutMs": 100_000},
        }

    return build


def explain(server, records, timeout=120, **fields):
    url = f"http://{server.address()}/v1/models/ensemble:explain"
    return requests.post(url, json={"instances": records, **fields}, timeout=timeout)


def read_values(response):
    assert response.status_code == 200, response.text
    return np.array([list(each["values"].values()) for each in response.json()["explanations"]])


def read_pending(server):
    return requests.get(f"http://{server.address()}/v2/ensemble/load", timeout=60).json()["pending"]


def test_limits_and_errors(serve, configure, tmp_path):
    server = serve(configure())

    too_many = explain(server, [RECORD] * 400)
    assert too_many.status_code == 413 and "at most 373" in too_many.text

    failed = explain(server, [RECORD, [13, 2, 3, 4]])
    assert failed.status_code in (400, 500) and failed.json()["error"].startswith("record 1: ")
    assert "cannot handle" not in failed.text and "cannot handle" in server.log.read_text()

    not_finite = explain(server, [[None, 2, 3, 4]])
    assert not_finite.status_code == 400 and "not finite" in not_finite.text

    (tmp_path / "gate").touch()
    late = explain(server, [RECORD], parameters={"timeout": 200_000})
    assert late.status_code == 504 and "0 of 1 explanations" in late.text
    with pytest.raises(requests.Timeout):
        explain(server, [RECORD], timeout=0.2)
    server.until(
        lambda: any("canceled" in x and n for x, n in server.metric("ensemble_inference_request_failure_total").items())
    )

    with ThreadPoolExecutor(MAX_REQUESTS + 1) as pool:
        waiting = [pool.submit(explain, server, [RECORD]) for _ in range(MAX_REQUESTS + 1)]
        (rejected,) = server.until(lambda: [each.result() for each in waiting if each.done()])
        (tmp_path / "gate").unlink()
    assert rejected.status_code == 503 and "Retry-After" in rejected.headers
    assert [each.result().status_code for each in waiting].count(200) == MAX_REQUESTS

    server.until(lambda: read_pending(server) == 0)
    assert sum(server.metric("ensemble_explanations_total").values()) == MAX_REQUESTS
    assert sum(server.metric("ensemble_inference_count_total").values()) == 0


def test_overload_finishes_the_oldest_request_and_skips_those_without_time(serve, configure, tmp_path):
    server = serve(configure())
    (tmp_path / "gate").touch()

    with ThreadPoolExecutor(MAX_REQUESTS + 1) as pool:
        oldest = pool.submit(explain, server, [RECORD] * 2)
        server.until((tmp_path / "gate.entered").exists)
        waiting = [pool.submit(explain, server, [RECORD] * 100) for _ in range(MAX_REQUESTS)]
        server.until(lambda: any(each.done() for each in waiting))  # one is too many, so the others have arrived
        time.sleep(2)  # at a second for each record, they need more than their 100 seconds
        (tmp_path / "gate").unlink()

    assert len(read_values(oldest.result())) == 2
    # The last one delays nobody, so it is tried.
    assert Counter(each.result().status_code for each in waiting) == {503: 1, 504: MAX_REQUESTS - 2, 200: 1}


def test_one_version_explains_all_records_of_a_request(serve, configure, tmp_path):
    file = tmp_path / "update.json"

    def write_update(version, factor):
        update = Update(current=Version.of(RuntimeConfig(**configure(factor)), version))
        file.with_suffix(".new").write_text(update.model_dump_json(by_alias=True))
        file.with_suffix(".new").rename(file)

    def read_current():
        statistics = requests.get(f"http://{server.address()}/v2/models/stats", timeout=60).json()
        return statistics["model_stats"][0]["update"]["current"]

    write_update("old", 1)
    server = serve(configure(), "--updates", str(file))
    exact = RECORD - BACKGROUND.mean(axis=0)

    with ThreadPoolExecutor(4) as pool:
        running = [pool.submit(explain, server, [RECORD] * 150) for _ in range(4)]
        server.until(lambda: read_pending(server))
        write_update("new", 10)
        server.until(lambda: read_current() == "new")

    for response in (each.result() for each in running):
        factor = {"old": 1, "new": 10}[response.json()["parameters"]["revision"]]
        np.testing.assert_allclose(read_values(response), np.tile(factor * exact, (150, 1)), atol=1e-3)
    np.testing.assert_allclose(read_values(explain(server, [RECORD])), [10 * exact], atol=1e-3)


def test_replicas_agree(serve, configure):
    servers = [serve(configure()), serve(configure())]

    first, second = (explain(server, [RECORD]).json() for server in servers)

    assert first == second and first["explanations"][0]["values"].keys() == {"x_0", "x_1", "x_2", "x_3"}


def test_server_does_not_start_with_the_background_of_other_columns(serve, configure):
    config = configure()
    config["inputs"] = [config["inputs"][0] | {"columns": ["a", "b", "c", "d"]}]

    server = serve(config)

    assert server.process.wait(120) == ManifestError.exit_code
    assert "lacks the column 'a'" in server.log.read_text()
