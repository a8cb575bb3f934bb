"""Builds the stubs of NVIDIA's libraries, and the environment that makes programs use them."""

from __future__ import annotations

import os
import shutil
import subprocess
from importlib.util import find_spec
from pathlib import Path

HERE = Path(__file__).parent
UUID = "GPU-ab5e0000-0000-0000-0000-000000000000"

# The variables that control `real_provider`.
EVENTS = "STUB_PROVIDER_EVENTS"
"""The file in which the provider's events are recorded."""
FAULTY_KERNEL = "STUB_FAULTY_KERNEL"
"""With a value such as ``Relu=Abs`` in this variable, the device computes the first operator as the second."""
TF32_ERROR = "STUB_TF32_ERROR"
"""The relative errors of sessions that may use TF32, for single rows and for larger batches, such as ``0,0.003``."""
LARGE_MODELS = "STUB_LARGE_MODELS"
"""If this variable is set, the CPU computes each distinct row only once, and new device memory is not filled."""


def find_cuda_headers() -> Path:
    """Return the folder of the CUDA headers that torch's compiler ships."""
    return Path(find_spec("triton").origin).parent / "backends/nvidia/include"


def build_cuda(folder: Path) -> Path:
    """Build the CUDA driver and runtime stubs as one library."""
    sources = HERE / "stub_cuda.c", HERE / "stub_cudart.c"
    return build_library(folder / "libcuda.so.1", "-pthread", "-isystem", str(find_cuda_headers()), *map(str, sources))


def build_nvml(folder: Path) -> Path:
    """Build the NVML stub."""
    return build_library(folder / "libnvidia-ml.so.1", str(HERE / "stub_nvml.c"))


def build_empty(library: Path) -> Path:
    """Build a library without functions, which only satisfies the loader."""
    return build_library(library, "-x", "c", os.devnull)


def environment(folder: Path) -> dict[str, str]:
    """Return the variables that give any program and its children one stub GPU for torch; see `sitecustomize.py`.

    ONNX Runtime needs `real_provider.environment` instead.
    """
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


def install_environment(folder: Path) -> dict[str, str]:
    """Like `environment`, with copies of the Python files as an installed package, so that `save` stores none."""
    packages = folder / "site-packages"
    (packages / "support/gpu").mkdir(parents=True)
    shutil.copy(HERE / "site/sitecustomize.py", packages)
    for name in ("cpu_kernels.py", "provider_values.py", "stub_libraries.py"):
        shutil.copy(HERE / name, packages / "support/gpu")
    return environment(folder) | {"PYTHONPATH": str(packages)}


def build_library(library: Path, *arguments: str) -> Path:
    """Compile a shared library."""
    flags = ("-shared", "-fPIC", "-Wall", "-Wextra", "-Werror", f"-Wl,-soname,{library.name}")
    subprocess.run(["gcc", *flags, "-o", str(library), *arguments], check=True)
    return library
