"""A restarted worker reuses the cached engine without autotuning again."""

from __future__ import annotations

import logging

import numpy as np
import pytest
import torch
from torch import nn

from ensemble_runtime.config import Member, ModelFormat, ModelSource
from ensemble_runtime.models.backends.torch.graph import suppress_warnings
from ensemble_runtime.models.engines import autotune
from ensemble_runtime.models.engines.tuning_cache import TuningCache
from ensemble_runtime.models.members import validation
from ensemble_runtime.models.members.loader import load_member
from ensemble_runtime.server.shm.arena import TEXT_BYTES
from ensemble_runtime.server.shm.rings import SharedText
from support.engines import fake_timings


@pytest.fixture
def store():
    return SharedText(memoryview(bytearray(TEXT_BYTES)))


class Scaling(nn.Module):
    """Mutates its input."""

    def forward(self, x):
        return x.mul_(2).softmax(-1)


class BatchNormalizing(nn.Module):
    """Normalizes over the batch."""

    def forward(self, x):
        return x / x.abs().amax(0)


@pytest.fixture
def load_net(core, spec, tmp_path):
    def run(net, store):
        path = tmp_path / "net.pt"
        with suppress_warnings():
            torch.jit.trace(net.eval(), torch.rand(2, 6)).save(str(path))
        member = Member(name="m", model=ModelSource(uri=path.as_uri(), format=ModelFormat.TORCH_SCRIPT))
        return load_member(member, path, (spec("x", 6),), (spec("y", 6),), core, cache=TuningCache(store))

    return run


@pytest.fixture
def forbid_tuning(monkeypatch):
    def fail(*_):
        raise AssertionError("it was known")

    def begin():
        monkeypatch.setattr(autotune._Tournament, "run", fail)
        monkeypatch.setattr(validation, "_probe_row_independence", fail)

    return begin


@pytest.mark.parametrize("seconds", [[1.0, 0.5], [0.5, 1.0]], ids=["ONNX Runtime", "torch"])
@pytest.mark.parametrize("net", [nn.Sequential(nn.Linear(6, 6), nn.Softmax(-1)), Scaling(), BatchNormalizing()])
def test_reload_reuses_cached_decisions(load_net, store, forbid_tuning, monkeypatch, net, seconds):
    fake_timings(monkeypatch, lambda: seconds)
    rows = np.random.default_rng(0).normal(size=(5, 6)).astype(np.float32)
    before = load_net(net, store)
    expected = [answer.copy() for answer in before.predict([rows.copy()])]
    forbid_tuning()
    again, given = load_net(net, store), rows.copy()
    np.testing.assert_allclose(again.predict([given]), expected, rtol=1e-5)
    np.testing.assert_array_equal(given, rows)
    assert type(again) is type(before)


@pytest.mark.parametrize("text", ['{"engine": "torch.cpu.onnxrun', '{"batches of": "x"}'])
def test_invalid_cache_is_ignored(load_net, store, text, caplog):
    caplog.set_level(logging.INFO)
    store.set(text)
    rows = np.ones((2, 6), np.float32)
    np.testing.assert_allclose(load_net(nn.Softmax(-1), store).predict([rows])[0], np.full((2, 6), 1 / 6), rtol=1e-6)
    assert "ms with 'torch.cpu.onnxruntime'" in caplog.text, "it was tried"
