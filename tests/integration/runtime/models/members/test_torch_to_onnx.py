"""Torch modules in ONNX Runtime either match the original or are not converted."""

from __future__ import annotations

import gc

import numpy as np
import pytest
import torch
from torch import nn

from ensemble_runtime.config import Device, DeviceKind, ModelFormat
from ensemble_runtime.models.backends.torch.graph import flatten_program, script_module, suppress_warnings
from ensemble_runtime.models.engines import torch_onnx
from ensemble_runtime.models.engines.guard import unwrap_engine
from support.engines import fake_timings

CORE = Device(name="cpu0", kind=DeviceKind.CPU, type="cpu-1", memory_bytes=2**30, cores=(0,))


def convert_to_session(module, example, variable, device):
    graph = torch_onnx.export_to_onnx(module, example, variable)
    return graph and torch_onnx.OnnxSession(graph, device)


class Recurrent(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.body, self.head = kind(6, 8, num_layers=2, bidirectional=True, batch_first=True), nn.Linear(16, 3)

    def forward(self, x):
        return self.head(self.body(x)[0][:, -1])


class Attentive(nn.Module):
    def __init__(self):
        super().__init__()
        self.words, self.heads = nn.Embedding(9, 16), 2
        self.into, self.norm, self.head = nn.Linear(16, 48), nn.LayerNorm(16), nn.Linear(16, 3)

    def forward(self, ids, mask):
        x = self.words(ids)
        rows, length, width = x.shape
        parts = self.into(x).view(rows, length, 3, self.heads, width // self.heads).permute(2, 0, 3, 1, 4)
        seen = nn.functional.scaled_dot_product_attention(*parts.unbind(0), attn_mask=mask[:, None, None].bool())
        x = self.norm(x + seen.transpose(1, 2).reshape(rows, length, width))
        return self.head((x * mask[..., None]).sum(1) / mask.sum(1, keepdim=True))


class TwoHeads(nn.Module):
    def __init__(self):
        super().__init__()
        self.one, self.other = nn.Linear(6, 3), nn.Linear(6, 2)

    def forward(self, x):
        return self.one(x).softmax(-1), self.other(x)


class Branch(nn.Module):
    def forward(self, x):
        if bool(x.sum() > 0):
            return x + 1
        return x - 1


def convolutional():
    return nn.Sequential(
        nn.Conv2d(3, 8, 3, padding=1), nn.BatchNorm2d(8), nn.Hardswish(), nn.MaxPool2d(2), nn.Conv2d(8, 8, 3, groups=4),
        nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(8, 3), nn.LogSoftmax(-1),
    )  # fmt: skip


def dense():
    return nn.Sequential(nn.Linear(6, 16), nn.GELU(), nn.LayerNorm(16), nn.Linear(16, 3), nn.Softmax(-1))


def traced(net, example):
    with suppress_warnings():
        return torch.jit.trace(net.eval(), example)


@pytest.mark.parametrize(
    ("net", "shape"),
    [
        (dense(), (6,)),
        (convolutional(), (3, 9, 9)),
        (Recurrent(nn.LSTM), (5, 6)),
        (Recurrent(nn.GRU), (5, 6)),
        (TwoHeads(), (6,)),
    ],
    ids=["dense", "convolutional", "lstm", "gru", "two heads"],
)
def test_outputs_match_module_at_any_batch_size(net, shape):
    torch.manual_seed(0)
    module = traced(net, torch.rand(2, *shape))
    compute = convert_to_session(module, (torch.rand(2, *shape),), [[0]], CORE)
    assert compute is not None
    for rows in (1, 2, 7):
        x = torch.randn(rows, *shape)
        with torch.inference_mode():
            expected, found = module(x), compute(x)
        torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-5)


def test_conversion_does_not_leak_weights():
    def live_weights():
        return [x for x in gc.get_objects() if type(x) in (torch.Tensor, nn.Parameter) and x.shape == (301, 299)]

    example = (torch.zeros(2, 299),)
    program = torch.export.export(nn.Linear(299, 301).eval(), example, dynamic_shapes=({0: torch.export.Dim("rows")},))
    module = script_module(flatten_program(program, torch.float32).module)
    assert convert_to_session(module, example, [[0]], CORE) is not None and live_weights()
    del program, module
    gc.collect()
    assert not live_weights()


def test_sequence_length_stays_dynamic():
    module = traced(Recurrent(nn.LSTM), torch.rand(2, 5, 6))
    compute = convert_to_session(module, (torch.rand(2, 5, 6),), [[0, 1]], CORE)
    assert compute is not None
    x = torch.randn(3, 11, 6)
    torch.testing.assert_close(compute(x), module(x), rtol=1e-4, atol=1e-5)


def test_unsupported_operator_is_not_converted():
    with suppress_warnings():
        assert convert_to_session(torch.jit.script(Branch()), (torch.ones(2, 6),), [[0]], CORE) is None


def test_padded_text_of_any_length_matches_module():
    torch.manual_seed(0)
    ids, mask = torch.randint(0, 9, (2, 5)), torch.ones(2, 5, dtype=torch.int64)
    module = traced(Attentive(), (ids, mask))
    compute = convert_to_session(module, (ids, mask), [[0, 1], [0, 1]], CORE)
    assert compute is not None
    ids, mask = torch.randint(0, 9, (3, 8)), torch.ones(3, 8, dtype=torch.int64)
    mask[0, 4:] = 0
    with torch.inference_mode():
        torch.testing.assert_close(compute(ids, mask), module(ids, mask), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("index", [-1, 9])
def test_out_of_range_index_is_rejected_as_in_torch(index):
    ids = torch.zeros(2, 3, dtype=torch.int64)
    compute = convert_to_session(traced(nn.Embedding(9, 4), ids), (ids,), [[0]], CORE)
    assert compute is not None
    ids[1, 2] = index
    with pytest.raises(Exception, match="out of"):
        compute(ids)


def test_large_model_is_not_converted(monkeypatch):
    monkeypatch.setattr(torch_onnx, "_MAX_WEIGHT_BYTES", 100)
    assert convert_to_session(traced(dense(), torch.rand(2, 6)), (torch.rand(2, 6),), [[0]], CORE) is None


@pytest.mark.parametrize(("seconds", "is_selected"), [([1.0, 0.5], True), ([0.5, 1.0], False)])
def test_faster_library_is_selected(loaded, spec, tmp_path, monkeypatch, seconds, is_selected):
    net = dense()
    traced(net, torch.rand(2, 6)).save(str(tmp_path / "net.pt"))
    fake_timings(monkeypatch, lambda: seconds)
    model = loaded(tmp_path / "net.pt", [spec("x", 6)], [spec("p", 3)], ModelFormat.TORCH_SCRIPT)
    assert isinstance(unwrap_engine(model).module, torch_onnx.OnnxSession) == is_selected
    x = np.random.default_rng(0).random((5, 6), np.float32)
    with torch.inference_mode():
        np.testing.assert_allclose(model.predict([x])[0], net(torch.from_numpy(x)), rtol=1e-4)
