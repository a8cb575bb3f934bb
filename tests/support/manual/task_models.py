"""Trains the small models of the guides on output kinds, on scikit-learn's bundled data."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import torch
from lightgbm import LGBMRegressor
from skl2onnx import to_onnx
from skl2onnx.common.data_types import FloatTensorType
from sklearn.datasets import load_diabetes, load_digits, load_iris
from sklearn.decomposition import PCA
from sklearn.discriminant_analysis import LinearDiscriminantAnalysis
from sklearn.ensemble import RandomForestRegressor
from sklearn.linear_model import LinearRegression, Ridge
from torch import nn


def _read_patients() -> tuple[Any, Any]:
    patients, progression = load_diabetes(return_X_y=True, as_frame=True, scaled=False)
    return patients[["bmi", "bp"]], progression


def _save_estimator(estimator: Any, file: Path, output: str, width: int) -> None:
    model = to_onnx(
        estimator,
        initial_types=[("input", FloatTensorType([None, estimator.n_features_in_]))],
        final_types=[(output, FloatTensorType([None, width]))],
        target_opset={"": 17, "ai.onnx.ml": 3},
    )
    file.parent.mkdir(exist_ok=True)
    onnx.save(model, file)


def _save_network(network: nn.Module, file: Path, example: torch.Tensor, names: list[str]) -> None:
    """Export a network, given the names of its input and of its outputs."""
    file.parent.mkdir(exist_ok=True)
    axes = {name: {0: "rows"} for name in names}
    torch.onnx.export(
        network.eval(), (example,), file, input_names=names[:1], output_names=names[1:], dynamic_axes=axes, dynamo=False
    )


def write_regressors(folder: Path) -> None:
    """Write `models/` and `quantiles/`."""
    patients, progression = _read_patients()
    estimators = {"ridge": Ridge(), "forest": RandomForestRegressor(30, max_depth=4, random_state=0)}
    for name, estimator in estimators.items():
        _save_estimator(estimator.fit(patients, progression), folder / f"models/{name}.onnx", "progression", 1)

    (folder / "quantiles").mkdir()
    for percent in (10, 50, 90):
        trees = LGBMRegressor(objective="quantile", alpha=percent / 100, num_leaves=4, n_jobs=1, verbose=-1)
        trees.fit(patients, progression).booster_.save_model(folder / f"quantiles/q{percent}.txt")


class _Gaussian(nn.Module):
    def __init__(self, features: torch.Tensor, targets: torch.Tensor) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(2, 16), nn.ReLU(), nn.Linear(16, 2))
        self.feature_scale, self.feature_mean = torch.std_mean(features, dim=0)
        self.target_scale, self.target_mean = torch.std_mean(targets)

    def forward(self, features: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        values = self.layers((features - self.feature_mean) / self.feature_scale)
        mean = values[:, :1] * self.target_scale + self.target_mean
        variance = nn.functional.softplus(values[:, 1:]) * self.target_scale**2
        return mean, variance


def write_gaussian_networks(folder: Path) -> None:
    """Write five networks that predict a mean and a variance into `nets/`."""
    patients, progression = _read_patients()
    features = torch.tensor(patients.to_numpy(np.float32))
    targets = torch.tensor(progression.to_numpy(np.float32))[:, None]
    for seed in range(5):
        torch.manual_seed(seed)
        network = _Gaussian(features, targets)
        optimizer = torch.optim.Adam(network.parameters(), lr=0.02)
        for _ in range(100):
            optimizer.zero_grad()
            mean, variance = network(features)
            nn.functional.gaussian_nll_loss(mean, targets, variance).backward()
            optimizer.step()
        _save_network(network, folder / f"nets/seed{seed}.onnx", features, ["input", "mean", "variance"])


def write_segmenters(folder: Path) -> None:
    """Write three networks into `nets/`, and a request with an unseen image into `zero.json`."""
    torch.manual_seed(0)
    images = torch.tensor(load_digits().images[:100] / 16, dtype=torch.float32)
    masks = (images > 0.4).long()
    noisy = (images + 0.1 * torch.randn_like(images))[:, None]
    for index in range(3):
        network = nn.Sequential(nn.Conv2d(1, 4, 3, padding=1), nn.ReLU(), nn.Conv2d(4, 2, 1))
        optimizer = torch.optim.Adam(network.parameters(), lr=0.05)
        for _ in range(50):
            optimizer.zero_grad()
            nn.functional.cross_entropy(network(noisy[1:]), masks[1:]).backward()
            optimizer.step()
        _save_network(network, folder / f"nets/net{index}.onnx", noisy, ["image", "scores"])
    (folder / "zero.json").write_text(json.dumps({"instances": noisy[:1].tolist()}))


def write_encoders(folder: Path) -> None:
    """Write two projections of the iris flowers into `encoders/`."""
    flowers, species = load_iris(return_X_y=True)
    for name, projection in {"pca": PCA(2), "lda": LinearDiscriminantAnalysis()}.items():
        # skl2onnx would export LDA as a classifier. Both projections are linear, so a regression reproduces them.
        linear = LinearRegression().fit(flowers, projection.fit_transform(flowers, species))
        _save_estimator(linear, folder / f"encoders/{name}.onnx", "embedding", 2)


def write_tone_detector(file: Path) -> None:
    """Write a model that correlates a clip of 1,000 samples with three sine waves."""
    waves = np.sin(2 * np.pi * np.outer([0.05, 0.1, 0.2], np.arange(1000)))
    layer = nn.Linear(1000, 3)
    layer.load_state_dict({"weight": torch.tensor(waves / 60), "bias": torch.full([3], -4.0)})
    _save_network(nn.Sequential(layer, nn.Sigmoid()), file, torch.zeros(2, 1000), ["clip", "scores"])
