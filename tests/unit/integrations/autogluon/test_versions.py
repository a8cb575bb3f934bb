"""The versions of training that a predictor's folder records."""

from __future__ import annotations

import json
import pickle
from pathlib import Path

import pytest
import sklearn
from sklearn.preprocessing import StandardScaler

from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.integrations.autogluon.versions import read_versions


def test_only_exact_versions_of_used_libraries_are_read(tmp_path: Path) -> None:
    packages = {"scikit_learn": "1.7.2", "lightgbm": "4.6.0", "torch": "2.7.1", "jupyter": "1.0", "numpy": "2 --pre"}
    (tmp_path / "version.txt").write_text("1.4.0\n")
    (tmp_path / "metadata.json").write_text(json.dumps({"py_version": "3.12", "packages": packages}))
    (tmp_path / "models").mkdir()
    (tmp_path / "models/trainer.pkl").write_bytes(b"cautogluon.tabular.models.lgb.lgb_model\nLGBModel\n.")
    (tmp_path / "learner.pkl").write_bytes(pickle.dumps({"_sklearn_version": "1.7.2"}))

    expected = ("autogluon-tabular==1.4.0", "lightgbm==4.6.0", "python==3.12", "scikit-learn==1.7.2")
    assert read_versions(tmp_path) == expected


def test_shadowed_scikit_learn_in_the_metadata_is_ignored(tmp_path: Path) -> None:
    (tmp_path / "version.txt").write_text("1.4.0")
    (tmp_path / "metadata.json").write_text(json.dumps({"py_version": "3.12", "packages": {"scikit-learn": "1.0.2"}}))
    assert read_versions(tmp_path) == ("autogluon-tabular==1.4.0", "python==3.12")

    fold = tmp_path / "models/LinearModel_BAG_L1/S1F1"
    fold.mkdir(parents=True)
    (fold / "model.pkl").write_bytes(pickle.dumps(StandardScaler()))
    assert read_versions(tmp_path)[2:] == (f"scikit-learn=={sklearn.__version__}",)


@pytest.mark.parametrize("content", [b"", b"\xff", b"[]", b"{}", b'{"py_version": null, "packages": 1}'])
def test_damaged_metadata_leaves_the_version_of_autogluon(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "version.txt").write_text("1.10.0")
    (tmp_path / "metadata.json").write_bytes(content)
    assert read_versions(tmp_path) == ("autogluon-tabular==1.10.0",)


@pytest.mark.parametrize(("version", "message"), [("1.3.1", "1.4 or later"), ("", "no valid"), ("1.4 -U", "no valid")])
def test_unsupported_version_is_rejected(tmp_path: Path, version: str, message: str) -> None:
    (tmp_path / "version.txt").write_text(version)
    with pytest.raises(ModelInvalidError, match=message):
        read_versions(tmp_path)
