"""Tests on a real GPU (`make test-gpu`).

They are not collected without a GPU that ONNX Runtime can use, or by xdist workers that also run other tests. Most of
their time is spent on a CPU, in imports and in opening sessions, so several workers share the GPU.

This process is bound to the first GPU. TF32 is disabled as far as NVIDIA's libraries honor `NVIDIA_TF32_OVERRIDE`, so
that GPU outputs can be compared with CPU outputs. No test needs exclusive use of the GPU.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import onnx
import onnxruntime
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
from ensemble_runtime.models.devices import nvidia
from ensemble_runtime.models.devices.binding import bind
from ensemble_runtime.models.devices.discovery import discover

_ABLE = "CUDAExecutionProvider" in onnxruntime.get_available_providers() and nvidia.gpus()
_WORKER = os.environ.get("PYTEST_XDIST_WORKER")
_FOLDER = Path(__file__).parent

Case = tuple[Member, Path, tuple[TensorSpec, ...], tuple[TensorSpec, ...]]
"""The leading arguments of `load_member` and similar functions."""


def pytest_ignore_collect(config: pytest.Config) -> bool | None:
    """A worker must be bound to the GPU before it imports torch, which other tests do when they are collected."""
    paths = [(config.invocation_params.dir / argument).resolve() for argument in config.args]
    has_other_tests = not all(path.is_relative_to(_FOLDER.resolve()) for path in paths)
    can_run = _ABLE and not (_WORKER and has_other_tests)
    return None if can_run else True


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Start with the longest tests, so that all workers end together."""
    items.sort(key=lambda item: item.path != _FOLDER / "test_serving.py")


@pytest.fixture(scope="session")
def gpu() -> Device:
    """The first GPU, to which this process is bound."""
    os.environ["NVIDIA_TF32_OVERRIDE"] = "0"
    found = next(device for device in discover() if device.kind is DeviceKind.GPU)
    bind(found)
    return found


@pytest.fixture(scope="session")
def core() -> Device:
    """One core, and another one for each worker: a partition busy-waits on it."""
    cores = sorted(os.sched_getaffinity(0), reverse=True)
    worker = int(_WORKER.removeprefix("gw")) if _WORKER else 0
    number = cores[worker % len(cores)]
    return Device(name=f"core-{number}", kind=DeviceKind.CPU, type="cpu-1", memory_bytes=2**32, cores=(number,))


@pytest.fixture(scope="session")
def nvml_pid(gpu: Device) -> int:
    """NVML's ID of this process. A sandbox may report no process, or all under one ID, which skips the test."""
    code = f"from {nvidia.__name__} import find_own_pid; print(find_own_pid('{gpu.uuid}'))"
    other_pid = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=100).strip()
    pid = nvidia.find_own_pid(str(gpu.uuid))
    if pid is None or other_pid in ("None", str(pid)):
        pytest.skip("NVML does not report the memory of each process here")
    return pid


@pytest.fixture(scope="session")
def whole() -> Callable[[onnx.ModelProto], onnxruntime.InferenceSession]:
    """Return a function that creates a reference session on CPU."""

    def session(model: onnx.ModelProto) -> onnxruntime.InferenceSession:
        return onnxruntime.InferenceSession(model.SerializeToString(), providers=["CPUExecutionProvider"])

    return session


@pytest.fixture
def case(recurrent_models: ModuleType, tmp_path: Path) -> Callable[..., Case]:
    """Return a factory of members with stacked recurrent layers."""

    def make(
        kind: str = "LSTM",
        hidden: int = 64,
        layers: int = 2,
        steps: int = 16,
        objective: PartitionObjective | None = None,
        latency_ms: float | None = None,
    ) -> Case:
        path = tmp_path / f"{kind}-{hidden}-{layers}.onnx"
        onnx.save(recurrent_models.stacked(kind, hidden, layers, steps), str(path))
        source = ModelSource(uri=path.as_uri(), format=ModelFormat.ONNX)
        wanted = None if objective is None else Partition(objective=objective, latency_ms=latency_ms)
        member = Member(name="stack", model=source, precision=Precision.FP32, partition=wanted)
        x = TensorSpec(name="x", datatype=Datatype.FP32, shape=(steps, hidden))
        y = TensorSpec(name="y", datatype=Datatype.FP32, shape=(recurrent_models.CLASSES,))
        return member, path, (x,), (y,)

    return make
