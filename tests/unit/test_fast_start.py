"""Work that a start skips: probes that an earlier start has passed."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest

from ensemble_runtime.backends.base import Array
from ensemble_runtime.config import Datatype, Device, DeviceKind, Member, ModelSource, TensorSpec
from ensemble_runtime.members import validation
from ensemble_runtime.storage.artifacts import FOLDER_VARIABLE, ArtifactCache


class Counting:
    def __init__(self, *, mixes_rows: bool) -> None:
        self.calls, self._mixes_rows = 0, mixes_rows

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        self.calls += 1
        return [inputs[0] + self._mixes_rows * inputs[0].mean(axis=0)]


@pytest.mark.parametrize("mixes_rows", [False, True])
def test_row_independence_is_probed_again_only_after_a_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mixes_rows: bool
) -> None:
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path / "cache"))
    monkeypatch.setattr(validation, "_SLOW_PROBE_SECONDS", 0)
    (path := tmp_path / "m.onnx").write_bytes(b"weights")
    member = Member(name="m", model=ModelSource(uri=path.as_uri(), format="ONNX"))
    inputs = [TensorSpec(name="x", datatype=Datatype.FP32, shape=(3,))]
    device = Device(name="cpu0", kind=DeviceKind.CPU, type="cpu-1", memory_bytes=1)
    first, second = Counting(mixes_rows=mixes_rows), Counting(mixes_rows=mixes_rows)
    for model in (first, second):
        found = validation.ensure_row_independence(member, model, inputs, device, artifacts=ArtifactCache(path))
        assert (found is not model) is mixes_rows
    assert first.calls and second.calls == (first.calls if mixes_rows else 0)
