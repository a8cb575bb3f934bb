"""The eager torch modules of breadth.py. This module imports little, so that the peer's memory is that of torch."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from benchmarks.workloads.breadth_detectors import to_row

HIDDEN_UNITS = 16
MODULES = 3


class EagerNetwork(torch.nn.Module):
    """A network whose forward pass sorts Python lists, so that no exporter can capture it."""

    def __init__(self, features: int) -> None:
        super().__init__()
        self.hidden = torch.nn.Linear(features, HIDDEN_UNITS)
        self.head = torch.nn.Linear(HIDDEN_UNITS, 1)

    def forward(self, rows: torch.Tensor) -> Any:
        """Return one value for each row."""
        activations = [sorted(row) for row in self.hidden(rows).tolist()]
        return self.head(torch.tensor(activations))


class EagerNetworks:
    """The mean of some such networks with random weights."""

    def __init__(self, features: int) -> None:
        torch.manual_seed(0)
        self._networks = [EagerNetwork(features).eval() for _ in range(MODULES)]

    def list_save_arguments(self) -> dict[str, Any]:
        """Return the keywords of `save`."""
        return {"members": {f"network-{index}": (network, to_row) for index, network in enumerate(self._networks)}}

    def predict(self, records: Sequence[dict[str, Any]], *, catboost_threads: int = -1) -> list[Any]:
        """Loop over the function, and call each network once."""
        rows = torch.from_numpy(np.concatenate(list(map(to_row, records)))).float()
        with torch.no_grad():
            return list(np.mean([network(rows).numpy() for network in self._networks], axis=0).tolist())
