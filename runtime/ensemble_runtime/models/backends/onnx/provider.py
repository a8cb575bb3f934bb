"""Creates ONNX Runtime's sessions for a device.

ONNX Runtime can fail on a GPU without an error: it falls back to the CPU, and some releases compute some operators
wrongly. This module selects the options and the execution providers, and detects both faults.
"""

from __future__ import annotations

import contextlib
import ctypes
import logging
import sys
from pathlib import Path
from typing import Any

import onnxruntime

from ensemble_runtime.config import Device, DeviceKind
from ensemble_runtime.config.capacity.gpu_support import GpuPlatform, format_install_command
from ensemble_runtime.data.storage.external_data import has_marker
from ensemble_runtime.errors import DeviceUnavailableError
from ensemble_runtime.models.backends.checks import (
    is_out_of_memory,
    summarize_error,
)
from ensemble_runtime.models.backends.onnx.saturation import create_exact_session
from ensemble_runtime.models.backends.onnx.session import create_cpu_session
from ensemble_runtime.models.devices.binding import thread_count

logger = logging.getLogger(__name__)

_CUDA_LIBRARIES = ("libcuda.so.1", "libcudart.so.{}", "libcublas.so.{}", "libcurand.so.10", "libcudnn.so.9")
_FIXED_ANTIALIASING = {b"linear": (1, 30), b"cubic": (1, 23)}
"""By mode, the first release whose antialiased Resize writes all values that its second pass reads."""
_MARKER = b"antialias"


def run_options(graph: str) -> Any:
    """Return run options that select a CUDA graph ID; "-1" disables capture."""
    chosen = onnxruntime.RunOptions()
    chosen.add_run_config_entry("gpu_graph_id", graph)
    return chosen


def session_options(device: Device, *, spins: bool = False) -> Any:
    """Return the session options for a device."""
    chosen = onnxruntime.SessionOptions()
    chosen.intra_op_num_threads = thread_count(device)
    chosen.inter_op_num_threads = 1
    chosen.execution_mode = onnxruntime.ExecutionMode.ORT_SEQUENTIAL
    # On CPU every error is also raised, and length probing causes some on purpose. On a GPU some errors, such as a
    # missing CUDA library, are only logged.
    chosen.log_severity_level = 3 if device.kind is DeviceKind.GPU else 4
    # The pattern is one more block for all activations, and a GPU's arena keeps the blocks of the first run beside it.
    chosen.enable_mem_pattern = device.kind is not DeviceKind.GPU
    # Spinning threads would take CPU time from other cells on the same cores.
    chosen.add_session_config_entry("session.intra_op.allow_spinning", "1" if spins else "0")
    return chosen


def _build_cuda_error(device: Device, cause: str) -> DeviceUnavailableError:
    remedy = format_install_command(GpuPlatform(), "onnx")
    return DeviceUnavailableError(f"{device.name}: {cause}; {remedy}, or run `ensemblectl doctor`")


def execution_providers(
    device: Device, stream: int | None = None, *, tf32: bool = True, graphs: bool = False
) -> list[Any]:
    """Return the execution providers for a device. A GPU session gets its own stream unless one is given.

    `tf32` allows TF32 matrix multiplication, and `graphs` enables CUDA graph capture.

    Raises:
        DeviceUnavailableError: The device is a GPU and this ONNX Runtime build has no CUDA support.
    """
    if device.kind is not DeviceKind.GPU:
        return ["CPUExecutionProvider"]
    if "CUDAExecutionProvider" not in onnxruntime.get_available_providers():
        raise _build_cuda_error(device, "this ONNX Runtime has no CUDA")
    if missing := _load_cuda_libraries():
        raise _build_cuda_error(device, f"ONNX Runtime cannot load {', '.join(missing)}")
    # Suppress a harmless per-session warning that the CUDA plugin is missing.
    onnxruntime.set_default_logger_severity(3)
    cuda = {
        "device_id": 0,  # the process is bound to this one device
        "gpu_mem_limit": device.memory_bytes,
        "arena_extend_strategy": "kSameAsRequested",
        # With cuDNN 9, EXHAUSTIVE times nothing: it selects the slower, more accurate heuristic, once per shape.
        "cudnn_conv_algo_search": "EXHAUSTIVE" if graphs else "HEURISTIC",
        "use_tf32": int(tf32),
    }
    if stream is not None:
        cuda["user_compute_stream"] = str(stream)
    if graphs:
        cuda["enable_cuda_graph"] = 1
    return [("CUDAExecutionProvider", cuda), "CPUExecutionProvider"]


def _load_cuda_libraries() -> list[str]:
    """Load the libraries that the CUDA provider needs, and return the missing ones, which it would only log."""
    # CUDA and cuDNN may be installed as Python packages, outside the dynamic loader's search path.
    with contextlib.redirect_stdout(sys.stderr):  # it prints its failures
        onnxruntime.preload_dlls()
    major = getattr(onnxruntime, "cuda_version", "").partition(".")[0]
    if not major:
        return []
    missing = []
    for name in _CUDA_LIBRARIES:
        try:
            ctypes.CDLL(name.format(major))
        except OSError:
            missing.append(name.format(major))
    return missing


def create_session(
    model: bytes | str,
    device: Device,
    chosen: Any,
    stream: int | None = None,
    *,
    tf32: bool = True,
    graphs: bool = False,
) -> Any:
    """Create a session on a device, without ONNX Runtime's silent fallback to CPU.

    The exception is a graph that the installed CUDA provider is known to compute wrongly. It gets a CPU session.

    Args:
        model: The serialized model, or its path.
        tf32: Allow TF32 matrix multiplication on a GPU.
        graphs: Enable CUDA graph capture.

    Raises:
        DeviceUnavailableError: The device is a GPU and ONNX Runtime has no CUDA support or cannot initialize it.
        Exception: Any other error of ONNX Runtime.
    """
    if device.kind is not DeviceKind.GPU:
        return create_cpu_session(model, chosen, enable_fallback=0)
    fault = find_faulty_operator(model)
    if fault is not None:
        logger.warning("%s: a graph runs on the CPU, because %s; release 1.30 or later is faster", device.name, fault)
        return create_cpu_session(model, chosen, enable_fallback=0)
    message = f"{device.name}: ONNX Runtime cannot start CUDA here; check that the CUDA and cuDNN versions match"
    try:
        found = execution_providers(device, stream, tf32=tf32, graphs=graphs)
        # Quantized operators that CUDA lacks run on the CPU.
        session = create_exact_session(model, chosen, providers=found, enable_fallback=0)
    except RuntimeError as error:  # provider errors; model errors have other classes
        if not is_out_of_memory(error):
            raise DeviceUnavailableError(f"{message}: {summarize_error(error)}") from error
        raise
    if not uses_cuda(session):
        raise DeviceUnavailableError(message)
    return session


def read_release() -> tuple[int, int]:
    """Return the major and the minor version of ONNX Runtime."""
    major, minor = onnxruntime.__version__.split(".")[:2]
    return int(major), int(minor)


def uses_cuda(session: Any) -> bool:
    """Return whether a session has the CUDA provider."""
    return "CUDAExecutionProvider" in session.get_providers()


def find_faulty_operator(model: bytes | str) -> str | None:
    """Describe an operator of a serialized model, or of the model at a path, that must not run on a GPU."""
    faulty_modes = {mode for mode, fixed in _FIXED_ANTIALIASING.items() if read_release() < fixed}
    if not faulty_modes or not has_marker(model, _MARKER):  # parsing a model needs as much memory as its weights
        return None
    import onnx

    from ensemble_runtime.models.backends.onnx.graph import get_attribute, walk_nodes

    parsed = onnx.load_from_string(model if isinstance(model, bytes) else Path(model).read_bytes())
    for node in walk_nodes(parsed):
        is_antialiased = node.op_type == "Resize" and get_attribute(node, "antialias")
        if is_antialiased and get_attribute(node, "mode") in faulty_modes:
            return f"ONNX Runtime {onnxruntime.__version__} computes an antialiased Resize wrongly on a GPU"
    return None
