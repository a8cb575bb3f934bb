"""Folds of tabular networks in their published sizes: each engine that stacks operators, beside the one that merges."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import median

import numpy as np
import torch
from torch import nn

from benchmarks.harness.common import Effort, Report, alternate, main, ratio
from benchmarks.serving.folds import exports, scripts
from ensemble_runtime.config import Member, TensorSpec
from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.engines.fusion.group import FusionGroup
from ensemble_runtime.models.engines.registry import load_engine
from ensemble_runtime.models.members.loader import load_bare_reference

FOLDS = 8
FEATURES = 14
CLASSES = 2
BATCH_SIZES = (1, 8)
RUN_SECONDS = 0.05
INPUTS = (TensorSpec(name="x", datatype="FP32", shape=(FEATURES,)),)
OUTPUTS = (TensorSpec(name="y", datatype="FP32", shape=(CLASSES,)),)
ENGINE_PAIRS = {
    "ONNX": [("onnx.fusion.merged", "onnx.fusion.stacked")],
    "TorchScript": [
        ("torch.fusion.merged", "torch.fusion.stacked"),
        ("torch.fusion.onnx-merged", "torch.fusion.onnx-stacked"),
    ],
}


def build_perceptron() -> nn.Module:
    """Return the default size of AutoGluon's tabular network: four layers of 128."""
    layers: list[nn.Module] = []
    for inputs in (FEATURES, 128, 128, 128):
        layers += [nn.Linear(inputs, 128), nn.ReLU(), nn.Dropout(0.1)]
    return nn.Sequential(*layers, nn.Linear(128, CLASSES))


class FeatureTransformer(nn.Module):
    """A token for each feature, and blocks of eight heads."""

    def __init__(self, width: int, hidden_units: int, depth: int) -> None:
        super().__init__()
        self.scales = nn.Parameter(torch.randn(FEATURES, width))
        self.offsets = nn.Parameter(torch.randn(FEATURES, width))
        self.blocks = nn.Sequential()
        for _ in range(depth):
            self.blocks.append(nn.TransformerEncoderLayer(width, 8, hidden_units, batch_first=True, norm_first=True))
        self.head = nn.Linear(width, CLASSES)

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        """Return logits with the shape (rows, classes)."""
        return self.head(self.blocks(rows.unsqueeze(2) * self.scales + self.offsets).mean(1))


NETWORKS: dict[str, Callable[[], nn.Module]] = {
    "MLP": build_perceptron,
    "TabTransformer": partial(FeatureTransformer, 32, 128, 6),
    "FT-Transformer": partial(FeatureTransformer, 192, 256, 3),
}


def load_group(file_format: str, paths: Sequence[Path]) -> FusionGroup:
    """Return the folds on a CPU with one thread."""
    targets = []
    for path in paths:
        member = Member.model_validate({"name": path.stem, "model": {"uri": path.as_uri(), "format": file_format}})
        targets.append(load_bare_reference(member, (path, None), INPUTS, OUTPUTS))
    members = [target.member for target in targets]
    return FusionGroup(members, [target.model for target in targets], paths, INPUTS, OUTPUTS, targets[0].device)


def time_batch(model: Model, rows: Array) -> float:
    """Return the CPU microseconds of one batch."""
    calls = 0
    started = time.process_time()
    while time.process_time() < started + RUN_SECONDS:
        model.predict([rows])
        calls += 1
    return 1e6 * (time.process_time() - started) / calls


def compare_engines(group: FusionGroup, pair: tuple[str, str], effort: Effort) -> list[str]:
    """Return for each batch size the times of both engines, and the gain of the second."""
    models = {name: load_engine(name).build(group) for name in pair}
    cells = []
    for size in BATCH_SIZES:
        rows = np.random.default_rng(0).normal(size=(size, FEATURES)).astype(np.float32)
        for _ in range(3):  # TorchScript optimizes a graph in its first calls
            outputs = [model.predict([rows]) for model in models.values()]
        np.testing.assert_allclose(*outputs, atol=1e-4)
        times = alternate({name: partial(time_batch, model, rows) for name, model in models.items()}, effort.rounds)
        cells += [" / ".join(f"{median(values):,.0f}" for values in times.values()), f"{ratio(*times.values()):.2f}"]
    return cells


def measure_stacking(effort: Effort) -> Report:
    """Measure each network in each format."""
    torch.set_num_threads(1)
    rows = []
    for name, build in NETWORKS.items():
        for file_format, write in (("ONNX", exports), ("TorchScript", scripts)):
            with tempfile.TemporaryDirectory() as folder:
                group = load_group(file_format, write(build, (FEATURES,))(Path(folder), FOLDS))
                for pair in ENGINE_PAIRS[file_format]:
                    rows.append([name, f"`{pair[1]}`", *compare_engines(group, pair, effort)])
    header = ["network", "engine"]
    for size in BATCH_SIZES:
        header += [f"batch of {size}: merged / stacked, µs", "gain"]
    method = (
        f"{FOLDS} folds with random weights get rows of {FEATURES} features, in one process with one thread. The MLP "
        "has four layers of 128, as AutoGluon's has by default. The transformers have the default sizes of their "
        "namesakes: six blocks of width 32, and three of width 192. Each engine is compared with the one that merges "
        f"the same folds into one graph without stacking. Medians of the CPU time in "
        f"{effort.rounds} alternating runs of {RUN_SECONDS} s."
    )
    return Report(method, header, rows)


if __name__ == "__main__":
    main(measure_stacking, rounds=9)
