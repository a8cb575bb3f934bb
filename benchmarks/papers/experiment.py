"""What a part gets from the runner, and what it returns."""

from __future__ import annotations

import json
import math
import traceback
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

import numpy as np
from numpy.typing import ArrayLike

from benchmarks.harness.common import progress
from ensemble_runtime.checks.tolerances import TF32

TOLERANCE = TF32.relative
"""The largest `compute_difference` of a correct result. It is the runtime's own for FP32 on a GPU."""
_GPU_COUNTS = (1, 2, 3, 4, 6, 8, 12, 16)


@dataclass(frozen=True)
class Scale:
    """The sizes of the experiments."""

    classifiers: tuple[str, ...]
    """Twelve architectures of `networks`. An ensemble has the first 1, 4 or 12."""
    fold_architecture: str
    """That of the project's folds."""
    image_size: int
    batch_sizes: tuple[int, ...]
    request_rows: int
    recurrent_models: int
    """The number of models that are taken from `recurrent.MODELS`."""
    seconds: float
    """The duration of a timed run."""


FULL_SCALE = Scale(
    classifiers=(
        "resnet152", "vgg19", "densenet121", "resnet50", "resnet18", "resnet34", "resnet101", "resnext50_32x4d",
        "densenet201", "vgg16", "wide_resnet50_2", "regnet_x_8gf",
    ),
    fold_architecture="resnet50",
    image_size=224,
    batch_sizes=(8, 16, 32, 64, 128),
    request_rows=16,
    recurrent_models=10,
    seconds=10.0,
)  # fmt: skip
SHORT_SCALE = replace(FULL_SCALE, batch_sizes=(128,), recurrent_models=3, seconds=4.0)
REHEARSAL_SCALE = Scale(
    classifiers=tuple(f"tiny{width}" for width in range(15, 3, -1)),
    fold_architecture="tiny4",
    image_size=16,
    batch_sizes=(2, 4),
    request_rows=2,
    recurrent_models=2,
    seconds=0.5,
)


@dataclass(frozen=True)
class Measurement:
    """The result of one variant in one case, such as our plan on two GPUs. Figures are in the part's unit."""

    case: str
    variant: str
    measured: float | None = None
    predicted: float | None = None
    difference: float | None = None
    """See `compute_difference`."""
    details: Mapping[str, str] = field(default_factory=dict)
    """Further cells of the report's table, by column."""
    failure: str | None = None


@dataclass(frozen=True)
class Experiment:
    """One run of a part."""

    scale: Scale
    gpus: tuple[str, ...]
    """The UUIDs of the visible GPUs."""
    folder: Path
    """The scratch space, which all parts share."""
    results: Path
    """A JSON Lines file of measurements."""

    def record(self, measurement: Measurement) -> None:
        """Append a measurement to the results. One with wrong outputs is recorded as a failure, without its speed."""
        difference = measurement.difference
        if difference is not None and difference > TOLERANCE:
            failure = f"difference: got {difference:.2g}, expected at most {TOLERANCE}"
            measurement = replace(measurement, measured=None, failure=failure)
        with self.results.open("a") as file:
            print(json.dumps(asdict(measurement)), file=file)

    @contextmanager
    def attempt(self, case: str, variant: str) -> Iterator[None]:
        """Record an exception of the block as this variant's failure, so that the part continues."""
        progress(f"{case}: {variant}")
        try:
            yield
        except Exception as error:  # CUDA, ONNX Runtime and torch raise many classes
            traceback.print_exc()
            self.record(Measurement(case, variant, failure=f"{type(error).__name__}: {error}"))


def read_measurements(results: Path) -> list[Measurement]:
    """Return what a part has recorded, without a line that it is still writing."""
    lines = results.read_text().split("\n")[:-1] if results.exists() else []
    return [Measurement(**json.loads(line)) for line in lines]


def compute_difference(outputs: ArrayLike, reference: ArrayLike) -> float:
    """Return the largest difference, relative to the reference's largest value. NaN or another shape gives infinity."""
    outputs = np.asarray(outputs, np.float64)
    reference = np.asarray(reference, np.float64)
    if outputs.shape != reference.shape:
        return math.inf
    difference = float(np.abs(outputs - reference).max() / np.abs(reference).max())
    return math.inf if math.isnan(difference) else difference


def list_gpu_counts(visible: int) -> list[int]:
    """Return the numbers of GPUs on which an ensemble is measured, from one to all."""
    return [*(count for count in _GPU_COUNTS if count < visible), visible]


def format_gpu_count(count: int) -> str:
    return "1 GPU" if count == 1 else f"{count} GPUs"
