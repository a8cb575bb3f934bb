"""Compares the folds of one model served as planned (fused if that is faster), unfused, and as a single member."""

from __future__ import annotations

import os
import re
import urllib.request
import warnings
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median

import numpy as np
import torch
from torch import nn

from benchmarks.harness.common import Effort, Report, alternate, main, progress, ratio, verdict
from benchmarks.harness.load import Target, infer, wrk
from benchmarks.harness.models import CLASSES, PIXELS, tiny_onnx
from benchmarks.harness.planned import fresh_profiles, planned
from benchmarks.harness.serving import runtime

ROWS, CONNECTIONS = 64, 8
"""The load that fills batches."""
BATCHES = (1, 8, 64)
CPU_TARGET, LATENCY_TARGET, FLOOR = 1.5, 1.2, 0.98


@dataclass(frozen=True)
class Suite:
    """Folds of one architecture."""

    name: str
    count: int
    shape: tuple[int, ...]
    write: Callable[[Path, int], list[Path]]


class Residual(nn.Module):
    """Two convolutions with a skip connection."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.first, self.second = nn.Conv2d(width, width, 3, padding=1), nn.Conv2d(width, width, 3, padding=1)
        self.norms = nn.ModuleList([nn.BatchNorm2d(width), nn.BatchNorm2d(width)])

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Return the sum of both branches."""
        inner = torch.relu(self.norms[0](self.first(x)))
        return torch.relu(x + self.norms[1](self.second(inner)))


class Vision(nn.Module):
    """A small vision transformer: patches of 8 x 8, two layers."""

    def __init__(self) -> None:
        super().__init__()
        self.patches = nn.Conv2d(3, 64, 8, stride=8)
        self.layers = nn.ModuleList([nn.TransformerEncoderLayer(64, 4, 128, batch_first=True) for _ in range(2)])
        self.head = nn.Linear(64, CLASSES)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Probabilities."""
        tokens = self.patches(x).flatten(2).transpose(1, 2)
        for layer in self.layers:
            tokens = layer(tokens)
        return torch.softmax(self.head(tokens.mean(1)), -1)


class Recurrent(nn.Module):
    """One LSTM, whose last step is classified."""

    def __init__(self) -> None:
        super().__init__()
        self.lstm, self.head = nn.LSTM(16, 64, batch_first=True), nn.Linear(64, CLASSES)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Probabilities."""
        return torch.softmax(self.head(self.lstm(x)[0][:, -1]), -1)


def perceptron() -> nn.Module:
    """An MLP."""
    return nn.Sequential(nn.Linear(PIXELS, 256), nn.ReLU(), nn.Linear(256, CLASSES), nn.Softmax(-1))


def residual() -> nn.Module:
    """A small ResNet."""
    return nn.Sequential(
        nn.Conv2d(3, 16, 3, stride=2, padding=1), nn.ReLU(), Residual(16), Residual(16),
        nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(16, CLASSES), nn.Softmax(-1),
    )  # fmt: skip


def scripts(build: Callable[[], nn.Module], shape: tuple[int, ...]) -> Callable[[Path, int], list[Path]]:
    """Return a function that writes TorchScript files with different weights."""

    def save(net: nn.Module, example: torch.Tensor, path: Path) -> None:
        torch.jit.trace(net, example, check_trace=False).save(str(path))

    return partial(saved, build, shape, save, ".pt")


def exports(build: Callable[[], nn.Module], shape: tuple[int, ...]) -> Callable[[Path, int], list[Path]]:
    """Return a function that writes ONNX exports with different weights."""

    def save(net: nn.Module, example: torch.Tensor, path: Path) -> None:
        rows = {"x": {0: "rows"}, "y": {0: "rows"}}
        names = {"input_names": ["x"], "output_names": ["y"]}
        torch.onnx.export(net, (example,), str(path), **names, dynamic_axes=rows, opset_version=17, dynamo=False)

    return partial(saved, build, shape, save, ".onnx")


def saved(
    build: Callable[[], nn.Module],
    shape: tuple[int, ...],
    save: Callable[[nn.Module, torch.Tensor, Path], None],
    suffix: str,
    folder: Path,
    count: int,
) -> list[Path]:
    """Write `count` models with different weights, and return their paths."""
    paths = [folder / f"fold-{seed}{suffix}" for seed in range(count)]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        for seed, path in enumerate(paths):
            torch.manual_seed(seed)
            save(build().eval(), torch.zeros(2, *shape), path)
    return paths


IMAGE = (3, 32, 32)
SUITES = (
    Suite("five MLPs, ONNX", 5, (PIXELS,), tiny_onnx),
    Suite("ten MLPs, ONNX", 10, (PIXELS,), tiny_onnx),
    Suite("five small ResNets, ONNX", 5, IMAGE, exports(residual, IMAGE)),
    Suite("five small ViTs, ONNX", 5, IMAGE, exports(Vision, IMAGE)),
    Suite("five MLPs, TorchScript", 5, (PIXELS,), scripts(perceptron, (PIXELS,))),
    Suite("five small ResNets", 5, IMAGE, scripts(residual, IMAGE)),
    Suite("five small ViTs", 5, IMAGE, scripts(Vision, IMAGE)),
    Suite("five LSTMs, 16 steps", 5, (16, 16), scripts(Recurrent, (16, 16))),
)


def folds(effort: Effort) -> Report:
    """Return a report with one row for each architecture, or for those whose name contains the variable ONLY."""
    only = os.environ.get("ONLY", "")
    suites = [suite for suite in SUITES if only in suite.name]
    if not suites:
        raise RuntimeError(f"ONLY: got '{only}', expected a part of {' or '.join(suite.name for suite in SUITES)}")
    rows = []
    with fresh_profiles() as folder:
        for suite in suites:
            progress(suite.name)
            place = folder / suite.name.replace(" ", "-").replace(",", "")
            place.mkdir()
            rows.append([suite.name, *compare(suite, suite.write(place, suite.count), effort)])
    return Report(
        "Each side as `ensemblectl up` plans it on these cores; apart: with `fuse: false`. One row a request at one "
        f"connection, binary bodies; then {ROWS} rows at {CONNECTIONS} connections. Processor time is that of the "
        f"prediction processes. Medians of {effort.rounds} alternating runs of {effort.seconds:g} s.",
        [
            "folds",
            "planned as",
            "processor time a request: apart, as planned, one alone",
            "apart / as planned",
            "p50: apart, as planned, one alone",
            "apart / as planned",
            f"requests/s of {ROWS} rows: as planned / apart",
        ],
        rows,
    )


def compare(suite: Suite, paths: Sequence[Path], effort: Effort) -> list[str]:
    """Return the measurements for one architecture."""
    # This comes first: profiles are measured only once, and unfused plans would omit the fusion cost.
    as_planned = planned("folds", paths, suite.shape, BATCHES)
    sides = {
        "apart": planned("folds", paths, suite.shape, BATCHES, fuse=False),
        "planned": as_planned,
        "alone": planned("folds", paths[:1], suite.shape, BATCHES, fuse=False),
    }
    with ExitStack() as stack:
        bases = {side: stack.enter_context(runtime(config))[0] for side, config in sides.items()}
        random = np.random.default_rng(0)
        single, full = (
            {
                side: infer(base, "folds", random.random((rows, *suite.shape), dtype=np.float32))
                for side, base in bases.items()
            }
            for rows in (1, ROWS)
        )
        spent: dict[str, list[float]] = {side: [] for side in sides}

        def latency(side: str) -> Callable[[], float]:
            def measure() -> float:
                before = processor_seconds(bases[side])
                found = wrk(single[side], 1, effort.seconds)
                used = processor_seconds(bases[side]) - before
                spent[side].append(used / (found.per_second * effort.seconds))
                return found.p50_ms

            return measure

        waits = alternate({side: latency(side) for side in sides}, effort.rounds)
        rates = alternate({side: rate(full[side], effort.seconds) for side in ("apart", "planned")}, effort.rounds)
    times, speedup = ratio(spent["apart"], spent["planned"]), ratio(waits["apart"], waits["planned"])
    more = ratio(rates["planned"], rates["apart"])
    return [
        describe_groups(sides["planned"].folds),
        " ".join(f"{1e6 * median(spent[side]):,.0f}" for side in sides) + " µs",
        f"{times:.2f} ({verdict(times, CPU_TARGET)})",
        " ".join(f"{median(waits[side]):.2f}" for side in sides) + " ms",
        f"{speedup:.2f} ({verdict(speedup, LATENCY_TARGET)})",
        f"{more:.2f} ({verdict(more, FLOOR)})",
    ]


def describe_groups(folds: Sequence[Sequence[str]]) -> str:
    """Summarize the planned fusion groups."""
    if len(folds) < 2:
        return "one" if folds else "apart"
    return f"groups of {' and '.join(str(len(fold)) for fold in folds)}"


def rate(target: Target, seconds: float) -> Callable[[], float]:
    """Return a function that measures requests per second with full batches."""
    return lambda: wrk(target, CONNECTIONS, seconds, warm=0.5).per_second


def processor_seconds(base: str) -> float:
    """Return the CPU time of the prediction processes, whose roles have the form member@device."""
    with urllib.request.urlopen(f"{base}/metrics", timeout=60) as answer:
        text = answer.read().decode()
    found = re.findall(r'^ensemble_process_cpu_seconds_total\{.*role="[^"]*@.*\} (.*)$', text, re.MULTILINE)
    return sum(map(float, found))


if __name__ == "__main__":
    main(folds, seconds=4, rounds=3)
