"""Predictors of the oldest supported AutoGluon, which needs an older Python, are served with its own results."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from support.autogluon_predictors import OLDEST, TRAINING, provide_predictor
from support.autogluon_workspace import Workspace, list_fallbacks

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture
def trained(tmp_path: Path) -> Path:
    """A calibrated stack."""
    return shutil.copytree(provide_predictor("binary", OLDEST), tmp_path / "trained")


def test_fast_features_equal_those_of_the_generator_or_fall_back(tmp_path: Path) -> None:
    Workspace(tmp_path, tmp_path, OLDEST).run("python", "-P", TRAINING.with_name("autogluon_features.py"))


@pytest.mark.parametrize("model", [None, "NeuralNetTorch_BAG_L2"])
def test_predictor_of_the_oldest_version_matches_autogluon(trained: Path, tmp_path: Path, model: str | None) -> None:
    workspace = Workspace(tmp_path, trained, OLDEST)
    spec, messages = workspace.init(*(["--model", model] if model else []))
    assert "autogluon-tabular==1.4.0" in spec["members"][0]["model"]["trainedWith"]
    if model is None:
        assert spec["outputs"][0]["temperature"] != 1
    else:
        # The fast path does not know this version's CatBoost models, so AutoGluon runs them.
        assert list_fallbacks(messages) == ["KNeighbors_BAG_L1", "CatBoost_BAG_L1"]
    workspace.assert_verified("--strict")


@pytest.mark.hub
def test_training_environment_serves_a_predictor_of_another_version(trained: Path, tmp_path: Path) -> None:
    workspace = Workspace(tmp_path, trained)
    assert "--training-env" in workspace.init(exit_code=68)[1]
    workspace.init("--training-env")
    workspace.assert_verified("--training-env", "--strict")

    shutil.rmtree(workspace.trained / "predictor")
    assert "original predictor" in workspace.verify("--training-env", exit_code=80)
