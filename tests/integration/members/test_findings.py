"""A model that is loaded once more, by a process that replaces another, is computed as before without any trial."""

from __future__ import annotations

import logging

import numpy as np
import pytest
import torch
from torch import nn

from ensemble_runtime.backends.torch.graph import suppress_warnings
from ensemble_runtime.config import Member, ModelFormat, ModelSource
from ensemble_runtime.engines import autotune
from ensemble_runtime.engines.autotune import TuningCache
from ensemble_runtime.members import validation
from ensemble_runtime.members.loader import load_member
from ensemble_runtime.shm.arena import TEXT_BYTES
from ensemble_runtime.shm.rings import SharedText
from support.engines import fake_timings


@pytest.fixture
def note():
    return SharedText(memoryview(bytearray(TEXT_BYTES)))


class Scaling(nn.Module):
    """Writes into its input."""

    def forward(self, x):
        return x.mul_(2).softmax(-1)


class Comparing(nn.Module):
    """Normalises over the batch."""

    def forward(self, x):
        return x / x.abs().amax(0)


@pytest.fixture
def opened(core, spec, tmp_path):
    def run(net, note):
        path = tmp_path / "net.pt"
        with suppress_warnings():
            torch.jit.trace(net.eval(), torch.rand(2, 6)).save(str(path))
        member = Member(name="m", model=ModelSource(uri=path.as_uri(), format=ModelFormat.TORCH_SCRIPT))
        return load_member(member, path, (spec("x", 6),), (spec("y", 6),), core, cache=TuningCache(note))

    return run


@pytest.fixture
def no_trials(monkeypatch):
    def refuse(*_):
        raise AssertionError("it was known")

    def begin():
        monkeypatch.setattr(autotune._Tournament, "run", refuse)
        monkeypatch.setattr(validation, "_probe_row_independence", refuse)

    return begin


@pytest.mark.parametrize("seconds", [[1.0, 0.5], [0.5, 1.0]], ids=["ONNX Runtime", "torch"])
@pytest.mark.parametrize("net", [nn.Sequential(nn.Linear(6, 6), nn.Softmax(-1)), Scaling(), Comparing()])
def test_what_was_found_stays(opened, note, no_trials, monkeypatch, net, seconds):
    fake_timings(monkeypatch, lambda: seconds)
    rows = np.random.default_rng(0).normal(size=(5, 6)).astype(np.float32)
    before = opened(net, note)
    expected = [answer.copy() for answer in before.predict([rows.copy()])]
    no_trials()
    again, given = opened(net, note), rows.copy()
    np.testing.assert_allclose(again.predict([given]), expected, rtol=1e-5)
    np.testing.assert_array_equal(given, rows)
    assert type(again) is type(before)


@pytest.mark.parametrize("text", ['{"engine": "torch.cpu.onnxrun', '{"batches of": "x"}'])
def test_a_note_that_is_none_is_not_followed(opened, note, text, caplog):
    caplog.set_level(logging.INFO)
    note.set(text)
    rows = np.ones((2, 6), np.float32)
    np.testing.assert_allclose(opened(nn.Softmax(-1), note).predict([rows])[0], np.full((2, 6), 1 / 6), rtol=1e-6)
    assert "ms with 'torch.cpu.onnxruntime'" in caplog.text, "it was tried"
