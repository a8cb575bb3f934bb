"""The runtime caps its GPU memory at its share, on the CUDA stubs.

torch's own allocator enforces its limit here. ONNX Runtime's is enforced by the fake provider, from the same option.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
import torch
from onnx import TensorProto, helper, numpy_helper

from ensemble_runtime.errors import OutOfMemoryError
from support.gpu.real_provider import environment
from support.gpu.stub_libraries import UUID

MIB = 2**20
TABLE = np.arange(24 * MIB // 4, dtype=np.float32).reshape(-1, 4)
"""The weights of each member: 24 MiB, of which it adds the second row to its input."""


class AddRow(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.table = torch.nn.Parameter(torch.from_numpy(TABLE))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + self.table[1]


def save_model(folder: Path, model_format: str) -> Path:
    path = folder / "model"
    if model_format == "TorchScript":
        torch.jit.trace(AddRow().eval(), torch.zeros(2, 4)).save(str(path))
        return path
    # The input selects the row, because ONNX Runtime would fold a constant index and drop the table.
    nodes = [
        helper.make_node("Cast", ["x"], ["indices"], to=TensorProto.INT64),
        helper.make_node("GatherElements", ["table", "indices"], ["row"]),
        helper.make_node("Add", ["x", "row"], ["y"]),
    ]
    x, y = (helper.make_tensor_value_info(name, TensorProto.FLOAT, ["rows", 4]) for name in "xy")
    weights = [numpy_helper.from_array(TABLE, "table")]
    graph = helper.make_graph(nodes, "add", [x], [y], weights)
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), str(path))
    return path


@pytest.fixture(scope="module")
def stubs(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    return environment(tmp_path_factory.mktemp("stubs"))


@pytest.mark.parametrize("model_format", ["ONNX", pytest.param("TorchScript", marks=pytest.mark.slow)])
@pytest.mark.parametrize(("limit_mib", "fits"), [(40, True), (16, False)])
def test_members_cannot_allocate_beyond_their_share(
    serve: Callable[..., Any],
    stubs: dict[str, str],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    model_format: str,
    limit_mib: int,
    fits: bool,
) -> None:
    """The GPU has room for both members, so only the limit can reject them."""
    model, peak = {"uri": save_model(tmp_path, model_format).as_uri(), "format": model_format}, tmp_path / "peak"
    for name, value in (stubs | {"STUB_CUDA_PEAK": str(peak)}).items():
        monkeypatch.setenv(name, value)
    share = {"name": "share", "kind": "GPU", "type": "NVIDIA-A100-SXM4-40GB", "memoryBytes": 600 * MIB, "uuid": UUID}
    server = serve(
        {
            "name": "ensemble",
            "members": [{"name": name, "model": model} for name in "ab"],
            "inputs": [{"name": "x", "datatype": "FP32", "shape": [4]}],
            "outputs": [{"name": "y", "datatype": "FP32", "shape": [4]}],
            "combination": {"rule": "Mean", "predictions": "Values"},
            "devices": [share],
            "cells": [{"device": "share", "member": m, "batchSize": 4, "limitBytes": limit_mib * MIB} for m in "ab"],
            "listen": {"port": 0},
        }
    )
    if fits:
        np.testing.assert_array_equal(server.infer(np.ones((3, 4), np.float32)), np.tile(1 + TABLE[1], (3, 1)))
        assert int(peak.read_text()) >= 2 * TABLE.nbytes
    else:
        assert server.process.wait(120) == OutOfMemoryError.exit_code, server.log.read_text()
        assert not peak.exists() or int(peak.read_text()) <= 2 * limit_mib * MIB
