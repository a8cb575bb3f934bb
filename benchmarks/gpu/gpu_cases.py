"""The ensembles of gpu.py, and small versions for testing the benchmark."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

DATATYPES = {"uint8": "UINT8", "float32": "FP32", "int64": "INT64"}
"""Maps numpy dtype names to Open Inference Protocol datatypes."""


@dataclass(frozen=True)
class Case:
    """An ensemble and its throughput targets."""

    name: str
    title: str
    members: tuple[str, ...]
    """Architectures, by their names in gpu_models.py."""
    datatype: str
    shape: tuple[int, ...]
    classes: int
    rows: int
    """The rows in one request."""
    connections: int
    sizes: tuple[int, ...]
    """Batch sizes to choose from."""
    of_ceiling: float | None
    """The runtime's target on an H200 as a fraction of the ceiling, or None if HTTP is the bottleneck."""
    of_baseline: float
    """The runtime's target on an H200 as a multiple of the baseline."""
    trial: bool = False
    """Whether the models are small, in which case the targets do not apply."""


@dataclass(frozen=True)
class Work:
    """A case with its model files, as passed to every variant."""

    case: Case
    device: str
    """A torch device type."""
    files: tuple[str, ...] = ()
    batches: tuple[int, ...] = ()
    """The best batch size of each member, once it is known."""

    def save(self, path: Path) -> Path:
        """Write it to a file for a variant's processes."""
        path.write_text(json.dumps(asdict(self)))
        return path

    def synthetic_rows(self, rows: int) -> NDArray[np.generic]:
        """Return random rows, which are the same on every call."""
        random, shape = np.random.default_rng(0), (rows, *self.case.shape)
        if self.case.datatype == "float32":
            return random.standard_normal(shape, dtype=np.float32)
        return random.integers(0, 256, shape).astype(self.case.datatype)

    def from_bytes(self, body: bytes) -> NDArray[np.generic]:
        """Return the rows in a request body."""
        return np.frombuffer(body, self.case.datatype).reshape(-1, *self.case.shape)

    @property
    def requests(self) -> int:
        """The number of requests that fill the largest of the members' best batches."""
        return max(1, max(self.batches) // self.case.rows)


def read(path: str) -> Work:
    """Read a file written by `Work.save`."""
    found = json.loads(Path(path).read_text())
    case = {name: tuple(value) if isinstance(value, list) else value for name, value in found["case"].items()}
    return Work(Case(**case), found["device"], tuple(found["files"]), tuple(found["batches"]))


IMAGE, TOKENS, PIXELS = (3, 224, 224), (128,), (784,)

LARGE: Sequence[Case] = (
    Case("A", "five ResNet-50, UINT8 images", ("resnet50",) * 5,
         "uint8", IMAGE, 1000, 8, 48, (32, 64, 128), 0.90, 1.5),
    Case("B", "ResNet-50, ResNet-101, DenseNet-121, VGG-19, FP32 images",
         ("resnet50", "resnet101", "densenet121", "vgg19"),
         "float32", IMAGE, 1000, 8, 48, (32, 64, 128), 0.90, 1.5),
    Case("C", "five BERT-base, 128 tokens", ("bert",) * 5,
         "int64", TOKENS, 2, 8, 48, (16, 32, 64), 0.95, 1.2),
    Case("D", "ten MLPs 784-256-10, one row a request", ("mlp",) * 10,
         "float32", PIXELS, 10, 1, 256, (64, 256, 1024), None, 4.0),
)  # fmt: skip

_SMALL = {
    "A": {"title": "three small residual CNNs, UINT8 images", "members": ("small-cnn",) * 3, "shape": (3, 32, 32)},
    "B": {
        "title": "residual CNNs of three widths, FP32 images",
        "members": ("small-cnn", "medium-cnn", "wide-cnn"),
        "shape": (3, 32, 32),
    },
    "C": {"title": "two small transformers, 32 tokens", "members": ("small-transformer",) * 2, "shape": (32,)},
    "D": {"title": "four MLPs 784-256-10, one row a request", "members": ("mlp",) * 4},
}


def cases(*, small: bool) -> list[Case]:
    """Return all cases."""
    if not small:
        return list(LARGE)
    alike = [replace(case, classes=10, connections=16, sizes=(8, 32), trial=True) for case in LARGE]
    return [replace(case, **_SMALL[case.name]) for case in alike]
