"""Normalises what sources say of a GPU: the name of its model, and the memory that members may use."""

from __future__ import annotations

from ensemble_runtime.config.base import device_type

__all__ = ["compute_usable_bytes", "device_type"]

_DRIVER_MEMORY_DIVISOR = 100
"""The driver keeps up to a hundredth: 762 of the 81,920 MiB of an A100, 699 of the 143,771 of an H200."""


def compute_usable_bytes(total: int, reserve: int) -> int:
    """What members may use of a GPU with so much memory: all but the reserve, or the driver's share if that is more."""
    return total - max(reserve, total // _DRIVER_MEMORY_DIVISOR)
