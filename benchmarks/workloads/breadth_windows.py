"""The forecasters of breadth.py: tiny networks that each read a window of another length."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from benchmarks.workloads.breadth_models import Members, Record

HORIZON = 6
WINDOWS = (12, 24, 36)
SERIES_LENGTHS = (30, 90)
HIDDEN_UNITS = 64
EPOCHS = 30


def generate_series(count: int) -> tuple[list[Record], NDArray[np.float32]]:
    """Return records with seasonal series of different lengths, and the values that follow each."""
    random = np.random.default_rng(0)
    records = []
    futures = []
    for length in random.integers(*SERIES_LENGTHS, size=count):
        steps = np.arange(length + HORIZON)
        values = np.sin(steps / 2 + random.uniform(0, 6)) + random.normal(0, 0.1, len(steps))
        records.append({"history": values[:length].round(4).tolist()})
        futures.append(values[length:])
    return records, np.array(futures, np.float32)


def cut_window(record: Record, length: int) -> NDArray[np.float32]:
    """Return the latest values as one row, with zeros before a shorter series."""
    latest = record["history"][-length:]
    window = np.zeros((1, length), np.float32)
    window[0, length - len(latest) :] = latest
    return window


@dataclass(frozen=True)
class Forecasters:
    """The mean of some networks, each with its function."""

    members: Members

    def list_save_arguments(self) -> dict[str, Any]:
        """Return the keywords of `save`."""
        return {"members": self.members}

    def predict(self, records: Sequence[Record], *, catboost_threads: int = -1) -> list[Any]:
        """Loop over the functions, and call each network once."""
        forecasts = []
        for network, function in self.members.values():
            windows = np.concatenate([function(record) for record in records])
            with torch.no_grad():
                forecasts.append(network(torch.from_numpy(windows)).numpy())
        return list(np.mean(forecasts, axis=0).tolist())


def train_forecasters(records: Sequence[Record], futures: NDArray[np.float32]) -> Forecasters:
    """Train an MLP with two hidden layers for each length of the window."""
    torch.manual_seed(0)
    members = {}
    for length in WINDOWS:
        function = partial(cut_window, length=length)
        windows = torch.from_numpy(np.concatenate([function(record) for record in records]))
        network = torch.nn.Sequential(
            torch.nn.Linear(length, HIDDEN_UNITS),
            torch.nn.ReLU(),
            torch.nn.Linear(HIDDEN_UNITS, HIDDEN_UNITS),
            torch.nn.ReLU(),
            torch.nn.Linear(HIDDEN_UNITS, HORIZON),
        )
        optimizer = torch.optim.Adam(network.parameters())
        for _ in range(EPOCHS):
            optimizer.zero_grad()
            torch.nn.functional.mse_loss(network(windows), torch.from_numpy(futures)).backward()
            optimizer.step()
        members[f"window-{length}"] = (network.eval(), function)
    return Forecasters(members)
