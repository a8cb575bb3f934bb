"""Files of arrays hold no pickle, and no array that their writer did not name."""

from __future__ import annotations

import zipfile
from pathlib import Path

import numpy as np
import pytest

from ensemble_runtime.util.npz import load_numpy_file, write_npz
from ensemblectl.data.files import read_rows

ROWS = np.arange(6.0).reshape(3, 2)


def write_with_allow_pickle(file: Path, value: np.ndarray) -> Path:
    """Write the array `y`, and one with a name that `np.savez` of a newer NumPy takes as its keyword."""
    np.savez(file, y=ROWS)
    with zipfile.ZipFile(file, "a") as archive, archive.open("allow_pickle.npy", "w") as entry:
        np.save(entry, value)
    return file


def test_python_objects_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="'labels': got Python objects"):
        write_npz(tmp_path / "rows.npz", {"x": ROWS, "labels": np.array(["a", None])})
    assert not list(tmp_path.iterdir())


def test_stray_array_of_numpy_1_is_ignored(tmp_path: Path) -> None:
    arrays = read_rows(write_with_allow_pickle(tmp_path / "saved.npz", np.array(False)))
    assert list(arrays) == ["y"]
    np.testing.assert_array_equal(arrays["y"], ROWS)


def test_column_with_the_name_of_the_stray_array_is_kept(tmp_path: Path) -> None:
    file = write_with_allow_pickle(tmp_path / "rows.npz", np.array([True, False, True]))
    assert list(load_numpy_file(file)) == ["y", "allow_pickle"]
