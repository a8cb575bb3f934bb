"""A pytest plugin that runs the GPU tests (`tests/gpu`) on the CUDA stubs, for both torch and ONNX Runtime.

It needs the variables of `real_provider.environment`, and cannot be undone: no other tests may share the process.
"""

from __future__ import annotations

import os
from pathlib import Path

import onnxruntime
import pytest
import torch

from ensemble_runtime.models.devices import binding, discovery, nvidia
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
    """Fail the session if a kernel failed, since nothing else may report it."""
    if CORES.failed:
        print(CORES.failed)
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
