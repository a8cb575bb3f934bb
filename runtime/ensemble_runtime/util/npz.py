"""Writes and opens NumPy's files without pickle, in the same way on all supported versions of NumPy."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import IO, Any

import numpy as np
from numpy.typing import NDArray

_STRAY_ARRAY = "allow_pickle"
"""Older versions of `np.savez` do not know this keyword, and store its value as an array."""


def write_npz(file: Path | IO[bytes], arrays: Mapping[str, Any]) -> None:
    """Write arrays by name, as `np.savez` does.

    Raises:
        ValueError: An array holds Python objects, which NumPy would pickle.
    """
    for name, values in arrays.items():
        if np.asarray(values).dtype.hasobject:
            raise ValueError(f"array '{name}': got Python objects, expected numbers or text")
    np.savez(file, **arrays)


def load_numpy_file(file: Path | IO[bytes]) -> NDArray[Any] | Mapping[str, NDArray[Any]]:
    """Return the array of an .npy file, or the arrays of an .npz file, which are read on access.

    The result omits the stray array that `predict --save` of version 0.1.0 wrote with an older NumPy.
    """
    loaded = np.load(file, allow_pickle=False)
    if isinstance(loaded, np.ndarray):
        return loaded
    if _STRAY_ARRAY in loaded.files and np.ndim(loaded[_STRAY_ARRAY]) == 0:
        loaded.files.remove(_STRAY_ARRAY)
    arrays: Mapping[str, NDArray[Any]] = loaded
    return arrays
