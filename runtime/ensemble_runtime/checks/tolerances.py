"""The only table of tolerances, which `docs/reference/tolerances.md` repeats for users.

Two correct computations of a result rarely have the same bits. How far they may differ depends on what lies between
them, so each entry is named for that, and states its reason. The command line reads this table, so it needs no NumPy.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from ensemble_runtime.config.base import DeviceKind, Precision


@dataclass(frozen=True, slots=True)
class Tolerance:
    """The differences that rounding explains."""

    relative: float
    """The largest error in a row, as `comparators` measures it."""
    outlier_share: float = 0.0
    """The fraction of rows that may differ by more. With few bits, a row near a decision boundary can be far off."""
    absolute: float = 0.0
    """The further difference that `are_values_close` allows. The other comparators measure a scale instead."""
    is_measured: bool = False
    """Whether `relative` follows from a program's own noise. Only a record near a decision boundary may exceed it."""

    def count_allowed_outliers(self, rows: int) -> int:
        """Return how many of these rows may differ by more than `relative`."""
        if self.is_measured and self.relative >= INCOMPARABLE:
            return rows
        if self.is_measured:
            return min(math.ceil(BOUNDARY_SHARE * rows), rows - 1)
        return int(self.outlier_share * rows)


# A member with its reference.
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
PARTITION_FP32 = Tolerance(1e-4)  # the kernels are the same, but the order of summation is not
PARTITION_HALF = Tolerance(2e-2)
PIPELINE_STEP = Tolerance(1e-12)  # a step of a scikit-learn pipeline, where it calls the library's own functions
MODULE = Tolerance(1e-4)  # of an output's largest value; a module's graph or batch, unless its own noise is larger
MODULE_MASK_VALUE = 1e4  # a value of this magnitude may be a masked logit, and is no scale for the others
NOISE_FACTOR = 4  # two kernels may round in opposite directions, and a sample misses the worst case
MAX_MEASURED = 0.2  # a wider tolerance would accept anything
INCOMPARABLE = 1.0  # stands for results that rounding changes altogether, such as the run lengths of a mask
DISCRETE_OUTLIER_SHARE = 0.05  # of the rows; rounding can flip a near tie, or drop a box at the threshold
UNMATCHED_BOX_SHARE = 0.1  # of a row's boxes, for the same reason

# The steps around the members, and results from end to end.
DECODED_FILES = Tolerance(1e-2)  # of a preprocessed row's mean magnitude; decoders differ in single pixels
FEATURE_ROUNDING = 1e-6  # a feature in FP64 may have been computed in FP32
POSTPROCESSING = Tolerance(1e-4)  # it gets the stored outputs, so no member's rounding reaches it
MASK_SHARE = 1e-4  # of a result's labels in FP32; some pixels of a large mask are always near a tie
MASK_FILES = Tolerance(1e-2)  # of the foreground; a file has no probabilities that would show the near ties
AFFINE_MILLIMETRES = 1e-3  # the header of a scan stores its affine in FP32
BOUNDARY_SHARE = 0.01  # of the records, whose decision may flip although all their steps match

# The same computation twice.
REPEATED_CALL = Tolerance(1e-5)  # a float of a result that differs by more may be a time or an ID
REPEATED_ROW = Tolerance(1e-3, absolute=1e-5)  # the outputs of a row that was logged twice, from different batches
RECOMBINED = Tolerance(1e-2, absolute=1e-3)  # the rule on the members' served outputs, with the served result
TRANSFORM_CONFORMANCE = Tolerance(1e-3, absolute=1e-5)  # parts may be summed in any order
RULE_CONFORMANCE = Tolerance(1e-5, absolute=1e-6)

# The sum of probabilities with 1; see `distributions`.
DISTRIBUTION = 1e-3  # scores that sum to 1 by chance must not be taken for probabilities
ROUNDED_DISTRIBUTION = 2e-2  # for 16 bits or fewer, for results that the user has rounded, and for declared ones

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


def scale_noise(noise: float, least: float) -> float:
    """Return the tolerance of a computation whose result differs by `noise` from that in strict FP32."""
    return min(max(least, NOISE_FACTOR * noise), MAX_MEASURED)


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
