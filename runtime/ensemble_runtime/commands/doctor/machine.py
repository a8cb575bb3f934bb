"""Checks this machine for `ensemblectl doctor`: the platform, the driver, the libraries and shared memory."""

from __future__ import annotations

import contextlib
import json
import os
import platform
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from ensemble_runtime.config import Device, DeviceKind
from ensemble_runtime.config.capacity.gpu_support import (
    FRAMEWORKS,
    OTHER_VENDORS_NOTE,
    Finding,
    GpuPlatform,
    explain_unsupported_system,
    format_install_command,
)
from ensemble_runtime.errors import DeviceUnavailableError, EnsembleError
from ensemble_runtime.models.devices import binding, discovery, resources
from ensemble_runtime.util.installation import suggest_extras, suggest_packages
from ensemble_runtime.util.processes.lifetime import describe_exit

if TYPE_CHECKING:
    from ensemble_runtime.models.devices.nvidia import Gpu

_MIB = 2**20
_MIN_SHARED_BYTES = 256 * _MIB
"""Less than this, such as Docker's default of 64 MiB, is too little for most image models."""
_PROBE_SECONDS = 300
_MODULES = {"onnx": "onnxruntime", "torch": "torch"}
_PACKAGES = ("numpy", "onnx", "onnxruntime", "onnxruntime-gpu", "torch", "nvidia-cudnn-cu12", "nvidia-cudnn-cu13")
_ENGINE_PACKAGES = {"numba": "tree models", "openvino": "many networks"}
"""The models that each package accelerates. Its extra has the same name."""
_VARIABLES = ("CUDA_VISIBLE_DEVICES", "NVIDIA_VISIBLE_DEVICES", "LD_LIBRARY_PATH")
_PCI_VENDORS = {"0x10de": "NVIDIA", "0x1002": "AMD", "0x8086": "Intel"}
_PCI_DISPLAY_CLASS, _PCI_ACCELERATOR_CLASS = "0x03", "0x12"


def check_machine(shared_bytes: int = 0, root: Path = Path("/")) -> Iterator[Finding]:
    """Yield the result of each check.

    Args:
        shared_bytes: The shared memory that an ensemble needs, if known.
        root: The directory that contains ``sys`` and ``dev``.
    """
    system = f"ensemblectl {version('ensemblectl')}, Python {platform.python_version()}, {platform.platform()}"
    if unsupported := explain_unsupported_system():
        yield Finding("platform", "error", system, unsupported)
        return
    memory = resources.available_memory() // _MIB
    yield Finding("platform", "ok", f"{system}, {len(discovery.usable_cores())} cores, {memory} MiB available")
    yield _check_packages()
    yield from _check_engine_packages()
    yield from _check_pyarrow()
    if variables := [f"{name}={os.environ[name]}" for name in _VARIABLES if name in os.environ]:
        yield Finding("environment", "ok", " ".join(variables))
    yield _check_shared_memory(root / "dev/shm", shared_bytes)
    vendors = _list_gpu_vendors(root)
    for vendor in sorted(vendors - {"NVIDIA"}):
        yield Finding(f"{vendor} GPU", "warning", OTHER_VENDORS_NOTE.format(vendor=vendor), "use CPUs or an NVIDIA GPU")
    if find_spec("pynvml"):
        yield from _check_gpus(has_card="NVIDIA" in vendors)


def _check_packages() -> Finding:
    found = {}
    for name in _PACKAGES:
        with contextlib.suppress(PackageNotFoundError):
            found[name] = version(name)
    detail = ", ".join(f"{name} {number}" for name, number in found.items())
    if missing := [name for name in ("onnxruntime", "pynvml", "uvloop") if not find_spec(name)]:
        remedy = f"{suggest_extras('runtime')}; for an NVIDIA GPU, the extra is gpu"
        return Finding("libraries", "error", f"{detail}; missing: {', '.join(missing)}", remedy)
    if {"onnxruntime", "onnxruntime-gpu"} <= found.keys():
        detail += "; the two ONNX Runtimes overwrite each other's files"
        return Finding("libraries", "warning", detail, format_install_command(GpuPlatform(), "onnx"))
    return Finding("libraries", "ok", detail)


def _check_engine_packages() -> Iterator[Finding]:
    for name, models in _ENGINE_PACKAGES.items():
        if find_spec(name) is None:
            detail = f"not installed, so {models} lack their fastest engine on CPUs"
            yield Finding(name, "warning", detail, suggest_extras(name))


def _check_pyarrow() -> Iterator[Finding]:
    """Import pyarrow, whose releases do not declare which NumPy they need."""
    if find_spec("pyarrow") is None:
        return
    try:
        import_module("pyarrow")
    except ImportError as error:
        requirement = "pyarrow<21" if version("numpy").startswith("1.") else "pyarrow>=17"
        yield Finding("pyarrow", "warning", f"Parquet does not work: {error}", suggest_packages(requirement))


def _check_shared_memory(folder: Path, needed: int) -> Finding:
    remedy = "enlarge /dev/shm (docker run --shm-size=1g), or lower serving.queueRows"
    if not os.access(folder, os.W_OK):
        return Finding("shared memory", "error", f"{folder} is missing or read-only", "mount a writable tmpfs there")
    usage = os.statvfs(folder)
    free = usage.f_bavail * usage.f_frsize if usage.f_blocks else resources.available_memory()
    detail = f"{folder} has {free // _MIB} MiB free"
    detail += f", and the ensemble needs about {-(-needed // _MIB)} MiB" if needed else ""
    if free < (needed or _MIN_SHARED_BYTES):
        return Finding("shared memory", "error" if needed else "warning", detail, remedy)
    return Finding("shared memory", "ok", detail)


def _list_gpu_vendors(root: Path) -> set[str]:
    vendors = set()
    for device in root.glob("sys/bus/pci/devices/*"):
        with contextlib.suppress(OSError, KeyError):
            if (device / "class").read_text().startswith((_PCI_DISPLAY_CLASS, _PCI_ACCELERATOR_CLASS)):
                vendors.add(_PCI_VENDORS[(device / "vendor").read_text().strip()])
    return vendors


def _check_gpus(*, has_card: bool) -> Iterator[Finding]:
    from ensemble_runtime.models.devices import nvidia

    try:
        gpus = nvidia.gpus()
    except DeviceUnavailableError as error:
        yield Finding("NVIDIA driver", "error", str(error), "reboot after a driver update, or reinstall the driver")
        return
    if not gpus:
        detail = f"found {nvidia.format_gpus(gpus)}"
        remedy = "install the NVIDIA driver, and give the container a GPU (docker run --gpus all)"
        yield Finding("NVIDIA driver", "warning", detail, remedy) if has_card else Finding("GPU", "ok", detail)
        return
    yield Finding("NVIDIA driver", "ok", gpus[0].driver or "unknown version")
    for index, gpu in enumerate(gpus):
        detail = f"{gpu.product}, compute capability {gpu.capability or 'unknown'}, {gpu.free_bytes // _MIB} MiB free"
        if gpu.taken or gpu.free_bytes <= discovery.GPU_RESERVE_BYTES:
            yield Finding(f"gpu{index}", "warning", f"{detail}; it is in use", "stop its processes; see nvidia-smi")
        else:
            yield Finding(f"gpu{index}", "ok", detail)
    by_product = {gpu.product: gpu for gpu in sorted(gpus, key=lambda gpu: (not gpu.taken, gpu.free_bytes))}
    for gpu in by_product.values():
        yield from (_probe_in_child(gpu, name) for name, module in _MODULES.items() if find_spec(module))


def _probe_in_child(gpu: Gpu, framework: str) -> Finding:
    """Run `probe_gpu` in a process of its own, because a process is bound to one GPU, and libraries can crash it."""
    check = f"{FRAMEWORKS[framework]} on {gpu.product}"
    command = [sys.executable, "-P", "-m", "ensemble_runtime", "probe", framework, gpu.uuid]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=_PROBE_SECONDS)
    except subprocess.TimeoutExpired:
        return Finding(check, "error", f"no result in {_PROBE_SECONDS} s", "check the GPU with nvidia-smi")
    if done.returncode == 0:
        return Finding(**json.loads(done.stdout.splitlines()[-1]))
    detail = f"the process {describe_exit(done.returncode)}: {done.stderr.strip()[-300:]}"
    return Finding(check, "error", detail, format_install_command(gpu.platform, framework))


def probe_gpu(framework: str, uuid: str) -> Finding:
    """Bind this process to a GPU, and compute a small convolution on it with a framework.

    Raises:
        DeviceUnavailableError: The GPU is not visible.
    """
    from ensemble_runtime.models.backends.checks import is_out_of_memory, summarize_error
    from ensemble_runtime.models.devices import nvidia

    gpu = nvidia.find_gpu(uuid)
    device = Device(name="gpu", kind=DeviceKind.GPU, type=gpu.product, memory_bytes=2**30, uuid=uuid)
    binding.bind(device)
    check = f"{FRAMEWORKS[framework]} on {gpu.product}"
    try:
        with contextlib.redirect_stdout(sys.stderr):
            total = _convolve_with_torch() if framework == "torch" else _convolve_with_onnx(device)
    except Exception as error:  # libraries raise many classes without a common base
        if is_out_of_memory(error):
            return Finding(check, "error", "the GPU is out of memory", "stop its processes; see nvidia-smi")
        cause = str(error).removeprefix(f"{device.name}: ") if isinstance(error, EnsembleError) else None
        detail = (cause or summarize_error(error)).partition("; ")[0]
        return Finding(check, "error", detail, format_install_command(gpu.platform, framework))
    if total != 36:
        return Finding(check, "error", f"a convolution returned {total}, expected 36", "check the GPU with nvidia-smi")
    return Finding(check, "ok", "computed a convolution")


def _convolve_with_torch() -> float:
    import torch

    image, kernel = (torch.ones(1, 1, size, size).to("cuda") for size in (4, 3))
    return float(torch.nn.functional.conv2d(image, kernel).relu().cpu().sum())


def _convolve_with_onnx(device: Device) -> float:
    import numpy as np
    from onnx import parser

    from ensemble_runtime.models.backends.onnx.provider import create_session, session_options

    # The convolution needs cuDNN, and Abs needs a kernel of ONNX Runtime's own.
    model = parser.parse_model(
        '<ir_version: 9, opset_import: ["" : 17]> probe (float[1,1,4,4] x, float[1,1,3,3] w) => (float[1,1,2,2] y)'
        "{ c = Conv(x, w) y = Abs(c) }"
    )
    session = create_session(model.SerializeToString(), device, session_options(device))
    inputs = {name: np.ones((1, 1, size, size), np.float32) for name, size in (("x", 4), ("w", 3))}
    return float(session.run(["y"], inputs)[0].sum())
