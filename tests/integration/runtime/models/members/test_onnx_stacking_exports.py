"""ONNX exports of torch and scikit-learn are stacked without replicated nodes, and match their members."""

from __future__ import annotations

import logging
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
import torch
from skl2onnx import to_onnx
from sklearn.neural_network import MLPClassifier
from torch import nn

from ensemble_runtime.config import Datatype, Member, ModelFormat, ModelSource, TensorSpec
from ensemble_runtime.models.backends.registry import architecture_hash
from ensemble_runtime.models.engines.fusion.group import FusionGroup
from ensemble_runtime.models.members.fusion import SequentialModel
from ensemble_runtime.models.members.loader import load_member
from support.engines import build_with


class Residual(nn.Module):
    """A residual block after a convolution whose input all members share."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = nn.Conv2d(3, 8, 3, stride=2), nn.Conv2d(8, 8, 3, padding=1)
        self.norm, self.head = nn.BatchNorm2d(8), nn.Linear(8, 3)
        self.norm.running_mean.normal_()

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = torch.relu(self.first(x))
        x = torch.relu(x + self.norm(self.second(x)))
        return self.head(nn.functional.adaptive_avg_pool2d(x, 1).flatten(1))


class Transformer(nn.Module):
    """A transformer layer over image patches or tokens."""

    def __init__(self, entry: nn.Module, length: int) -> None:
        super().__init__()
        self.entry, self.places = entry, nn.Parameter(torch.randn(1, length, 8))
        self.layer = nn.TransformerEncoderLayer(8, 2, 16, batch_first=True, activation="gelu")
        self.head = nn.Linear(8, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        tokens = self.entry(x)
        if tokens.dim() == 4:
            tokens = tokens.flatten(2).transpose(1, 2)
        return torch.softmax(self.head(self.layer(tokens + self.places)[:, 0]), -1)


class Attention(nn.Module):
    """Attention over sequences of any length. torch's own layer would export a fixed length."""

    def __init__(self) -> None:
        super().__init__()
        self.words, self.all, self.head = nn.Embedding(20, 8), nn.Linear(8, 24), nn.Linear(8, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        heads = self.all(self.words(x)).view(x.shape[0], x.shape[1], 6, 4).transpose(1, 2)
        query, key, value = heads.split(2, 1)
        found = torch.softmax(query @ key.transpose(2, 3), -1) @ value
        return self.head(found.transpose(1, 2).flatten(2))


class Standardised(nn.Module):
    """Standardizes with training statistics that are literals in its code."""

    def __init__(self) -> None:
        super().__init__()
        self.net, (self.mean, self.spread) = perceptron(), (0.5 + torch.rand(2)).tolist()

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.net((x - self.mean) / self.spread)


def perceptron() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 3), nn.Softmax(-1))


NETS: dict[str, tuple[Callable[[], nn.Module], tuple[int, ...]]] = {
    "perceptron": (perceptron, (4,)),
    "standardised": (Standardised, (4,)),
    "residual": (Residual, (3, 9, 9)),
    "patches": (lambda: Transformer(nn.Conv2d(3, 8, 4, stride=4), 4), (3, 8, 8)),
    "words": (lambda: Transformer(nn.Embedding(20, 8), 6), (6,)),
}


def export_torch(path: Path, seed: int, name: str, opset: int) -> None:
    torch.manual_seed(seed)
    build, shape = NETS[name]
    example = torch.ones(2, *shape, dtype=torch.int64 if name == "words" else torch.float32)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        torch.onnx.export(
            build().eval(), (example,), str(path), input_names=["x"], output_names=["y"], opset_version=opset,
            dynamic_axes={"x": {0: "n"}, "y": {0: "n"}}, dynamo=False,
        )  # fmt: skip


def export_scikit_learn(path: Path, seed: int) -> None:
    random = np.random.default_rng(seed)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # convergence warnings
        net = MLPClassifier((8,), max_iter=5, random_state=seed)
        net.fit(random.normal(size=(60, 4)), random.integers(0, 3, 60))
    onnx.save(to_onnx(net, np.zeros((1, 4), "f4")), path)


@pytest.mark.parametrize(
    ("name", "opset"),
    [
        *((name, 17) for name in NETS),
        *(pytest.param(name, opset, marks=pytest.mark.slow) for name in NETS for opset in (14, 20)),
        ("sklearn", 0),
    ],
)
def test_exported_models_are_fully_stacked(
    name: str, opset: int, tmp_path: Path, core: Any, caplog: pytest.LogCaptureFixture
) -> None:
    paths = [tmp_path / f"{seed}.onnx" for seed in range(3)]
    for seed, path in enumerate(paths):
        export_torch(path, seed, name, opset) if opset else export_scikit_learn(path, seed)
    assert len({architecture_hash(path, ModelFormat.ONNX) for path in paths}) == 1
    datatype = Datatype.INT64 if name == "words" else Datatype.FP32
    inputs = (TensorSpec(name="x", datatype=datatype, shape=NETS[name][1] if opset else (4,)),)
    outputs = (TensorSpec(name="y" if opset else "probabilities", datatype=Datatype.FP32, shape=(3,)),)
    members = [
        Member(
            name=f"m{path.stem}",
            model=ModelSource(uri=path.as_uri(), format=ModelFormat.ONNX),
            outputs={} if opset else {"probabilities": "output_probability"},
        )
        for path in paths
    ]
    models = [load_member(member, path, inputs, outputs, core) for member, path in zip(members, paths, strict=True)]
    caplog.set_level(logging.INFO)
    fused = build_with("onnx.fusion.stacked", FusionGroup(members, models, paths, inputs, outputs, core))
    assert fused is not None
    assert "separate nodes" not in caplog.text
    for rows in (1, 5):
        random = np.random.default_rng(rows)
        shape = (rows, *inputs[0].shape)
        x = random.integers(0, 20, shape) if name == "words" else random.normal(size=shape).astype("f4")
        for found, expected in zip(fused.predict([x]), SequentialModel(models).predict([x]), strict=True):
            np.testing.assert_allclose(found, expected, rtol=1e-4, atol=1e-5)


def test_stacked_model_accepts_any_sequence_length(tmp_path: Path, core: Any) -> None:
    paths = [tmp_path / f"{seed}.onnx" for seed in range(3)]
    for seed, path in enumerate(paths):
        torch.manual_seed(seed)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            torch.onnx.export(
                Attention().eval(), (torch.ones(2, 6, dtype=torch.int64),), str(path),
                input_names=["x"], output_names=["y"],
                dynamic_axes={"x": {0: "n", 1: "t"}, "y": {0: "n", 1: "t"}}, opset_version=17, dynamo=False,
            )  # fmt: skip
    inputs = (TensorSpec(name="x", datatype=Datatype.INT64, shape=(-1,)),)
    outputs = (TensorSpec(name="y", datatype=Datatype.FP32, shape=(-1, 3)),)
    members = [Member(name=f"m{p.stem}", model=ModelSource(uri=p.as_uri(), format=ModelFormat.ONNX)) for p in paths]
    models = [load_member(member, path, inputs, outputs, core) for member, path in zip(members, paths, strict=True)]
    fused = build_with("onnx.fusion.stacked", FusionGroup(members, models, paths, inputs, outputs, core))
    assert fused is not None
    for shape in ((1, 32), (3, 1), (2, 50)):
        x = np.random.default_rng(0).integers(0, 20, shape)
        for found, expected in zip(fused.predict([x]), SequentialModel(models).predict([x]), strict=True):
            np.testing.assert_allclose(found, expected, rtol=1e-4, atol=1e-5)
