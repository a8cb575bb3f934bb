"""`ensemblectl init` never serves the few models of an AutoGluon predictor that it can read without AutoGluon."""

from __future__ import annotations

from pathlib import Path

import pytest


@pytest.mark.parametrize("argument", [".", "predictor", "predictor/models", "predictor/predictor.pkl", "predictor/*"])
def test_predictor_is_rejected_by_name(ensemblectl, tmp_path: Path, argument: str) -> None:
    for name in ("predictor.pkl", "learner.pkl", "models/trainer.pkl", "models/XGBoost_BAG_L1/S1F1/xgb.ubj"):
        file = tmp_path / "predictor" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    rejected = ensemblectl("init", tmp_path / argument)
    assert (rejected.returncode, rejected.stdout) == (68, "")
    assert "an AutoGluon predictor" in rejected.stderr
