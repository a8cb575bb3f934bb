"""A plugin of pytest: the tests for a GPU (`tests/gpu`) find one that is not there, in torch and in ONNX Runtime.

It wants the variables of `stub_libraries.environment`, and stays: no other tests may run in the process.
"""

from __future__ import annotations

import os
from pathlib import Path

import onnxruntime
import pytest
import torch

from ensemble_runtime.devices import binding, discovery, nvidia
from support.gpu.cpu_kernels import compute_on_cores
from support.gpu.fake_gpu import DEVICE

assert torch.cuda.get_device_name() == "absent"
assert "CUDAExecutionProvider" in onnxruntime.get_available_providers()
PATCH = pytest.MonkeyPatch()
PATCH.setattr(nvidia, "gpus", lambda: [DEVICE])
PATCH.setattr(discovery, "discover", lambda: [DEVICE])
PATCH.setattr(binding, "bind", lambda device: device.name)
CORES = compute_on_cores(Path(os.environ["STUB_OF_CUDA"]))


def pytest_sessionfinish(session: pytest.Session) -> None:
    """An operator that fails on a device is told by nobody else."""
    if CORES.failed:
        print(CORES.failed)
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
