"""Fusion groups on a GPU, fused or on separate streams, in every format.

The same checks run on the CUDA stubs in tests/integration/runtime/models/partition/test_gpu_fusion.py.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from ensemble_runtime.commands.messages.profiling import ProfileRequest
from ensemble_runtime.commands.profiling.profiler import profile
from ensemble_runtime.config import Device
from ensemble_runtime.models.engines.cuda import fused as module
from ensemble_runtime.models.engines.cuda.fused import ConcurrentExecutor
from support.gpu.member_checks import FORMATS, LARGE, SMALL, GpuGroup, check_group


@pytest.mark.parametrize("suffix", FORMATS)
@pytest.mark.parametrize("width", [SMALL, LARGE], ids=["small rows", "large rows"])
@pytest.mark.parametrize("is_fused", [True, False], ids=["fused", "separate streams"])
def test_group_outputs_match_members(
    gpu: Device, tmp_path: Path, suffix: str, width: int, is_fused: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if suffix != "onnx":
        pytest.importorskip("torch")
    monkeypatch.setattr(module, "_MAX_TIME_RATIO", np.inf if is_fused else 0)
    group = GpuGroup(tmp_path, suffix, width, gpu)
    executor = group.executor()
    assert isinstance(executor, ConcurrentExecutor) is not is_fused
    check_group(group, executor)


def test_profile_includes_fusion_cost(gpu: Device, tmp_path: Path) -> None:
    pytest.importorskip("torch")
    group = GpuGroup(tmp_path, "pt", SMALL, gpu)
    first = group.members[0]
    request = ProfileRequest(
        members=(first.member,), inputs=first.inputs, outputs=first.outputs, devices=(gpu,), batch_sizes=(1, 4),
        folds=True,
    )  # fmt: skip
    records = [record for record in profile(request, tmp_path / "cache") if "architecture" in record]
    assert [record["batchSize"] for record in records] == [1, 4]
    assert all(0 <= record.get("furtherSeconds", 0) <= record["seconds"] for record in records)
