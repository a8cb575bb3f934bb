"""A project of unseen_projects.py: five seeds of a small network with embeddings, on a row of a table."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import nn

SEEDS = 5
NUMBERS = ("price", "position", "hour", "impressions", "rating")
CARDINALITIES = {"advertiser": 500, "site": 200, "device": 6}
EMBEDDING = 16


class ClickNetwork(nn.Module):
    """An embedding for each category, and two hidden layers."""

    def __init__(self) -> None:
        super().__init__()
        self.embeddings = nn.ModuleList(nn.Embedding(count, EMBEDDING) for count in CARDINALITIES.values())
        self.normalization = nn.BatchNorm1d(len(NUMBERS))
        layers: list[nn.Module] = []
        for inputs, outputs in ((EMBEDDING * len(CARDINALITIES) + len(NUMBERS), 256), (256, 128)):
            layers += [nn.Linear(inputs, outputs), nn.ReLU(), nn.BatchNorm1d(outputs), nn.Dropout(0.2)]
        self.layers = nn.Sequential(*layers, nn.Linear(128, 1))

    def forward(self, categories: torch.Tensor, numbers: torch.Tensor) -> Any:
        """Return logits with the shape (rows, 1)."""
        embedded = [embedding(categories[:, column]) for column, embedding in enumerate(self.embeddings)]
        return self.layers(torch.cat([*embedded, self.normalization(numbers)], dim=1))


def write_models() -> list[dict[str, Any]]:
    """See projects.py."""
    for seed in range(SEEDS):
        torch.manual_seed(seed)
        torch.save(ClickNetwork().state_dict(), f"seed-{seed}.pth")
    random = np.random.default_rng(8)
    records = []
    for _ in range(560):
        numbers = {name: round(random.gamma(2), 2) for name in NUMBERS}
        records.append(numbers | {name: int(random.integers(count)) for name, count in CARDINALITIES.items()})
    return records


class Service:
    """Estimates the probability of a click."""

    def __init__(self) -> None:
        self.models = [ClickNetwork().eval() for _ in range(SEEDS)]
        for seed, model in enumerate(self.models):
            model.load_state_dict(torch.load(f"seed-{seed}.pth"))

    @torch.no_grad()
    def predict(self, impression: dict[str, Any]) -> dict[str, float]:
        """Return the mean of the seeds, and their standard deviation."""
        categories = torch.tensor([[impression[name] for name in CARDINALITIES]])
        numbers = torch.tensor([[impression[name] for name in NUMBERS]], dtype=torch.float32)
        probabilities = [model(categories, numbers).sigmoid().item() for model in self.models]
        return {"click": float(np.mean(probabilities)), "spread": float(np.std(probabilities))}


def load_service() -> Service:
    """See projects.py."""
    return Service()
