"""One multithreaded session over two CPU devices: outputs and thread affinity."""

from __future__ import annotations

import os
from pathlib import Path
from types import ModuleType

import numpy as np
import onnx
import psutil
import pytest

from ensemble_runtime.config import Datatype, Device, Member, ModelFormat, ModelSource, TensorSpec
from ensemble_runtime.models.partition.trial import are_pinned_cpus, load_multithreaded

Devices = tuple[Device, Device]


@pytest.mark.parametrize("kind", ["LSTM", "GRU"])
def test_multithreaded_session_is_pinned_and_matches_reference(
    recurrent_models: ModuleType, whole: object, two_devices: Devices, tmp_path: Path, kind: str
) -> None:
    model = recurrent_models.stacked(kind, 256, 2, 8)
    path = tmp_path / "model.onnx"
    onnx.save(model, str(path))
    member = Member(name="m", model=ModelSource(uri=path.as_uri(), format=ModelFormat.ONNX))
    inputs = (TensorSpec(name="x", datatype=Datatype.FP32, shape=(8, 256)),)
    outputs = (TensorSpec(name="y", datatype=Datatype.FP32, shape=(recurrent_models.CLASSES,)),)
    before = {thread.id for thread in psutil.Process().threads()}
    affinity = os.sched_getaffinity(0)
    both = load_multithreaded(member, path, inputs, outputs, two_devices)
    assert os.sched_getaffinity(0) == affinity, "this thread stays where it was"
    (new_thread,) = {thread.id for thread in psutil.Process().threads()} - before
    assert os.sched_getaffinity(new_thread) == set(two_devices[1].cores)
    for rows in (1, 3):
        x = np.random.default_rng(rows).normal(size=(rows, 8, 256)).astype(np.float32)
        (expected,) = whole(model).run(None, {"x": x})
        np.testing.assert_allclose(both.predict([x])[0], expected, rtol=1e-5, atol=1e-6)
        assert len(psutil.Process().threads()) == len(before) + 1, "none is created for a batch"


def test_multithreading_requires_two_pinned_cpu_devices(two_devices: Devices) -> None:
    first, second = two_devices
    assert are_pinned_cpus(two_devices)
    assert not are_pinned_cpus((first, second.model_copy(update={"cores": ()})))
    assert not are_pinned_cpus((first.model_copy(update={"kind": "GPU"}), second))
