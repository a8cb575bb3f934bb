"""The analysis of candidates on live traffic, in a real runtime."""

from __future__ import annotations

import json
import os
import signal
import urllib.request
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.rollouts.analysis import SCALE_ROWS, Analysis, AnalysisState, AnalysisSums, Verdict, judge
from ensemble_runtime.config.rollouts.updates import Update, UpdateState, Version
from support.classifiers import MATRIX, ROWS, classify, infer, send_traffic, write_classifier
from support.sample_transforms import declare

ANALYSIS = Analysis(min_rows=400, min_agreement=0.9, max_slowdown=3)
PERMUTED = np.roll(MATRIX, 1, axis=1)


def write_python_classifier(path: Path, matrix: np.ndarray = MATRIX, defect: str = "") -> Path:
    """Write a token classifier that runs the statement `defect` on the rows that trigger defects."""
    path.write_text(f"""
import os, time, numpy as np
class Classifier:
    inputs = {{"x": ("FP32", [-1, 4])}}
    outputs = {{"y": ("FP32", [-1, 3])}}
    def load(self, context): pass
    def predict(self, inputs):
        if (inputs["x"] == 5000).any(): {defect or "pass"}
        scores = np.exp(inputs["x"] @ np.float32({matrix.tolist()}))
        return {{"y": scores / scores.sum(axis=-1, keepdims=True)}}
""")
    return path


class Runtime:
    """Serves the members `heavy` and `light`, which both compute `classify`."""

    def __init__(
        self, serve: Callable[..., Any], config: dict[str, Any], folder: Path, *, python: bool = False
    ) -> None:
        self._folder, self._file = folder, folder / "update.json"
        self._write_model, self._suffix = (write_python_classifier, "py") if python else (write_classifier, "onnx")
        path = self._write_model(folder / f"first.{self._suffix}")
        model = {"uri": path.as_uri(), "format": "ONNX", "sha256": sha256(path.read_bytes()).hexdigest()}
        model |= {"format": "Python", "className": "Classifier", "allowCode": True} if python else {}
        for tensor in (*config["inputs"], *config["outputs"]) if python else ():
            tensor |= {"shape": [-1, *tensor["shape"]], "maxLength": 8}
        weights = {"heavy": 0.99, "light": 0.01}
        config |= {
            "members": [{"name": name, "model": model, "weight": weight} for name, weight in weights.items()],
            "cells": [{"device": "cpu", "member": name, "batchSize": 64} for name in weights],
        }
        self._current = Version.of(RuntimeConfig.model_validate(config), "first")
        self._write(Update(current=self._current))
        self.server = serve(config, "--updates", str(self._file))
        self.url = f"http://{self.server.address()}"

    def propose(self, name: str, member: str, matrix: np.ndarray, defect: str = "") -> None:
        path = self._write_model(self._folder / f"{name}.{self._suffix}", matrix, defect)
        source = {"uri": path.as_uri(), "sha256": sha256(path.read_bytes()).hexdigest()}
        members = self._current.members | {member: self._current.members[member].model_copy(update=source)}
        candidate = self._current.model_copy(update={"id": name, "members": members})
        self._write(Update(current=self._current, candidate=candidate, analysis=ANALYSIS))

    def read_statistics(self) -> dict[str, Any]:
        with urllib.request.urlopen(f"{self.url}/v2/models/stats", timeout=60) as response:
            return json.load(response)["model_stats"][0]

    def read_sums(self, name: str) -> AnalysisSums:
        state = UpdateState.model_validate(self.read_statistics()["update"])
        assert not (state.candidate == name and state.reason)
        return (state.candidate == name and state.analysis) or AnalysisSums()

    def decide(self, name: str) -> Verdict:
        def read_final_verdict() -> Verdict | None:
            verdict = judge(ANALYSIS, self.read_sums(name))
            return None if verdict.outcome is AnalysisState.UNDECIDED else verdict

        return self.server.until(read_final_verdict)

    def _write(self, update: Update) -> None:
        self._file.with_suffix(".new").write_text(update.model_dump_json(by_alias=True))
        self._file.with_suffix(".new").replace(self._file)


def assert_only_first_version_served(responses: list[tuple[np.ndarray, str, np.ndarray]]) -> None:
    rows, revisions, outputs = zip(*responses, strict=True)
    assert set(revisions) == {"first"}
    expected = classify(np.concatenate(rows, axis=None).reshape(-1, 4))
    np.testing.assert_allclose(np.concatenate(outputs, axis=None), expected.ravel(), atol=1e-5)


def test_only_a_good_candidate_passes_and_clients_see_none(serve: Any, config: dict[str, Any], tmp_path: Path) -> None:
    config |= {"combination": {"rule": "WeightedMean"}, "serving": {"gateways": 2}}
    runtime = Runtime(serve, config, tmp_path)
    candidates = {
        "permuted": ("heavy", PERMUTED, "", "LowAgreement"),
        "permuted-light": ("light", PERMUTED, "", "LowMemberAgreement"),
        "nan": ("light", MATRIX, "nan", "CandidateError"),
        "error": ("light", MATRIX, "error", "CandidateError"),
        "slow": ("light", MATRIX, "slow", "TooSlow"),
        "retrained": ("heavy", MATRIX + 0.05 * np.eye(4, 3), "", "ChecksPassed"),
    }
    with send_traffic(runtime.url) as responses:
        for name, (member, matrix, defect, reason) in candidates.items():
            runtime.propose(name, member, matrix, defect)
            verdict = runtime.decide(name)
            assert verdict.reason == reason, (name, verdict)
    assert_only_first_version_served(responses)
    assert runtime.read_statistics()["inference_count"] == 32 * len(responses)


@pytest.mark.slow
def test_the_rows_of_a_transform_are_analyzed(serve: Any, config: dict[str, Any], tmp_path: Path) -> None:
    config |= {"combination": {"rule": "WeightedMean"}, "transforms": [declare("Repeat")]}
    runtime = Runtime(serve, config, tmp_path)
    with send_traffic(runtime.url) as responses:
        runtime.propose("permuted", "heavy", PERMUTED)
        verdict = runtime.decide("permuted")
    # The first 128 results only set the scale of their values, so the member's rows decide long before them.
    assert (verdict.outcome, verdict.reason) == (AnalysisState.FAILED, "LowMemberAgreement")
    assert "'heavy'" in verdict.message
    assert_only_first_version_served(responses)


@pytest.mark.slow
def test_concurrent_items_are_compared_with_their_own_rows(serve: Any, config: dict[str, Any], tmp_path: Path) -> None:
    config |= {"combination": {"rule": "WeightedMean"}, "transforms": [declare("Repeat")]}
    runtime = Runtime(serve, config, tmp_path)
    runtime.propose("almost-equal", "heavy", 1.00001 * MATRIX)
    runtime.server.until(lambda: runtime.read_statistics()["update"].get("phase") == "Ready")
    responses = []
    for rows in ROWS[:160].reshape(5, 32, 4):
        responses.append((rows, *infer(runtime.url, rows)))
        # A timing covers 16 items.
        runtime.server.until(lambda: runtime.read_sums("almost-equal").timings.total == 2 * len(responses))

    sums = runtime.read_sums("almost-equal")
    assert sums.rows.passed == sums.rows.total == 160 - SCALE_ROWS
    assert sums.members["heavy"].passed == sums.members["heavy"].total == 160
    assert_only_first_version_served(responses)


@pytest.mark.slow
def test_cascade_is_analyzed_without_counting_mirrored_rows(serve: Any, config: dict[str, Any], tmp_path: Path) -> None:
    cascade = {"agreement": 0.9, "stages": [["light"]], "thresholds": [0.3], "audit": 0}
    runtime = Runtime(serve, config | {"combination": {"rule": "WeightedMean", "cascade": cascade}}, tmp_path)
    with send_traffic(runtime.url) as responses:
        runtime.propose("permuted", "light", PERMUTED)
        # The member's weight is small, but most rows exit after it.
        assert runtime.decide("permuted").reason == "LowAgreement"
    assert_only_first_version_served(responses)
    assert runtime.read_statistics()["stages"][0]["inference_count"] == 32 * len(responses)


@pytest.mark.slow
@pytest.mark.parametrize("role", ["heavy@cpu", "combiner"])
def test_analysis_continues_after_a_process_dies(serve: Any, config: dict[str, Any], tmp_path: Path, role: str) -> None:
    runtime = Runtime(serve, config | {"combination": {"rule": "WeightedMean"}}, tmp_path)
    with send_traffic(runtime.url) as responses:
        runtime.propose("retrained", "heavy", 1.1 * MATRIX)
        runtime.server.until(lambda: runtime.read_sums("retrained").rows.total)
        os.kill(runtime.server.pid(role), signal.SIGKILL)
        rows = runtime.read_sums("retrained").rows.total
        runtime.server.until(lambda: runtime.read_sums("retrained").rows.total > rows + 100)
        assert runtime.decide("retrained").outcome is AnalysisState.PASSED
    assert_only_first_version_served(responses)


@pytest.mark.slow
def test_fused_group_with_a_quorum_is_analyzed(serve: Any, config: dict[str, Any], tmp_path: Path) -> None:
    config |= {"combination": {"rule": "WeightedMean"}, "folds": [["heavy", "light"]]}
    serving = {"quorum": {"minMembers": 1, "deadlineMs": 5000}, "queueRows": 32}  # one request fills the queue
    runtime = Runtime(serve, config | {"serving": serving}, tmp_path)
    with send_traffic(runtime.url) as responses:
        for name, matrix, reason in (("bad", PERMUTED, "LowMemberAgreement"), ("good", 1.1 * MATRIX, "ChecksPassed")):
            runtime.propose(name, "light", matrix)
            assert runtime.decide(name).reason == reason
    assert_only_first_version_served(responses)


@pytest.mark.slow
def test_token_classifier_that_stalls_is_permuted_or_crashes_is_rejected(
    serve: Any, config: dict[str, Any], tmp_path: Path
) -> None:
    config |= {"combination": {"rule": "WeightedMean"}, "serving": {"timeoutMs": 5000, "memberTimeoutMs": 30_000}}
    runtime = Runtime(serve, config, tmp_path, python=True)
    runtime.propose("stalls", "light", MATRIX, "time.sleep(5.5)")
    runtime.server.until(lambda: runtime.read_statistics()["update"]["phase"] == "Ready")
    infer(runtime.url, ROWS[None, :3])
    assert runtime.decide("stalls").reason == "CandidateError"
    with send_traffic(runtime.url, lengths=(1, 2, 8)) as responses:
        for name, matrix, reason in (("bad", PERMUTED, "LowAgreement"), ("good", 1.1 * MATRIX, "ChecksPassed")):
            runtime.propose(name, "heavy", matrix)
            assert runtime.decide(name).reason == reason
        runtime.propose("crashes", "light", MATRIX, "os._exit(1)")
        runtime.server.until(lambda: runtime.read_statistics()["update"]["phase"] == "Failed")
    assert_only_first_version_served(responses)
