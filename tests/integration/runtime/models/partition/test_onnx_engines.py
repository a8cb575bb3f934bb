"""Fused attention on CPU, and the FP16 and TensorRT engines on the CUDA stubs, which compute on the CPU."""

from __future__ import annotations

import warnings
from pathlib import Path

import numpy as np
import onnx
import onnxruntime
import pytest
import torch
from torch import nn

from ensemble_runtime.config import Member, TensorSpec
from ensemble_runtime.data.storage.artifacts import FOLDER_VARIABLE
from ensemble_runtime.models.devices.cuda import CudaContext
from ensemble_runtime.models.engines import tensorrt
from ensemble_runtime.models.engines.cuda.memory import DeviceInputs
from ensemble_runtime.models.engines.cuda.selection import stream_candidates
from ensemble_runtime.models.engines.fusion.group import FusionGroup
from ensemble_runtime.models.engines.guard import unwrap_engine, unwrap_reference
from ensemble_runtime.models.members.fusion import fusion_candidates
from ensemble_runtime.models.members.loader import load_member
from support.engines import fake_timings
from support.gpu import member_checks
from support.gpu.deferred_torch import CORE
from support.gpu.fake_gpu import DEVICE

NAMES = ("input_ids", "attention_mask")
INPUTS = tuple(TensorSpec(name=name, datatype="INT64", shape=(-1,), max_length=40) for name in NAMES)
OUTPUTS = (TensorSpec(name="y", datatype="FP32", shape=(16,)),)


class Encoder(nn.Module):
    """One BERT layer."""

    def __init__(self):
        super().__init__()
        self.words = nn.Embedding(100, 16)
        self.q, self.k, self.v, self.out = (nn.Linear(16, 16) for _ in range(4))
        self.first, self.second = nn.LayerNorm(16), nn.LayerNorm(16)

    def forward(self, ids, mask):
        x = self.first(self.words(ids))
        q, k, v = (f(x).view(x.size(0), x.size(1), 2, 8) for f in (self.q, self.k, self.v))
        scores = q.permute(0, 2, 1, 3) @ k.permute(0, 2, 3, 1) / 8**0.5
        scores = scores + (1.0 - mask[:, None, None, :].float()) * -10000.0
        context = (scores.softmax(-1) @ v.permute(0, 2, 1, 3)).permute(0, 2, 1, 3).reshape(x.size(0), x.size(1), 16)
        return self.second(self.out(context) + x)[:, 0]


class SdpaEncoder(Encoder):
    def forward(self, ids, mask):
        x = self.first(self.words(ids))
        q, k, v = (f(x).view(x.size(0), x.size(1), 2, 8).transpose(1, 2) for f in (self.q, self.k, self.v))
        mask = mask[:, None, None, :].bool().expand(-1, 1, x.size(1), -1)
        context = nn.functional.scaled_dot_product_attention(q, k, v, mask).transpose(1, 2).reshape(x.shape)
        return self.second(self.out(context) + x)[:, 0]


def export(net, path, dynamo=False):
    example = torch.ones(2, 5, dtype=torch.int64)
    axes = {name: {0: "rows", 1: "length"} for name in NAMES}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        torch.onnx.export(
            *(net, (example, example + 0), path),
            input_names=list(NAMES),
            output_names=["y"],
            dynamic_axes=axes,
            opset_version=18 if dynamo else 17,
            dynamo=dynamo,
            external_data=False,
        )
    return path


@pytest.fixture(scope="module")
def encoder(tmp_path_factory):
    torch.manual_seed(0)
    return export(Encoder().eval(), tmp_path_factory.mktemp("encoder") / "model.onnx")


@pytest.fixture(autouse=True)
def _cache(tmp_path, monkeypatch):
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path / "cache"))
    fake_timings(monkeypatch, lambda: (2.0, 1.0))


def load(path, device, pin=None, precision="FP32", inputs=INPUTS, outputs=OUTPUTS):
    source = {"uri": path.as_uri(), "format": "ONNX", "sha256": 64 * "0"}
    member = Member(name="m", model=source, precision=precision, engines=pin and {"pin": [pin]})
    return member, load_member(member, path, inputs, outputs, device)


def worst_error(model, rows=4):
    """Compare the engine with the reference at several lengths, with padding on the right and on the left."""
    random, errors = np.random.default_rng(0), []
    for length in (1, 7, 40):
        mask = (np.arange(length) < random.integers(1, length + 1, (rows, 1))).astype(np.int64)
        for padded in (mask, mask[:, ::-1].copy()):
            batch = [random.integers(0, 100, (rows, length)), padded]
            errors.append(np.abs(unwrap_engine(model).predict(batch)[0] - unwrap_reference(model).predict(batch)[0]))
    return np.max(errors)


def list_cached_operators(tmp_path):
    (entry,) = (tmp_path / "cache").glob("sha256/*/*")
    return {node.op_type for node in onnx.load_from_string(entry.read_bytes()[:-4]).graph.node}


def test_fused_attention_matches_with_padding_and_is_cached(encoder, tmp_path, monkeypatch):
    for _ in ("cold", "cached"):
        _, model = load(encoder, CORE, "onnx.cpu.attention")
        assert unwrap_engine(model) is not unwrap_reference(model) and worst_error(model) < 1e-5
        assert "Attention" in list_cached_operators(tmp_path)
        monkeypatch.setattr("onnxruntime.transformers.optimizer.optimize_by_fusion", None)


@pytest.mark.slow
def test_attention_of_a_dynamo_export_is_fused(tmp_path, gpu):
    path = export(SdpaEncoder().eval(), tmp_path / "m.onnx", dynamo=True)
    for device, kind, precision, error in ((CORE, "cpu", "FP32", 1e-5), (DEVICE, "gpu", "FP16", 2e-2)):
        _, model = load(path, device, f"onnx.{kind}.attention", precision)
        assert not unwrap_engine(model).runs_file and worst_error(model) < error


def test_fusion_that_reduces_the_mask_to_a_length_is_rejected(encoder, monkeypatch, caplog):
    monkeypatch.setattr("onnxruntime.transformers.fusion_options.FusionOptions.use_raw_attention_mask", lambda _: None)
    _, model = load(encoder, CORE, "onnx.cpu.attention")
    assert unwrap_engine(model).runs_file and "outputs differ" in caplog.text


@pytest.mark.parametrize("pin", [None, "onnx.gpu.attention"])
def test_fp16_converts_an_fp32_graph_on_a_gpu(encoder, gpu, caplog, tmp_path, pin):
    _, model = load(encoder, DEVICE, pin, "FP16")
    assert 1e-5 < worst_error(model) < 2e-2 and "computes in FP32" not in caplog.text
    assert ("Attention" in list_cached_operators(tmp_path)) == bool(pin)


def test_converted_graph_runs_on_a_stream(gpu, tmp_path):
    member = member_checks.Member(tmp_path, "onnx", member_checks.SMALL, DEVICE)
    _, member.model = load(member.path, DEVICE, None, "FP16", member.inputs, member.outputs)
    adapter = member.adapter()
    executor = member.executor(adapter, DeviceInputs(CudaContext(), [member.x]))
    executor.begin(slice(0, 4), np.arange(1, 5))()()
    error = np.abs(adapter.outputs[0][:4] - member.expected[:4]).max() / np.abs(member.expected).max()
    assert 1e-6 < error < 1e-2


@pytest.mark.parametrize(("precision", "is_fused"), [("FP32", True), ("FP16", False)])
def test_fusion_does_not_return_converted_members_to_fp32(gpu, tmp_path, precision, is_fused):
    small = member_checks.Member(tmp_path, "onnx", member_checks.SMALL, DEVICE)
    member, model = load(small.path, DEVICE, None, precision, small.inputs, small.outputs)
    group = FusionGroup([member] * 2, [model] * 2, [small.path] * 2, small.inputs, small.outputs, DEVICE)
    assert bool(fusion_candidates(group)) is is_fused


def test_bf16_on_a_gpu_warns(encoder, gpu, caplog):
    load(encoder, DEVICE, None, "BF16")
    assert "computes in FP32 and not in BF16" in caplog.text


@pytest.fixture
def provider(gpu, monkeypatch):
    """Add a TensorRT provider that writes an engine file, and return its options and whether that file existed."""
    create, sessions = onnxruntime.InferenceSession, []

    def create_session(model, options, providers, **more):
        session = create(model, options, providers, **more)
        if providers[0][0] == tensorrt.PROVIDER:
            engine = Path(providers[0][1]["trt_engine_cache_path"]) / "model.engine"
            sessions.append((providers[0][1], engine.exists()))
            engine.write_bytes(b"plan")
            run = session.run
            session.get_providers = lambda: [tensorrt.PROVIDER]
            session.run = lambda names, x, *rest: run(names, {k: v[: tensorrt.MAX_ROWS] for k, v in x.items()}, *rest)
        return session

    monkeypatch.setattr(onnxruntime, "InferenceSession", create_session)
    monkeypatch.setattr(tensorrt, "_load_library", lambda: 100_000)
    return sessions


def test_tensorrt_is_not_tried_unless_pinned(encoder, provider):
    load(encoder, DEVICE)
    assert not provider


def test_tensorrt_has_one_profile_and_reuses_its_engine(encoder, provider, monkeypatch):
    for _ in ("cold", "cached"):
        member, model = load(encoder, DEVICE, "onnx.gpu.tensorrt", "FP16")
    monkeypatch.setattr(tensorrt, "_load_library", lambda: 100_100)
    load(encoder, DEVICE, "onnx.gpu.tensorrt", "FP16")
    assert [existed for _, existed in provider] == [False, True, False]
    options = provider[0][0]
    assert options["trt_fp16_enable"] and options["trt_profile_min_shapes"] == "input_ids:1x1,attention_mask:1x1"
    assert options["trt_profile_max_shapes"] == "input_ids:64x40,attention_mask:64x40"
    assert isinstance(unwrap_engine(model), tensorrt.TensorRtModel) and worst_error(model, rows=70) < 1e-5
    assert not stream_candidates(member, model)


def test_missing_tensorrt_warns_and_serves_the_reference(encoder, gpu, caplog):
    _, model = load(encoder, DEVICE, "onnx.gpu.tensorrt")
    assert "runs without TensorRT" in caplog.text and not isinstance(unwrap_engine(model), tensorrt.TensorRtModel)
