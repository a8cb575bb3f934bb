"""Builds the stand-ins for NVIDIA's libraries, and the environment in which programs find a GPU that is not there."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import triton

HERE = Path(__file__).parent
UUID = "GPU-ab5e0000-0000-0000-0000-000000000000"


def build_cuda(folder: Path) -> Path:
    """CUDA's driver and its runtime, as one library."""
    headers = Path(triton.__file__).parent / "backends/nvidia/include"
    sources = HERE / "stub_cuda.c", HERE / "stub_cudart.c"
    return _built(folder / "libcuda.so.1", "-pthread", "-isystem", str(headers), *map(str, sources))


def build_nvml(folder: Path) -> Path:
    """What tells of the GPUs of a machine."""
    return _built(folder / "libnvidia-ml.so.1", str(HERE / "stub_nvml.c"))


def environment(folder: Path) -> dict[str, str]:
    """Variables with which any program, and all that it starts, has one GPU (`sitecustomize.py`)."""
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


def _built(library: Path, *arguments: str) -> Path:
    flags = ("-shared", "-fPIC", "-Wall", "-Wextra", "-Werror", f"-Wl,-soname,{library.name}")
    subprocess.run(["gcc", *flags, "-o", str(library), *arguments], check=True)
    return library
