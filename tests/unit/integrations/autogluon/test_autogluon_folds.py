"""The parts of an imported AutoGluon predictor that need no AutoGluon: its files, encoders and version check."""

from __future__ import annotations

from importlib import metadata
from pathlib import Path

import numpy as np
import pytest
from sklearn.preprocessing import QuantileTransformer

from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.integrations.autogluon.backend import load_fold
from ensemble_runtime.integrations.autogluon.encoders import NumericColumns
from ensemble_runtime.integrations.autogluon.files import FoldHeader, read_content, write_file
from ensemble_runtime.integrations.autogluon.loading import get_python_version


class Trap:
    def __init__(self, marker: Path) -> None:
        self.marker = marker

    def __reduce__(self):
        return self.marker.touch, ()


@pytest.mark.parametrize(
    ("header", "allow_pickle", "remedy"),
    [
        (FoldHeader(autogluon="1.6.3", python=get_python_version()), False, "allowPickle"),
        (FoldHeader(autogluon="1.2.0", python=get_python_version()), True, "autogluon.tabular==1.2.0"),
        (FoldHeader(autogluon="1.6.3", python="3.9"), True, "use Python 3.9"),
    ],
)
def test_file_is_not_unpickled_without_the_opt_in_and_its_versions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, header: FoldHeader, allow_pickle: bool, remedy: str
) -> None:
    monkeypatch.setattr(metadata, "version", lambda _: "1.6.3")
    write_file(tmp_path / "fold", header, {"model": Trap(tmp_path / "unpickled")})
    with pytest.raises(ModelInvalidError, match=remedy):
        read_content(tmp_path / "fold", allow_pickle=allow_pickle)
    assert not (tmp_path / "unpickled").exists()


def test_other_files_are_not_taken_for_folds(tmp_path: Path) -> None:
    write_file(tmp_path / "generator", FoldHeader(), {})
    with pytest.raises(ModelInvalidError, match="feature generator"):
        load_fold(tmp_path / "generator", 1, allow_pickle=True)
    (tmp_path / "model.pkl").write_bytes(b"\x80\x05N.")
    with pytest.raises(ModelInvalidError, match="ensemblectl init"):
        load_fold(tmp_path / "model.pkl", 1, allow_pickle=True)


@pytest.mark.parametrize("seed", range(10))
def test_quantile_encoding_matches_scikit_learn(seed: int) -> None:
    random = np.random.default_rng(seed)
    training = np.column_stack([random.lognormal(size=200), random.poisson(1, 200), random.random(200) < 0.1])
    scaler = QuantileTransformer(n_quantiles=int(random.integers(2, 200)), output_distribution="normal").fit(training)
    rows = np.concatenate([training, random.normal(scale=5, size=(50, 3))])
    positions = np.arange(3)
    columns = NumericColumns(positions, positions, quantiles=scaler.quantiles_.T, levels=scaler.references_)
    np.testing.assert_allclose(columns.encode(rows), scaler.transform(rows), atol=1e-9)
