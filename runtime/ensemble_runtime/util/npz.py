"""Writes and opens NumPy's files without pickle, in the same way on all supported versions of NumPy."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import IO, Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.migrations.arrays import remove_stray_array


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
    """Return the array of an .npy file, or the arrays of an .npz file, which are read on access."""
    loaded = np.load(file, allow_pickle=False)
    if isinstance(loaded, np.ndarray):
        return loaded
    remove_stray_array(loaded)
    arrays: Mapping[str, NDArray[Any]] = loaded
    return arrays
