"""How far a member's outputs may be from those of its FP32 reference model on a CPU."""

from __future__ import annotations

from ensemble_runtime.compare.tolerances import FP32, HALF, INT8, TF32, Tolerance
from ensemble_runtime.config.base import DeviceKind, Precision


def get_tolerance(precision: Precision, device: DeviceKind = DeviceKind.CPU) -> Tolerance:
    """Return the tolerance of a member with this `precision` on a kind of device."""
    if precision is Precision.FP32_STRICT:
        return FP32
    if precision in (Precision.FP16, Precision.BF16):
        return HALF
    if device is DeviceKind.GPU:
        return TF32  # a GPU computes INT8 members in FP32 too
    return INT8 if precision is Precision.INT8 else FP32


def get_rounding_tolerance(precision: Precision, device: DeviceKind) -> float:
    """Return the relative difference that rounding explains between two computations of a member on one device."""
    return get_tolerance(precision if precision.full else Precision.FP16, device).relative
