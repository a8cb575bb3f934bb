"""The heartbeats of neural_projects.py: three TorchScript folds in a wrapper that was never put into eval mode."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import nn

RHYTHMS = ("normal", "fibrillation", "other", "noise")
FOLDS = 3
SAMPLES = 1000
WIDTHS = (16, 32, 64)
KERNEL = 7
PROJECT_RECORDS = 532


class ResidualStage(nn.Module):
    """Two convolutions with a skip connection, which halve the length."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        self.layers = nn.Sequential(
            nn.Conv1d(inputs, outputs, KERNEL, stride=2, padding=KERNEL // 2),
            nn.BatchNorm1d(outputs),
            nn.ReLU(),
            nn.Dropout(0.2),
            nn.Conv1d(outputs, outputs, KERNEL, padding=KERNEL // 2),
            nn.BatchNorm1d(outputs),
        )
        self.skip = nn.Conv1d(inputs, outputs, 1, stride=2)

    def forward(self, features: torch.Tensor) -> torch.Tensor:
        """Return features with the shape (signals, outputs, length / 2)."""
        return torch.relu(self.layers(features) + self.skip(features))


class FoldMean(nn.Module):
    """The mean of the folds' probabilities."""

    def __init__(self, folds: list[Any]) -> None:
        super().__init__()
        self.folds = nn.ModuleList(folds)
        self.smoothing = nn.Dropout(0.0)

    def forward(self, signals: torch.Tensor) -> Any:
        """Return probabilities with the shape (signals, rhythms)."""
        probabilities = [fold(signals).softmax(dim=1) for fold in self.folds]
        return self.smoothing(torch.stack(probabilities).mean(dim=0))


@dataclass(frozen=True)
class RhythmClassifier:
    """The service around the wrapper."""

    model: FoldMean

    @torch.no_grad()
    def predict(self, record: dict[str, Any]) -> dict[str, float]:
        """Return the probability of each rhythm."""
        signal = np.asarray(record["millivolts"], np.float32)
        signal = (signal - signal.mean()) / signal.std()
        probabilities = self.model(torch.from_numpy(signal)[None, None])
        return dict(zip(RHYTHMS, probabilities[0].tolist(), strict=True))


def write_models() -> list[dict[str, Any]]:
    """See projects.py. The records are noisy pulses of different rates."""
    torch.manual_seed(0)
    for fold in range(FOLDS):
        stages = map(ResidualStage, (1, *WIDTHS[:-1]), WIDTHS)
        network = nn.Sequential(*stages, nn.AdaptiveAvgPool1d(1), nn.Flatten(), nn.Linear(WIDTHS[-1], len(RHYTHMS)))
        torch.jit.script(network.eval()).save(f"fold-{fold}.pt")

    random = np.random.default_rng(0)
    records = []
    for rate in random.uniform(0.02, 0.08, PROJECT_RECORDS):
        signal = np.sin(rate * np.arange(SAMPLES)) ** 16 + random.normal(0, 0.05, SAMPLES)
        records.append({"millivolts": signal.round(3).tolist()})
    return records


def load_service() -> RhythmClassifier:
    """See projects.py."""
    return RhythmClassifier(FoldMean([torch.jit.load(f"fold-{fold}.pt") for fold in range(FOLDS)]))
