"""What all projects need. With a file `rehearsal` in their folder, they shrink to a size that suits a CPU."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import nn

Record = dict[str, Any]
Predict = Callable[[Record], Any]
IS_FULL_SIZE = not Path("rehearsal").exists()
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"


def write_folds(build_network: Callable[[], nn.Module], count: int, example: Any = None) -> None:
    """Write the weights of each fold. An `example` batch gives the batch norms statistics, as training would."""
    torch.manual_seed(0)
    for fold in range(count):
        network = build_network().to(DEVICE)
        if example is not None:
            torch.optim.swa_utils.update_bn([example.to(DEVICE)], network)
        torch.save(network.cpu().state_dict(), f"fold-{fold}.pt")


def load_folds(build_network: Callable[[], nn.Module]) -> list[nn.Module]:
    """Return the folds on the device."""
    folds = []
    for file in sorted(Path().glob("fold-*.pt")):
        network = build_network()
        network.load_state_dict(torch.load(file))
        folds.append(network.to(DEVICE).eval())
    return folds
