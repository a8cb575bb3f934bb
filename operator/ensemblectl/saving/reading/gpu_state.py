"""Reads how the libraries of the user's process are set up for GPUs."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

_GPU_LIBRARY_FILES = {
    "CuPy": "/cupy_backends/",
    "JAX": "/xla_cuda_plugin",
    "ONNX Runtime": "/libonnxruntime_providers_cuda",
    "TensorFlow": "/libtensorflow_cc",
}


def list_other_gpu_libraries() -> list[str]:
    """Return the libraries besides torch that have loaded their CUDA code into this process."""
    try:
        mapped = Path("/proc/self/maps").read_text()
    except OSError:  # it is not Linux
        return []
    if "/libcuda.so" not in mapped:
        return []
    return [name for name, file in _GPU_LIBRARY_FILES.items() if file in mapped]


def read_tf32_flags() -> tuple[bool, bool]:
    """Return whether TF32 is allowed in matrix products, and in cuDNN."""
    backends = sys.modules["torch"].backends
    return _allows_tf32(backends.cuda.matmul), _allows_tf32(backends.cudnn)


def _allows_tf32(backend: Any) -> bool:
    try:
        return bool(backend.allow_tf32)
    except RuntimeError:  # the user has set it through the interface of torch 2.9
        return bool(getattr(backend, "conv", backend).fp32_precision == "tf32")
