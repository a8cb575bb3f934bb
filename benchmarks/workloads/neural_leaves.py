"""The leaves of neural_projects.py: one small image classifier, which loads the weights of each fold in each call."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import nn

DISEASES = ("healthy", "blight", "mosaic", "rust")
FOLDS = 5
SIDE = 32
WIDTHS = (16, 32, 64)
PROJECT_RECORDS = 532


def build_network() -> nn.Module:
    """Return a convolutional network with random weights."""
    layers = nn.Sequential()
    for inputs, outputs in zip((3, *WIDTHS[:-1]), WIDTHS, strict=True):
        layers.extend([nn.Conv2d(inputs, outputs, 3, padding=1), nn.BatchNorm2d(outputs), nn.ReLU(), nn.MaxPool2d(2)])
    return layers.extend([nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(WIDTHS[-1], len(DISEASES))])


@dataclass(frozen=True)
class LeafClassifier:
    """The network, and the weights of its folds."""

    network: nn.Module
    states: list[dict[str, Any]]

    @torch.no_grad()
    def predict(self, record: dict[str, Any]) -> dict[str, float]:
        """Return the folds' mean probability of each disease, for a photo and its mirror image."""
        photo = torch.from_numpy(np.asarray(record["pixels"], np.float32) / 255)
        views = torch.stack([photo, photo.flip(-1)])
        probabilities = []
        for state in self.states:
            self.network.load_state_dict(state)
            probabilities.append(self.network(views).softmax(dim=1))
        return dict(zip(DISEASES, torch.cat(probabilities).mean(dim=0).tolist(), strict=True))


def write_models() -> list[dict[str, Any]]:
    """See projects.py. The photos are noise of different brightness."""
    torch.manual_seed(0)
    for fold in range(FOLDS):
        torch.save(build_network().state_dict(), f"fold-{fold}.pt")
    random = np.random.default_rng(0)
    brightnesses = random.integers(64, 256, PROJECT_RECORDS)
    return [{"pixels": random.integers(0, brightness, (3, SIDE, SIDE)).tolist()} for brightness in brightnesses]


def load_service() -> LeafClassifier:
    """See projects.py."""
    return LeafClassifier(build_network().eval(), [torch.load(f"fold-{fold}.pt") for fold in range(FOLDS)])
