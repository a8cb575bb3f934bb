"""`has_pickle` recognizes what common libraries write, and accepts plain arrays."""

from __future__ import annotations

import pickle
from pathlib import Path

import joblib
import numpy as np
import pytest

from ensemble_runtime.models.backends.pickles import has_pickle


@pytest.mark.parametrize("protocol", range(pickle.HIGHEST_PROTOCOL + 1))
@pytest.mark.parametrize("size", [3, 100_000])
def test_pickle_of_any_protocol_is_found(protocol: int, size: int, tmp_path: Path) -> None:
    path = tmp_path / "model"
    path.write_bytes(pickle.dumps({"weights": np.arange(size)}, protocol))
    assert has_pickle(path)


@pytest.mark.parametrize("protocol", range(pickle.HIGHEST_PROTOCOL + 1))
def test_object_after_long_plain_data_is_found(protocol: int, tmp_path: Path) -> None:
    path = tmp_path / "model"
    path.write_bytes(pickle.dumps([list(range(100_000)), Path("x")], protocol))
    assert has_pickle(path)


@pytest.mark.parametrize("compress", [0, "zlib", "gzip", "bz2", "xz", "lzma"])
def test_joblib_file_is_found(compress: int | str, tmp_path: Path) -> None:
    joblib.dump({"weights": np.arange(100_000)}, tmp_path / "model", compress=compress)
    assert has_pickle(tmp_path / "model")


@pytest.mark.parametrize("save", [np.savez, np.savez_compressed])
def test_archive_is_found_only_with_an_array_of_objects(save, tmp_path: Path) -> None:
    save(tmp_path / "plain.npz", weights=np.arange(4), names=np.array(["O"]))
    save(tmp_path / "objects.npz", weights=np.arange(4), settings=np.array({"a": 1}))
    assert not has_pickle(tmp_path / "plain.npz")
    assert has_pickle(tmp_path / "objects.npz")


def test_raw_weights_are_accepted(tmp_path: Path) -> None:
    random = np.random.default_rng(0)
    for _ in range(300):
        (tmp_path / "weights").write_bytes(random.normal(size=int(random.integers(1, 40_000))).astype("f4").tobytes())
        assert not has_pickle(tmp_path / "weights")
