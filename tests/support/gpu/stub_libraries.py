"""Builds the stubs of NVIDIA's libraries, and the environment that makes programs use them."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import triton

HERE = Path(__file__).parent
UUID = "GPU-ab5e0000-0000-0000-0000-000000000000"


def build_cuda(folder: Path) -> Path:
    """Build the CUDA driver and runtime stubs as one library."""
    headers = Path(triton.__file__).parent / "backends/nvidia/include"
    sources = HERE / "stub_cuda.c", HERE / "stub_cudart.c"
    return _build(folder / "libcuda.so.1", "-pthread", "-isystem", str(headers), *map(str, sources))


def build_nvml(folder: Path) -> Path:
    """Build the NVML stub."""
    return _build(folder / "libnvidia-ml.so.1", str(HERE / "stub_nvml.c"))


def build_provider(folder: Path) -> Path:
    """Build the additional stubs that ONNX Runtime's real CUDA provider needs. It opens cuDNN by name."""
    return _build(folder / "libcudnn.so.9", str(HERE / "stub_provider.c"))


def build_empty(library: Path) -> Path:
    """Build a library without functions, which only satisfies the loader."""
    return _build(library, "-x", "c", os.devnull)


def environment(folder: Path) -> dict[str, str]:
    """Return the variables that give any program and its children one stub GPU; see `sitecustomize.py`."""
    cuda, _ = build_cuda(folder), build_nvml(folder)
    return {
        "LD_LIBRARY_PATH": str(folder),
        "LD_PRELOAD": str(cuda),
        "PYTHONPATH": os.pathsep.join(
            filter(None, (str(HERE / "site"), str(HERE.parents[1]), os.environ.get("PYTHONPATH")))
        ),
        "STUB_NVML_UUIDS": UUID,
        "STUB_OF_CUDA": str(cuda),
    }


def _build(library: Path, *arguments: str) -> Path:
    flags = ("-shared", "-fPIC", "-Wall", "-Wextra", "-Werror", f"-Wl,-soname,{library.name}")
    subprocess.run(["gcc", *flags, "-o", str(library), *arguments], check=True)
    return library
