"""The channels-last engine, with its outputs checked on CPU."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from ensemble_runtime.config import (
    Datatype,
    Device,
    DeviceKind,
    Member,
    ModelFormat,
    ModelSource,
    Precision,
    TensorSpec,
)
from ensemble_runtime.models.backends.torch.model import Argument, TorchModel, TorchSignature
from ensemble_runtime.models.engines import channels_last as engine_module
from ensemble_runtime.models.engines.channels_last import optimize_convolutions
from ensemble_runtime.models.engines.guard import unwrap_engine
from ensemble_runtime.models.engines.registry import optimize_model
from support.engines import fake_timings


class Net(torch.nn.Module):
    """Has batch norms after convolutions without bias, with bias, and with two consumers, which prevents folding."""

    def __init__(self) -> None:
        super().__init__()
        self.plain = torch.nn.Conv2d(3, 4, 3, bias=False)
        self.biased, self.shared = torch.nn.Conv2d(4, 4, 1), torch.nn.Conv2d(4, 4, 1)
        self.norms = torch.nn.ModuleList([torch.nn.BatchNorm2d(4) for _ in range(3)])

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.norms[1](self.biased(self.norms[0](self.plain(x)).relu()))
        y = self.shared(x)
        return (self.norms[2](y) + y).view(x.shape[0], -1)


def trained() -> tuple[Net, torch.Tensor]:
    torch.manual_seed(0)
    net, x = Net(), torch.randn(4, 3, 8, 8)
    for _ in range(3):
        net(x)
    return net.eval(), x


@pytest.mark.parametrize("channels_last", [True, False])
@pytest.mark.parametrize(("precision", "tolerance"), [(torch.float32, 1e-5), (torch.float16, 1e-2)])
def test_fx_graph_with_folded_batch_norms_matches_original(
    precision: torch.dtype, tolerance: float, channels_last: bool
) -> None:
    net, x = trained()
    net, x = net.to(precision), x.to(precision)
    module = torch.export.export(net, (x,)).module(check_guards=False)
    with torch.no_grad():
        expected = module(x)
        found = optimize_convolutions(module, channels_last=channels_last)
        torch.testing.assert_close(found(x), expected, rtol=tolerance, atol=tolerance)
        torch.testing.assert_close(module(x), expected, rtol=0, atol=0)
    assert len(found.graph.find_nodes(op="call_function", target=torch.ops.aten.batch_norm.default)) == 1
    kernels = [value for value in (*found.parameters(), *found.buffers()) if value.dim() == 4]
    assert len(kernels) == 3, "weights that nothing reads any more take no memory"
    is_channels_last = [
        value.is_contiguous(memory_format=torch.channels_last) for value in kernels if value.shape[-1] > 1
    ]
    assert is_channels_last == [channels_last]


def test_optimized_script_matches_original() -> None:
    net, x = trained()
    net.forward = lambda x: net.norms[0](net.plain(x)).relu()  # TorchScript keeps `view`
    script = torch.jit.trace(net, x)
    with torch.no_grad():
        expected = script(x)
        found = optimize_convolutions(script, channels_last=True)
        output = found(x)
    torch.testing.assert_close(output, expected, rtol=1e-5, atol=1e-5)
    assert output.is_contiguous(memory_format=torch.channels_last) and "batch_norm" not in str(found.graph)


def test_model_without_convolutions_is_unsupported() -> None:
    linear, x = torch.nn.Linear(3, 2).eval(), torch.randn(4, 3)
    assert optimize_convolutions(torch.jit.trace(linear, x), channels_last=True) is None
    assert (
        optimize_convolutions(torch.export.export(linear, (x,)).module(check_guards=False), channels_last=True) is None
    )


@pytest.mark.parametrize(("seconds", "wins"), [([1.0, 1.04], True), ([1.0, 1.1], False)])
def test_engine_is_selected_unless_slower(monkeypatch: pytest.MonkeyPatch, seconds: list[float], wins: bool) -> None:
    fake_timings(monkeypatch, lambda: seconds)
    assert is_selected(reference()[0], Precision.FP32) is wins


@pytest.mark.parametrize(("factor", "tf32", "kept"), [(2, True, False), (1.003, True, True), (1.003, False, False)])
def test_engine_is_rejected_beyond_its_tolerance(
    monkeypatch: pytest.MonkeyPatch, factor: float, tf32: bool, kept: bool
) -> None:
    """TF32 has three decimal digits, and each algorithm rounds differently."""
    model, module = reference()
    other = copy.deepcopy(module)
    for value in other.parameters():
        value.data.mul_(factor ** (1 / 3))
    monkeypatch.setattr(engine_module, "optimize_convolutions", lambda *_, **__: other)
    fake_timings(monkeypatch, lambda: [1.0, 1.0])
    assert is_selected(model, Precision.FP32 if tf32 else Precision.FP32_STRICT) is kept


def is_selected(model: TorchModel, precision: Precision) -> bool:
    """Return whether autotuning for a GPU replaces the model, which itself computes on CPU."""
    source = ModelSource(uri="file:///none", format=ModelFormat.TORCH_EXPORT)
    gpu = Device(name="gpu0", kind=DeviceKind.GPU, type="any", memory_bytes=2**30)
    member = Member(name="m", model=source, precision=precision)
    return unwrap_engine(optimize_model(model, member, Path("none"), INPUTS, (), gpu)) is not model


INPUTS = (TensorSpec(name="x", datatype=Datatype.FP32, shape=(3, 8, 8)),)


def reference() -> tuple[TorchModel, Any]:
    net, x = trained()
    shapes = ({0: torch.export.Dim("rows", max=64)},)
    module = torch.export.export(net, (x,), dynamic_shapes=shapes).module(check_guards=False)
    source = ModelSource(uri="file:///none", format=ModelFormat.TORCH_EXPORT)
    member = Member(name="m", model=source, precision=Precision.FP32)
    outputs = (TensorSpec(name="y", datatype=Datatype.FP32, shape=(4 * 36,)),)
    model = TorchModel(module, TorchSignature((Argument("x"),)), member, INPUTS, outputs, torch.device("cpu"))
    model.predict([np.zeros((2, 3, 8, 8), np.float32)])
    return model, module
