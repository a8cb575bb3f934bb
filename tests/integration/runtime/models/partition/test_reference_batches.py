"""A partition serves only if its outputs match those of the unpartitioned model."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType

import numpy as np
import onnx
import pytest

from ensemble_runtime.config import (
    Datatype,
    Device,
    DeviceKind,
    Member,
    ModelFormat,
    ModelSource,
    Partition,
    PartitionObjective,
    Precision,
    TensorSpec,
)
from ensemble_runtime.errors import ModelInvalidError, OutOfMemoryError
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.onnx.model import OnnxModel
from ensemble_runtime.models.partition.partitioned_model import PartitionedModel, load_split
from ensemble_runtime.models.partition.trial import mismatch, output_tolerance, reference_batches

INPUTS = (TensorSpec(name="x", datatype=Datatype.FP32, shape=(4,)),)


@dataclass
class FunctionModel:
    """A model that computes a function of its only input."""

    function: Callable[[Array], Array]

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        return [self.function(inputs[0])]


@dataclass
class StaleModel:
    """A model that always predicts on its first batch."""

    first: list[Sequence[Array]] = field(default_factory=list)

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        self.first.append(list(inputs))
        return [np.tanh(self.first[0][0])]


WHOLE = FunctionModel(np.tanh)


def test_mismatch_on_single_row_is_detected() -> None:
    """With one row, tensors have different offsets than in a full batch."""
    parts = FunctionModel(lambda x: np.tanh(x) + (len(x) == 1))
    reason = mismatch(parts, reference_batches(WHOLE, INPUTS, 8), 1e-4)
    assert reason is not None and "batch 3 of 3" in reason


def test_rounding_error_is_accepted() -> None:
    rounded = FunctionModel(lambda x: np.tanh(x) + np.float32(1e-6))
    assert mismatch(rounded, reference_batches(WHOLE, INPUTS, 3), 1e-4) is None


def test_stale_inputs_are_detected() -> None:
    reason = mismatch(StaleModel(), reference_batches(WHOLE, INPUTS, 3), 2e-2)
    assert reason is not None and "batch 2 of 3" in reason


def test_single_wrong_element_is_detected() -> None:
    def off(x: Array) -> Array:
        output = np.tanh(x)
        output[-1, -1] += 0.01
        return output

    reason = mismatch(FunctionModel(off), reference_batches(WHOLE, INPUTS, 3), 1e-4)
    assert reason is not None and "output 0" in reason
    assert mismatch(FunctionModel(off), reference_batches(WHOLE, INPUTS, 3), 2e-2) is None


def test_nan_and_wrong_shape_are_detected() -> None:
    assert mismatch(FunctionModel(lambda x: x * np.nan), reference_batches(WHOLE, INPUTS, 3), 2e-2) is not None
    assert mismatch(FunctionModel(lambda x: np.tanh(x[:1])), reference_batches(WHOLE, INPUTS, 3), 2e-2) is not None


def test_integer_outputs_must_match_exactly() -> None:
    labels = FunctionModel(lambda x: x.argmax(axis=1))
    assert mismatch(labels, reference_batches(labels, INPUTS, 3), 1e-4) is None
    assert mismatch(FunctionModel(lambda x: x.argmin(axis=1)), reference_batches(labels, INPUTS, 3), 2e-2) is not None


def test_failing_candidate_is_rejected() -> None:
    def failing(x: Array) -> Array:
        raise RuntimeError("no such address")

    reason = mismatch(FunctionModel(failing), reference_batches(WHOLE, INPUTS, 3), 1e-4)
    assert reason is not None and "no such address" in reason


def test_out_of_memory_is_not_a_mismatch() -> None:
    def crowded(x: Array) -> Array:
        raise RuntimeError("Failed to allocate memory")

    with pytest.raises(OutOfMemoryError, match="out of memory"):
        mismatch(FunctionModel(crowded), reference_batches(WHOLE, INPUTS, 3), 1e-4)


def test_reference_failure_is_reported_in_one_line() -> None:
    def failing(x: Array) -> Array:
        raise RuntimeError("no such\naddress")

    with pytest.raises(ModelInvalidError, match=r"^fails on synthetic inputs: RuntimeError: no such$"):
        reference_batches(FunctionModel(failing), INPUTS, 3)


def test_gpu_and_fp16_have_looser_tolerance(two_devices: tuple[Device, Device]) -> None:
    gpu = Device(name="gpu0", kind=DeviceKind.GPU, type="some-gpu", memory_bytes=2**30, uuid="GPU-0")
    exact = output_tolerance(Precision.FP32, two_devices)
    assert exact < output_tolerance(Precision.FP32, (gpu, two_devices[1]))
    assert exact < output_tolerance(Precision.FP16, two_devices)


@pytest.mark.parametrize("wrong", [False, True])
def test_mismatching_partition_falls_back_to_whole_model(
    recurrent_models: ModuleType,
    two_devices: tuple[Device, Device],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    wrong: bool,
) -> None:
    path = tmp_path / "model.onnx"
    onnx.save(recurrent_models.stacked("LSTM", 16, 2, 16), str(path))
    wanted = Partition(objective=PartitionObjective.MEMORY, latency_ms=60_000)
    member = Member(
        name="m", model=ModelSource(uri=path.as_uri(), format=ModelFormat.ONNX), precision="FP32", partition=wanted
    )
    inputs = (TensorSpec(name="x", datatype=Datatype.FP32, shape=(16, 16)),)
    outputs = (TensorSpec(name="y", datatype=Datatype.FP32, shape=(recurrent_models.CLASSES,)),)
    if wrong:
        real, first = PartitionedModel.predict, []

        def stale(self: PartitionedModel, inputs: Sequence[Array]) -> list[Array]:
            first.append(inputs)
            return real(self, first[0])

        monkeypatch.setattr(PartitionedModel, "predict", stale)
    with caplog.at_level(logging.WARNING):
        model = load_split(member, path, inputs, outputs, two_devices, 2)
    try:
        assert isinstance(model, OnnxModel if wrong else PartitionedModel)
        messages = [record.getMessage() for record in caplog.records]
        assert [bool("batch 2 of 3" in text) for text in messages] == [True] * wrong
        x = np.random.default_rng(0).normal(size=(2, 16, 16)).astype(np.float32)
        alone = OnnxModel(member, path, inputs, outputs, two_devices[0])
        np.testing.assert_allclose(model.predict([x])[0], alone.predict([x])[0], rtol=1e-5, atol=1e-6)
    finally:
        if isinstance(model, PartitionedModel):
            model.close()
