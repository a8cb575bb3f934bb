"""Members that mix the rows of a batch run one row at a time, so that requests cannot affect each other."""

from __future__ import annotations

import logging

import numpy as np
import onnx
import pytest
import torch
from onnx import TensorProto, helper, numpy_helper
from torch import nn

from ensemble_runtime.config import Datatype, ModelFormat
from ensemble_runtime.models.backends.torch.graph import suppress_warnings
from ensemble_runtime.models.engines.guard import unwrap_engine

ONNX, SCRIPT = ModelFormat.ONNX, ModelFormat.TORCH_SCRIPT


@pytest.fixture
def traced(tmp_path):
    def save(module, *examples):
        with suppress_warnings(), torch.no_grad():
            torch.jit.trace(module, examples, check_trace=False).save(str(tmp_path / "model.pt"))
        return tmp_path / "model.pt"

    return save


def rows(count, *shape):
    return np.random.default_rng(count).normal(size=(count, *shape)).astype(np.float32)


def alone_and_among(model, x):
    return np.concatenate([model.predict([x[i : i + 1]])[0] for i in range(len(x))]), model.predict([x])[0]


def dynamically_quantised(path):
    """Write a layer as `quantize_dynamic` does, with one scale for the whole batch."""
    weights = np.random.default_rng(0).integers(-100, 100, (4, 3)).astype(np.int8)
    nodes = [
        helper.make_node("DynamicQuantizeLinear", ["x"], ["q", "scale", "zero"]),
        helper.make_node("MatMulInteger", ["q", "w", "zero"], ["whole"]),
        helper.make_node("Cast", ["whole"], ["raw"], to=TensorProto.FLOAT),
        helper.make_node("Mul", ["raw", "scale"], ["y"]),
    ]
    x, y = (helper.make_tensor_value_info(n, TensorProto.FLOAT, ["n", size]) for n, size in (("x", 4), ("y", 3)))
    graph = helper.make_graph(nodes, "quantised", [x], [y], [numpy_helper.from_array(weights, "w")])
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), path)
    return path


def test_dynamically_quantized_model_runs_rows_separately(loaded, spec, tmp_path, caplog):
    path = dynamically_quantised(tmp_path / "q.onnx")
    x = rows(6, 4)
    x[3] *= 500
    model = loaded(path, [spec("x", 4)], [spec("y", 3)], ONNX)
    alone, among = alone_and_among(model, x)
    assert np.array_equal(alone, among)
    assert "member 'm': a row's output depends on the other rows" in caplog.text
    caplog.clear()
    together = loaded(path, [spec("x", 4)], [spec("y", 3)], ONNX, says={"rows_interact": True})
    alone, among = alone_and_among(together, x)
    assert not np.allclose(alone, among, atol=1e-2)
    assert not caplog.text


def test_batch_norm_in_training_mode_logs_warning(loaded, spec, traced, caplog):
    net = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 3)).train()
    model = loaded(traced(net, torch.randn(8, 4)), [spec("x", 4)], [spec("y", 3)], SCRIPT)
    alone, among = alone_and_among(model, rows(5, 4))
    assert np.array_equal(alone, among)
    assert "batch norm in training mode" in caplog.text


def test_dropout_logs_warning(loaded, spec, traced, caplog):
    net = nn.Sequential(nn.Linear(4, 64), nn.Dropout(0.5), nn.Linear(64, 3)).train()
    loaded(traced(net, torch.randn(8, 4)), [spec("x", 4)], [spec("y", 3)], SCRIPT)
    assert "`dropout: true`" in caplog.text


def test_dropout_with_batch_norm_runs_rows_separately(loaded, spec, traced, caplog):
    net = nn.Sequential(
        nn.Conv2d(1, 8, 3), nn.BatchNorm2d(8), nn.ReLU(), nn.Dropout(0.5), nn.Flatten(), nn.Linear(72, 3)
    )
    model = loaded(traced(net.train(), torch.randn(8, 1, 5, 5)), [spec("x", 1, 5, 5)], [spec("y", 3)], SCRIPT)
    row, other = rows(2, 1, 5, 5)
    results = []
    for beside in (other, 1000 * other):
        torch.manual_seed(0)
        results.append(model.predict([np.stack([row, beside])])[0][0])
    assert np.array_equal(*results)
    assert "one at a time" in caplog.text


@pytest.mark.parametrize("datatype", [Datatype.FP32, Datatype.FP16])
def test_independent_model_keeps_batching_without_warning(loaded, spec, onnx_mlp, traced, caplog, datatype):
    caplog.set_level(logging.WARNING)
    inputs = [spec("x", 4, datatype=datatype)]
    net = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 3)).eval()
    for model in (
        loaded(onnx_mlp(), inputs, [spec("y", 3)], ONNX),
        loaded(traced(net, torch.randn(8, 4)), inputs, [spec("y", 3)], SCRIPT),
    ):
        assert type(unwrap_engine(model)).__name__ in ("OnnxModel", "TorchModel")
    assert not caplog.text
