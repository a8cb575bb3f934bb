"""Run with pytest, after installing this folder."""

from pathlib import Path

import numpy as np
import pytest

from ensemble_runtime.plugins import check_backend, check_engine, check_rule
from ensemblectl.plugins import check_integration


@pytest.fixture
def model_file(tmp_path: Path) -> Path:
    weights = np.arange(12, dtype=np.float32).reshape(4, 3)
    weights[2] = 0
    np.savez(tmp_path / "model.npz", weights=weights, bias=np.ones(3, np.float32))
    return tmp_path / "model.npz"


def test_backend(model_file: Path) -> None:
    check_backend("Npz", model_file)


def test_engine(model_file: Path) -> None:
    check_engine("linear.cpu.pruned", model_file)


def test_rule() -> None:
    check_rule("Midrange")


def test_integration() -> None:
    check_integration("LinearBag", Path(__file__).with_name("example.bag"))
