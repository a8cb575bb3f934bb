"""How far a member's outputs may be from those of its FP32 reference model on a CPU."""

from __future__ import annotations

from dataclasses import dataclass

from ensemble_runtime.config.base import DeviceKind, Precision


@dataclass(frozen=True, slots=True)
class Tolerance:
    """The differences that rounding explains."""

    relative: float
    """The largest difference in a row, as a fraction of the output's largest absolute value over all rows."""
    outlier_share: float = 0.0
    """The fraction of rows that may differ by more. With few bits, a row near a decision boundary can be far off."""

    def count_allowed_outliers(self, rows: int) -> int:
        """Return how many of these rows may differ by more than `relative`."""
        return int(self.outlier_share * rows)


_FP32 = Tolerance(1e-3)
_TF32 = Tolerance(1e-2)
_16_BITS = Tolerance(5e-2, outlier_share=0.2)
_INT8 = Tolerance(0.2, outlier_share=0.2)


def get_tolerance(precision: Precision, device: DeviceKind = DeviceKind.CPU) -> Tolerance:
    """Return the tolerance of a member with this `precision` on a kind of device."""
    if precision is Precision.FP32_STRICT:
        return _FP32
    if precision in (Precision.FP16, Precision.BF16):
        return _16_BITS
    if device is DeviceKind.GPU:
        return _TF32  # a GPU computes INT8 members in FP32 too
    return _INT8 if precision is Precision.INT8 else _FP32
