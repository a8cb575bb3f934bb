"""Finds the libraries besides torch that use a GPU in the user's process."""

from __future__ import annotations

from pathlib import Path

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
