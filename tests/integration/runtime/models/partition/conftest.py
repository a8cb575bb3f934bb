"""Fixtures for partition tests: two CPU devices, a fake GPU, and reference sessions."""

from __future__ import annotations

import gc
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import onnx
import onnxruntime
import pytest

from ensemble_runtime.config import Device, DeviceKind
from support.gpu.fake_gpu import AbsentGpu, install


@pytest.fixture(scope="session")
def driver(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Compile the stub CUDA driver."""
    library = tmp_path_factory.mktemp("cuda") / "libcuda.so"
    source = Path(__file__).parents[4] / "support" / "gpu" / "stub_cuda.c"
    flags = ("-shared", "-fPIC", "-pthread", "-Wall", "-Wextra", "-Werror")
    subprocess.run(["gcc", *flags, "-o", library, source], check=True)
    return library


@pytest.fixture
def gpu(monkeypatch: pytest.MonkeyPatch, driver: Path, tmp_path: Path) -> Iterator[AbsentGpu]:
    """Install a fake GPU, and check afterwards that no session was closed unsafely and no run used stale memory."""
    # Each test loads its own copy, so that injected faults do not leak.
    found = install(monkeypatch, Path(shutil.copy(driver, tmp_path)))
    yield found
    gc.collect()
    assert found.lost or not (found.aborts or found.stray)


@pytest.fixture
def two_devices() -> Iterator[tuple[Device, Device]]:
    """Two single-core devices, with this thread pinned to the first. They share a core if only one is available."""
    before = os.sched_getaffinity(0)
    cores = sorted(before)
    os.sched_setaffinity(0, {cores[0]})
    yield (_device("first", cores[0]), _device("second", cores[-1]))
    os.sched_setaffinity(0, before)


def session(model: onnx.ModelProto) -> onnxruntime.InferenceSession:
    options = onnxruntime.SessionOptions()
    options.log_severity_level = 3
    options.intra_op_num_threads = 1
    return onnxruntime.InferenceSession(model.SerializeToString(), options, providers=["CPUExecutionProvider"])


@pytest.fixture(scope="session")
def whole() -> object:
    """A factory of reference sessions for unmodified models."""
    return session


def _device(name: str, core: int) -> Device:
    return Device(name=name, kind=DeviceKind.CPU, type="cpu-1", memory_bytes=2**30, cores=(core,))
