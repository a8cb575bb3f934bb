"""Traced convolutions compute the same after their recorded cuDNN flags are removed."""

from __future__ import annotations

import warnings
from pathlib import Path

import numpy as np
import pytest
import torch

from ensemble_runtime.config import Datatype, Device, DeviceKind, Member, ModelFormat, ModelSource, TensorSpec
from ensemble_runtime.models.members.loader import load_member

CORE = Device(name="core", kind=DeviceKind.CPU, type="cpu-1", memory_bytes=2**30, cores=(0,))
LENGTH = 7


@pytest.mark.parametrize("transposed", [False, True])
@pytest.mark.parametrize("rank", [1, 2, 3])
def test_retargeted_convolution_matches_original(tmp_path: Path, rank: int, transposed: bool) -> None:
    """Each argument has a distinct value, so that a mix-up shows."""
    kind = f"Conv{'Transpose' * transposed}{rank}d"
    more = {"output_padding": 1} if transposed else {}
    torch.manual_seed(0)
    layer = getattr(torch.nn, kind)(4, 6, 3, stride=3, padding=1, dilation=2, groups=2, **more)
    net = torch.nn.Sequential(layer, torch.nn.Flatten()).eval()
    x = torch.rand(3, 4, *[LENGTH] * rank)
    with torch.no_grad(), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        expected = net(x).numpy()
        torch.jit.trace(net, x).save(tmp_path / "net.pt")
    source = ModelSource(uri=(tmp_path / "net.pt").as_uri(), format=ModelFormat.TORCH_SCRIPT)
    given = TensorSpec(name="x", datatype=Datatype.FP32, shape=x.shape[1:])
    output = TensorSpec(name="y", datatype=Datatype.FP32, shape=expected.shape[1:])
    model = load_member(Member(name="m", model=source), tmp_path / "net.pt", (given,), (output,), CORE)
    np.testing.assert_allclose(model.predict([x.numpy()])[0], expected, rtol=1e-5, atol=1e-6)
