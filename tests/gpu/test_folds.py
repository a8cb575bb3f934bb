"""Folds on a GPU: as one model in every format, or side by side, with the answers of their members.

The same checks hold on a GPU that is not there (tests/integration/partition/test_gpu_folds.py).
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from ensemble_runtime.config import Device
from ensemble_runtime.engines.cuda import fused as module
from ensemble_runtime.engines.cuda.fused import ConcurrentExecutor
from ensemble_runtime.profiling.profiler import ProfileRequest, profile
from support.gpu.member_checks import FORMATS, LARGE, SMALL, Fold, check_fold


@pytest.mark.parametrize("suffix", FORMATS)
@pytest.mark.parametrize("width", [SMALL, LARGE], ids=["small rows", "large rows"])
@pytest.mark.parametrize("as_one", [True, False], ids=["as one", "side by side"])
def test_members_answer_as_they_do_alone(
    gpu: Device, tmp_path: Path, suffix: str, width: int, as_one: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if suffix != "onnx":
        pytest.importorskip("torch")
    monkeypatch.setattr(module, "_MAX_TIME_RATIO", np.inf if as_one else 0)
    fold = Fold(tmp_path, suffix, width, gpu)
    way = fold.way()
    assert isinstance(way, ConcurrentExecutor) is not as_one
    check_fold(fold, way)


def test_what_members_cost_as_folds_is_part_of_their_profile(gpu: Device, tmp_path: Path) -> None:
    pytest.importorskip("torch")
    fold = Fold(tmp_path, "pt", SMALL, gpu)
    first = fold.members[0]
    request = ProfileRequest(
        members=(first.member,), inputs=first.inputs, outputs=first.outputs, devices=(gpu,), batch_sizes=(1, 4),
        folds=True,
    )  # fmt: skip
    records = [record for record in profile(request, tmp_path / "cache") if "architecture" in record]
    assert [record["batchSize"] for record in records] == [1, 4]
    assert all(0 <= record.get("furtherSeconds", 0) <= record["seconds"] for record in records)
