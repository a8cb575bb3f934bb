"""Trains five neural networks on handwritten digits, and exports them as ONNX, TorchScript and torch.export.

Each member trains on its own bootstrap sample (Breiman 1996), so that the members make different errors.
"""

from __future__ import annotations

import argparse
import time
import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import graphs
import numpy as np
import onnx
import torch
from digits import TRAINING, VALIDATION, Images, save_held_out, split_digits
from nets import SIDE, Convolutional, Perceptron, Probabilities, RowAttention, RowReader
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn
from torch import Tensor, nn

HERE = Path(__file__).parent
EPOCHS = 40
ROWS_PER_STEP = 32


@dataclass(frozen=True)
class Recipe:
    """A member's architecture, learning rate and export function."""

    member: str
    suffix: str
    net: Callable[[], nn.Module]
    learning_rate: float
    write: Callable[[nn.Module, Path], None]


def train(net: nn.Module, images: Images, learning_rate: float, seed: int, after_epoch: Callable[[], None]) -> None:
    """Train a model with Adam and cosine annealing; the result is deterministic for a seed."""
    generator = torch.Generator().manual_seed(seed)
    pixels, digits = torch.from_numpy(images.pixels), torch.from_numpy(images.digits)
    optimizer = torch.optim.Adam(net.parameters(), lr=learning_rate)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS)
    for _ in range(EPOCHS):
        for rows in torch.randperm(len(digits), generator=generator).split(ROWS_PER_STEP):
            optimizer.zero_grad()
            nn.functional.cross_entropy(net(pixels[rows]), digits[rows]).backward()
            optimizer.step()
        schedule.step()
        after_epoch()
    net.eval()


def write_torch_export(net: nn.Module, path: Path) -> None:
    example = torch.zeros(2, SIDE * SIDE)
    rows = torch.export.Dim("rows")
    torch.export.save(torch.export.export(Probabilities(net), (example,), dynamic_shapes=({0: rows},)), path)


def write_torch_script(net: nn.Module, path: Path) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", FutureWarning)  # TorchScript is deprecated but still widely used
        torch.jit.trace(Probabilities(net), torch.zeros(2, SIDE * SIDE)).save(path)


def write_onnx(graph: Callable[..., onnx.ModelProto]) -> Callable[[nn.Module, Path], None]:
    return lambda net, path: onnx.save(graph(net), path)


RECIPES = (
    Recipe("mlp", ".pt2", lambda: Perceptron(hidden=48), 3e-3, write_torch_export),
    Recipe("cnn", ".onnx", lambda: Convolutional(channels=12), 5e-3, write_onnx(graphs.convolutional)),
    Recipe("attention", ".pt", lambda: RowAttention(width=24), 3e-3, write_torch_script),
    Recipe("wide-mlp", ".onnx", lambda: Perceptron(hidden=96), 3e-3, write_onnx(graphs.perceptron)),
    Recipe("gru", ".onnx", lambda: RowReader(hidden=48), 5e-3, write_onnx(graphs.row_reader)),
)


def hits(net: nn.Module, images: Images) -> int:
    """Count the correctly classified images."""
    with torch.inference_mode():
        guesses: Tensor = net(torch.from_numpy(images.pixels)).argmax(dim=-1)
    return int((guesses.numpy() == images.digits).sum())


def make(recipes: Sequence[Recipe], folder: Path, seed: int, console: Console) -> None:
    """Train every member and write models and held-out images into a folder."""
    training, validation, held_out = split_digits(seed)
    sampler = np.random.default_rng(seed)
    columns = (TextColumn("{task.description}"), BarColumn(), TimeElapsedColumn())
    with Progress(*columns, console=console, transient=True) as progress:
        bar = progress.add_task("training", total=EPOCHS * len(recipes))
        for number, recipe in enumerate(recipes):
            progress.update(bar, description=f"training {recipe.member}")
            start = time.perf_counter()
            torch.manual_seed(seed * len(recipes) + number)
            net = recipe.net()
            sample = training.pick(sampler.choice(TRAINING, TRAINING))
            train(net, sample, recipe.learning_rate, seed, lambda: progress.advance(bar))
            path = folder / f"{recipe.member}{recipe.suffix}"
            recipe.write(net, path)
            console.print(
                f"{path.name:<14} {hits(net, validation) / VALIDATION:6.1%} validation accuracy"
                f"  {time.perf_counter() - start:4.1f} s",
                highlight=False,
            )
    save_held_out(held_out, folder)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--out", type=Path, default=HERE.parents[1] / "build" / "digits-torch", help="default: build/digits-torch"
    )
    parser.add_argument("--seed", type=int, default=0, help="seed of the split, samples and weights (default 0)")
    arguments = parser.parse_args()
    torch.set_num_threads(1)  # models this small are slower on two threads
    arguments.out.mkdir(parents=True, exist_ok=True)
    make(RECIPES, arguments.out, arguments.seed, Console())


if __name__ == "__main__":
    main()
