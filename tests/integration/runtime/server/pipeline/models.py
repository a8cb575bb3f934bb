"""Writes the TorchScript models of these tests to a folder; run as a script to keep torch out of the test process.

A negative value in the first column injects a fault.
"""

from __future__ import annotations

import sys
from pathlib import Path

import torch
from torch import Tensor, nn

RAISES, NAN, MISSHAPEN, HANGS = -1.0, -2.0, -3.0, -4.0


class Moody(nn.Module):
    """Returns the first three columns, or injects the fault selected by the first column."""

    def forward(self, x: Tensor) -> Tensor:
        mood = x[:, 0]
        y = x[:, :3] * 1.0
        if bool((mood == -1.0).any()):
            raise ValueError("a mood of -1")
        if bool((mood == -3.0).any()):
            return y[:, :2]
        while bool((mood == -4.0).any()):
            y = y + 1.0
        return torch.where((mood == -2.0).unsqueeze(1), torch.full_like(y, float("nan")), y)


class Fragile(nn.Module):
    """Returns the first three columns. After an input of -8 it always fails like a lost CUDA context.

    An input of -10 raises an out-of-memory error.
    """

    def __init__(self) -> None:
        super().__init__()
        self.lost = False

    def forward(self, x: Tensor) -> Tensor:
        mood = x[:, 0]
        if bool((mood == -10.0).any()):
            raise RuntimeError("CUDA out of memory. Tried to allocate 80.00 GiB.")
        if bool((mood == -8.0).any()):
            self.lost = True
        if self.lost:
            raise RuntimeError("CUDA error: device-side assert triggered")
        return x[:, :3] * 1.0


class Failing(nn.Module):
    """Returns the first three columns after some work. After an input of -9 it always fails at once."""

    def __init__(self) -> None:
        super().__init__()
        self.broken = False

    def forward(self, x: Tensor) -> Tensor:
        if bool((x[:, 0] == -9.0).any()):
            self.broken = True
        if self.broken:
            raise RuntimeError("no idea")
        square = torch.ones(256, 256)
        for _ in range(20):
            square = torch.mm(square, square) / 256.0
        return x[:, :3] * square[0, 0]


class Steady(nn.Module):
    """The first three columns."""

    def forward(self, x: Tensor) -> Tensor:
        return x[:, :3] * 1.0


class Spoiler(nn.Module):
    """Returns the first three columns plus three, and overwrites its input."""

    def forward(self, x: Tensor) -> Tensor:
        x.mul_(2.0)
        return x[:, :3] / 2.0 + 3.0


class Stacked(nn.Module):
    """Returns twice the first member minus the second; raises for an input of -5, and returns NaN for -6."""

    def forward(self, members: Tensor) -> Tensor:
        y = 2.0 * members[:, :3] - members[:, 3:6]
        if bool((members[:, 0] == -5.0).any()):
            raise ValueError("a mood of -5")
        while bool((members[:, 0] == -7.0).any()):
            y = y + 1.0
        return torch.where((members[:, :1] == -6.0), torch.full_like(y, float("nan")), y)


class Shortened(nn.Module):
    """A row of any length, without its last element if the first is negative."""

    def forward(self, x: Tensor) -> Tensor:
        if bool((x[:, 0] < 0).any()):
            return x[:, :-1] * 1.0
        return x * 1.0


class Whimsical(nn.Module):
    """A row of any length; two elements of each if the batch begins with a 2."""

    def forward(self, x: Tensor) -> Tensor:
        if bool(x[0, 0] == 2.0):
            return x[:, :2] * 1.0
        return x * 1.0


class Broken(nn.Module):
    """Two columns of three."""

    def forward(self, x: Tensor) -> Tensor:
        return x[:, :2] * 1.0


MODELS = {
    "moody": Moody(),
    "spoiler": Spoiler(),
    "fragile": Fragile(),
    "failing": Failing(),
    "steady": Steady(),
    "stacked": Stacked(),
    "shortened": Shortened(),
    "whimsical": Whimsical(),
    "broken": Broken(),
}

if __name__ == "__main__":
    folder = Path(sys.argv[1])
    for name, model in MODELS.items():
        torch.jit.script(model).save(str(folder / f"{name}.pt"))
    (folder / "corrupt.pt").write_bytes((folder / "moody.pt").read_bytes()[:-200])
