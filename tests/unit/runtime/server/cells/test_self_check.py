"""A cell runs as many stored rows as fit into its time budget."""

from __future__ import annotations

import numpy as np
import onnx
import pytest

from ensemble_runtime.checks.samples import SampleBatch, Samples, write_samples
from ensemble_runtime.config.verification import SAMPLES_KEY, hash_member
from ensemble_runtime.data.storage.cache import FetchedModel, fetch
from ensemble_runtime.server.cells.self_check import CellCheck
from support.stepped_pipeline import arena_of, make_config

ROWS = np.random.default_rng(0).normal(size=(32, 3)).astype("f4")
SHA = "a" * 64


@pytest.fixture
def check(tmp_path):
    """Return a function that checks an identity model, and returns the mismatch and the number of rows run."""

    def run(row_seconds, wrong_rows=(), precision="FP32"):
        fields = {
            "members": [{"name": "a", "precision": precision}],
            "cells": [("cpu", "a", 1)],
            "devices": [{"name": "cpu", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1}],
        }
        config = make_config(**fields)
        digests = {"a": hash_member(config.members[0], SHA, config.inputs, config.outputs, config.predictions)}
        path = tmp_path / "samples.npz"
        digest = write_samples(path, Samples(digests, [SampleBatch({"x": ROWS}, {"a": {"y": ROWS}})]))
        config = make_config(**fields, verification={"uri": path.as_uri(), "sha256": digest})
        onnx.save(onnx.ModelProto(), tmp_path / "a.onnx")
        files = {
            "a": FetchedModel(tmp_path / "a.onnx", SHA, 0),
            SAMPLES_KEY: fetch(config.verification.source, tmp_path / "cache"),
        }
        rows_run = []

        def predict(batch):
            is_wrong = len(rows_run) in wrong_rows
            rows_run.append(batch)
            return [-batch[0] if is_wrong else batch[0]]

        with arena_of(config) as (arena, _):
            mismatch = CellCheck(arena, 0, files, clock=lambda: row_seconds * len(rows_run)).run(predict)
        return mismatch, len(rows_run)

    return run


@pytest.mark.parametrize(("row_seconds", "rows"), [(0.1, 32), (18, 2), (1000, 1)])
def test_slow_cell_runs_fewer_rows(check, row_seconds, rows):
    assert check(row_seconds) == (None, rows)


def test_slow_cell_with_wrong_outputs_fails(check):
    mismatch, _ = check(18, wrong_rows=range(32))

    assert "differs in 32 of 32 rows" in mismatch


def test_outlier_among_the_first_rows_is_judged_with_further_ones(check):
    assert check(18, wrong_rows=[0], precision="BF16") == (None, 5)
