"""Limits the memory that a prediction process allocates on a shared GPU.

CUDA has no limit per process, so each allocator gets its own: ONNX Runtime one per session, from the device's
`memory_bytes`, and torch one per process. A member that exceeds it fails with an out-of-memory error.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from contextlib import suppress

from ensemble_runtime.config import Cell, Device, RuntimeConfig
from ensemble_runtime.config.gpu_support import list_frameworks


def limit_device(device: Device, cells: Iterable[Cell]) -> Device:
    """Return the device with only the memory that these cells may allocate, if they have a limit."""
    limit = sum(cell.limit_bytes or 0 for cell in cells)
    return device.model_copy(update={"memory_bytes": limit}) if limit else device


def limit_torch(config: RuntimeConfig, cells: Iterable[Cell]) -> None:
    """Limit torch's allocator to the sum of the limits of those cells of this process that may use it.

    torch is imported only for members that are known to need it. Call this again after a plug-in has loaded a model.
    """
    members = {member.name: member for member in config.members}
    limited = [(cell.limit_bytes, list_frameworks([members[cell.member]])) for cell in cells if cell.limit_bytes]
    limit = sum(size for size, frameworks in limited if frameworks != {"onnx"})
    is_needed = any("torch" in frameworks for _, frameworks in limited)
    if not limit or not ("torch" in sys.modules or is_needed):
        return
    with suppress(ImportError):  # loading the member reports a missing torch or GPU
        import torch
    if "torch" in sys.modules and torch.cuda.is_available():
        _, total = torch.cuda.mem_get_info(0)
        torch.cuda.set_per_process_memory_fraction(min(1.0, limit / total), 0)
