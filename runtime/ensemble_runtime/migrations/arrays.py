"""The npz files that `predict --save` wrote in version 0.1.0."""

from __future__ import annotations

import numpy as np
from numpy.lib.npyio import NpzFile

_STRAY_ARRAY = "allow_pickle"


def remove_stray_array(arrays: NpzFile) -> None:
    """Hide the keyword argument that an older NumPy has stored as an array."""
    if _STRAY_ARRAY in arrays.files and np.ndim(arrays[_STRAY_ARRAY]) == 0:
        arrays.files.remove(_STRAY_ARRAY)
