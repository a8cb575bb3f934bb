"""Writes the members of gpu.py as torch.export archives with random weights.

Usage: `python gpu_models.py ARCHITECTURE DATATYPE SHAPE PRECISION FILE...`. Each file has the same graph and different
weights. The architectures come from torchvision and transformers.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable

import torch
from torch import nn
from torch.export import Dim

VOCABULARY = 256
"""The number of token IDs that requests use. BERT's vocabulary is larger."""


class Classifier(nn.Module):
    """Wraps a network as a user would: it normalizes bytes, and returns class probabilities in FP32."""

    def __init__(self, net: nn.Module, datatype: torch.dtype, precision: torch.dtype) -> None:
        super().__init__()
        self.net = net
        self._bytes, self._precision = datatype is torch.uint8, precision
        self._tokens = datatype is torch.int64

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Return the class probabilities."""
        if self._bytes:
            x = (x.to(self._precision) / 255 - 0.45) / 0.225
        elif not self._tokens:
            x = x.to(self._precision)
        return self.net(x).float().softmax(-1)


class Residual(nn.Module):
    """Two convolutions with batch norms, and a skip connection."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.inner = nn.Sequential(
            nn.Conv2d(width, width, 3, padding=1, bias=False), nn.BatchNorm2d(width), nn.ReLU(),
            nn.Conv2d(width, width, 3, padding=1, bias=False), nn.BatchNorm2d(width),
        )  # fmt: skip

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Return the sum of both branches."""
        return (x + self.inner(x)).relu()


class Bert(nn.Module):
    """BERT-base, returning only its logits."""

    def __init__(self) -> None:
        super().__init__()
        from transformers import BertConfig, BertForSequenceClassification

        self.bert = BertForSequenceClassification(BertConfig(num_labels=2))

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        """Return two logits."""
        logits: torch.Tensor = self.bert(input_ids=tokens).logits
        return logits


def _vision(name: str) -> Callable[[], nn.Module]:
    def build() -> nn.Module:
        from torchvision import models

        net: nn.Module = getattr(models, name)(weights=None)
        return net

    return build


def _cnn(width: int) -> Callable[[], nn.Module]:
    return lambda: nn.Sequential(
        nn.Conv2d(3, width, 3, padding=1), Residual(width), nn.MaxPool2d(2), Residual(width),
        nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(width, 10),
    )  # fmt: skip


def _transformer() -> nn.Module:
    layer = nn.TransformerEncoderLayer(64, 4, 128, dropout=0.0, batch_first=True)
    encoder = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
    return nn.Sequential(nn.Embedding(VOCABULARY, 64), encoder, nn.Flatten(), nn.LazyLinear(10))


def _mlp() -> nn.Module:
    return nn.Sequential(nn.Linear(784, 256), nn.ReLU(), nn.Linear(256, 10))


ARCHITECTURES: dict[str, Callable[[], nn.Module]] = {
    **{name: _vision(name) for name in ("resnet50", "resnet101", "densenet121", "vgg19")},
    "bert": Bert,
    "small-cnn": _cnn(8),
    "medium-cnn": _cnn(12),
    "wide-cnn": _cnn(16),
    "small-transformer": _transformer,
    "mlp": _mlp,
}


def export(architecture: str, datatype: str, shape: tuple[int, ...], precision: str, files: list[str]) -> None:
    """Export an architecture once, and save it to each file with different weights."""
    torch.manual_seed(0)
    wanted = getattr(torch, precision)
    example = (255 * torch.rand(4, *shape)).to(getattr(torch, datatype))
    plain = Classifier(ARCHITECTURES[architecture](), example.dtype, torch.float32)
    _calibrate(plain, example)
    model = Classifier(plain.net.eval().to(wanted), example.dtype, wanted).eval()
    program = torch.export.export(model, (example,), dynamic_shapes=({0: Dim("rows", max=65_536)},))
    for file in files:
        for tensor in program.state_dict.values():
            if tensor.is_floating_point():
                tensor.data.mul_(torch.empty_like(tensor).uniform_(0.95, 1.05))
        torch.export.save(program, file)


def _calibrate(model: nn.Module, example: torch.Tensor) -> None:
    """Calibrate the batch norms on one batch. Otherwise activations grow with depth until FP16 overflows."""
    for module in model.modules():
        if isinstance(module, nn.BatchNorm2d):
            module.momentum = None
    with torch.no_grad():
        model.train()(example)


if __name__ == "__main__":
    warnings.filterwarnings("ignore")
    _architecture, _datatype, _shape, _precision, *_files = sys.argv[1:]
    export(_architecture, _datatype, tuple(map(int, _shape.split(","))), _precision, _files)
