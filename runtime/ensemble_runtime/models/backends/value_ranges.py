"""The values on which another library is known to compute a model as its own does. Pure."""

from __future__ import annotations

import numpy as np

from ensemble_runtime.models.backends.base import Array

MAX_NETWORK_VALUE = 1e15
"""A larger input may overflow within a network. ONNX Runtime's pooling and activations then drop the NaN."""
MAX_TABULAR_VALUE = float(np.finfo(np.float32).max)
"""Some tree libraries reject a larger value, and others clip it."""


def is_bounded(values: Array, limit: float, *, allows_nan: bool = False) -> bool:
    """Return whether no float has a magnitude above a limit. This runs for each call, so the usual case is one pass."""
    if values.dtype.kind != "f" or float(np.vdot(values, values)) <= limit * limit:
        return True
    largest = (np.fmax if allows_nan else np.maximum).reduce(np.abs(values), axis=None, initial=0)
    return float(largest) <= limit
