"""The table of tolerances, which `docs/reference/tolerances.md` repeats for users."""

from __future__ import annotations

from dataclasses import dataclass

from ensemble_runtime.config.base import DeviceKind, Precision


@dataclass(frozen=True, slots=True)
class Tolerance:
    """The differences that rounding explains."""

    relative: float
    """The largest error in a row, as `comparators` measures it."""
    outlier_share: float = 0.0
    """The fraction of rows that may differ by more. With few bits, a row near a decision boundary can be far off."""

    def count_allowed_outliers(self, rows: int) -> int:
        """Return how many of these rows may differ by more than `relative`."""
        return int(self.outlier_share * rows)


FP32 = Tolerance(1e-3)
TF32 = Tolerance(1e-2)
HALF = Tolerance(5e-2, outlier_share=0.2)
INT8 = Tolerance(0.2, outlier_share=0.2)
TABULAR = Tolerance(1e-4)  # trees and linear models round less often than networks
CONVERTED_TABULAR = Tolerance(1e-5)  # the terms are the library's, so only the rounding of their sum differs
COMPILED_HALF = Tolerance(0.1)  # on synthetic images, the logits of a trained ResNet-50 differ by 5% in BF16
SYNTHETIC_HALF = Tolerance(0.2)  # on noise, all probabilities are small, and their relative errors large
EMULATED_INT8 = Tolerance(0.5)  # single rows can be far off, and the synthetic rows are too few to bound their share
SIMILAR_ROWS = Tolerance(2e-2)  # replaces a wider tolerance that would not distinguish any two synthetic rows
MASK_FILES = Tolerance(1e-2)  # of the foreground; a file has no probabilities that would show the near ties
DECODED_FILES = Tolerance(1e-2)  # of a preprocessed row's mean magnitude; decoders differ in single pixels
POSTPROCESSING = Tolerance(1e-4)  # it gets the stored outputs, so no member's rounding reaches it
AFFINE_MILLIMETRES = 1e-3  # the header of a scan stores its affine in FP32
PARTITION_FP32 = Tolerance(1e-4)  # the kernels are the same, but the order of summation is not
PARTITION_HALF = Tolerance(2e-2)

# A row with its neighbours and without them; see `batching`.
BATCHING_VALUE = 1e-5  # of the value
BATCHING_COLUMN = 1e-4  # of the variation of its column, because a sum whose terms cancel rounds like the others
BATCHING_ZERO = 1e-6  # absolute
BATCHING_WIDE_ZERO = 1e-5  # absolute, in an embedding


def is_reduced_precision(tolerance: float) -> bool:
    """Return whether a tolerance is one for fewer bits than FP32 has."""
    return tolerance >= TF32.relative


def widen_for_serving(tolerance: float) -> float:
    """Return an engine's tolerance on requests, which may round worse than the synthetic rows at load time."""
    if tolerance >= INT8.relative:  # a wider one would accept anything
        return tolerance
    return min(10 * tolerance, max(0.1, 2 * tolerance))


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
