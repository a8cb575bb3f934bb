"""Gives a worker of a saved `predict` its GPU, on which the whole program runs as it did for `save`.

Each such worker loads the program itself and has a CUDA context of its own, so the plan has few for each GPU.
"""

from __future__ import annotations

import logging
import sys

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.transforms.spec import has_gpu_function
from ensemble_runtime.errors import DeviceUnavailableError
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.models.devices.binding import bind
from ensemble_runtime.models.devices.resources import limit_torch

logger = logging.getLogger(__name__)


def bind_worker(config: RuntimeConfig, position: int) -> None:
    """Bind the worker at a position in its set to its GPU, before it imports torch.

    Raises:
        DeviceUnavailableError: The GPU is missing, or cannot have several processes.
    """
    gpus = len(config.devices)
    device = config.devices[position % gpus]
    neighbours = len(range(position % gpus, config.transform_worker_count, gpus))
    if device.exclusive and neighbours > 1:
        raise DeviceUnavailableError(
            f"{device.name}: its compute mode allows one process, but it has {neighbours} transform workers; set "
            "`serving.transformWorkers: 1`"
        )
    bind(device)
    (cell,) = (cell for cell in config.cells if cell.device == device.name)
    if cell.limit_bytes is not None:
        limit_torch(config, [cell.model_copy(update={"limit_bytes": cell.limit_bytes // neighbours})])


def warn_about_cpu(config: RuntimeConfig) -> None:
    """Log a warning if a function with GPU code has been planned without a GPU."""
    if has_gpu_function(config) and not config.has_gpu_workers:
        logger.warning("function 'predict' was saved on a GPU, but runs on CPUs, which may be far slower")


def check_context() -> None:
    """Raise `DeviceUnavailableError` after a fault such as a device-side assertion, which fails all later kernels."""
    try:
        sys.modules["torch"].cuda.synchronize()
    except RuntimeError as error:
        raise DeviceUnavailableError(f"function 'predict' has lost its GPU: {summarize_error(error)}") from error
