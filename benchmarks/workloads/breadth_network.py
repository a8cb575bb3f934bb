"""The Python member of breadth.py. It is no torch module, so `save` cannot export it."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd
import torch
from numpy.typing import NDArray

HIDDEN_UNITS = 256
EPOCHS = 30


class Classifier:
    """A network behind a NumPy interface."""

    def __init__(self, network: torch.nn.Module) -> None:
        self._network = network

    def __call__(self, numbers: NDArray[np.float32]) -> NDArray[np.float32]:
        """Return the probabilities of two classes for each row."""
        with torch.no_grad():
            logits = self._network(torch.tensor(numbers))
        return np.asarray(logits.softmax(dim=1))


def select_numbers(frame: pd.DataFrame) -> NDArray[np.float32]:
    """Return the numeric columns, with zeros for nulls."""
    numbers = frame.select_dtypes("number").fillna(0)
    return np.asarray(numbers, np.float32)


def train_classifier(numbers: NDArray[np.float32], labels: NDArray[Any]) -> Classifier:
    """Train an MLP with two hidden layers."""
    torch.manual_seed(0)
    network = torch.nn.Sequential(
        torch.nn.Linear(numbers.shape[1], HIDDEN_UNITS),
        torch.nn.ReLU(),
        torch.nn.Linear(HIDDEN_UNITS, HIDDEN_UNITS),
        torch.nn.ReLU(),
        torch.nn.Linear(HIDDEN_UNITS, 2),
    )
    optimizer = torch.optim.Adam(network.parameters())
    for _ in range(EPOCHS):
        optimizer.zero_grad()
        loss = torch.nn.functional.cross_entropy(network(torch.tensor(numbers)), torch.tensor(labels))
        loss.backward()
        optimizer.step()
    return Classifier(network.eval())
