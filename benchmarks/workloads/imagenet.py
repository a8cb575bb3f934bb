"""Twelve ImageNet classifiers on four simulated GPUs, with JPEG photos: the plan's prediction and the measurement.

Decoding, resizing, batching and combining are real. Needs scikit-learn, for its two sample photos.

The classifiers' speeds and preprocessing are those that timm publishes (Ross Wightman, PyTorch Image Models,
https://github.com/huggingface/pytorch-image-models), in `results/benchmark-infer-amp-nchw-pt240-cu124-rtx3090.csv` and
`results/results-imagenet.csv`.
"""

from __future__ import annotations

import math
import shutil
from importlib.resources import files
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.clients import measure_request_rate
from benchmarks.harness.common import Effort, Report, main, verdict
from benchmarks.harness.load import Target
from benchmarks.harness.planned import fresh_profiles
from benchmarks.harness.serving import runtime
from benchmarks.harness.simulation import NAME, declare_member, declare_profile, plan_simulated
from ensemble_operator.planner import Plan
from ensemble_runtime.config import RuntimeConfig
from ensemblectl.data.sample import SampleFile

GPU = "simulated-rtx-3090"
GPUS = 4
BATCH_SIZE = 16
CLIENTS = 64
WARM_UP_SECONDS = 4.0
SLOWDOWNS = (1, 20)
"""With few cores the host is the limit. Slower GPUs show the other case."""
MAX_PLAN_ERROR = 0.2
PHOTOS = ("china.jpg", "flower.jpg")


class Preprocessing(NamedTuple):
    """A resize of the shorter side, and a center crop."""

    size: int
    crop_fraction: float
    interpolation: str

    @property
    def shorter_side(self) -> int:
        return math.floor(self.size / self.crop_fraction)

    @property
    def input_name(self) -> str:
        return f"{self.interpolation.lower()}_{self.shorter_side}_{self.size}"


CLASSIFIERS = {
    "resnet50": (3219.06, Preprocessing(224, 0.95, "Bicubic")),
    "resnet101": (1956.19, Preprocessing(224, 0.95, "Bicubic")),
    "resnet152": (1373.51, Preprocessing(224, 0.95, "Bicubic")),
    "resnext101-32x8d": (954.55, Preprocessing(224, 0.875, "Bilinear")),
    "vgg19": (1266.93, Preprocessing(224, 0.875, "Bilinear")),
    "densenet201": (1750.03, Preprocessing(224, 0.875, "Bicubic")),
    "convnext-base": (1301.11, Preprocessing(224, 0.875, "Bicubic")),
    "inception-v3": (2349.22, Preprocessing(299, 0.875, "Bicubic")),
    "efficientnet-b4": (1389.63, Preprocessing(320, 0.875, "Bicubic")),
    "vit-base-patch16": (1570.66, Preprocessing(224, 0.9, "Bicubic")),
    "vit-large-patch16": (486.7, Preprocessing(224, 0.9, "Bicubic")),
    "swin-base-patch4": (877.35, Preprocessing(224, 0.9, "Bicubic")),
}
"""The images per second on an RTX 3090, with mixed precision and batches of 512 or 1,024."""


def plan_classifiers(slowdown: int, photos: Path) -> tuple[Plan, RuntimeConfig]:
    """Plan the ensemble with an input for each preprocessing, as `init --image any` declares it."""
    variants = list(dict.fromkeys(preprocessing for _, preprocessing in CLASSIFIERS.values()))
    resize = [{"input": x.input_name, "size": [x.shorter_side], "interpolation": x.interpolation} for x in variants]
    members = []
    profiles = []
    for name, (images_per_second, preprocessing) in CLASSIFIERS.items():
        members.append(declare_member(name, [BATCH_SIZE], columns=[preprocessing.input_name]))
        profiles.append(declare_profile(name, GPU, {BATCH_SIZE: slowdown * BATCH_SIZE / images_per_second}))
    spec = {
        "inputs": [{"name": x.input_name, "datatype": "UINT8", "shape": [x.size, x.size, 3]} for x in variants],
        "outputs": [{"name": "scores", "datatype": "FP32", "shape": [1000]}],
        "transforms": [{"type": "Photo", "options": {"resize": resize}}],
        "members": members,
        "serving": {"hosting": "PerDevice"},  # as on a real GPU
        "devices": {"simulated": [{"type": GPU, "count": GPUS, "memoryMib": 24576}]},
    }
    return plan_simulated(spec, profiles, SampleFile(photos))


def name_bottleneck(plan: Plan) -> str:
    bottleneck = plan.document()["bottleneck"]
    if "transform" in bottleneck:
        return f"transform {bottleneck['transform']}"
    return "rows in flight" if "rowsInFlight" in bottleneck else "GPUs"


def compare_with_plan(slowdown: int, photos: Path, effort: Effort) -> list[str]:
    plan, config = plan_classifiers(slowdown, photos)
    with runtime(config) as (base, _):
        url = f"{base}/v2/models/{NAME}/infer"
        targets = [Target(url, {"Content-Type": "image/jpeg"}, (photos / name).read_bytes()) for name in PHOTOS]
        rate = measure_request_rate(targets, CLIENTS, effort.seconds, WARM_UP_SECONDS)
    error = rate / plan.throughput - 1
    return [
        "as published" if slowdown == 1 else f"{slowdown} times slower",
        f"{plan.rate:.1f}",
        name_bottleneck(plan),
        f"{plan.throughput:.1f}",
        f"{rate:.1f}",
        f"{error:+.0%} ({verdict(abs(error), MAX_PLAN_ERROR, at_most=True)})",
    ]


def benchmark(effort: Effort) -> Report:
    with fresh_profiles() as folder:
        photos = folder / "photos"
        photos.mkdir()
        for name in PHOTOS:
            shutil.copy(str(files("sklearn.datasets.images") / name), photos)
        lines = [compare_with_plan(slowdown, photos, effort) for slowdown in SLOWDOWNS]
    method = (
        f"{len(CLASSIFIERS)} ImageNet classifiers with six kinds of preprocessing, on {GPUS} simulated GPUs. A batch "
        f"of up to {BATCH_SIZE} takes as long as {BATCH_SIZE} images at the throughput that "
        "[timm](https://github.com/huggingface/pytorch-image-models/tree/main/results) publishes for an RTX 3090, with "
        f"mixed precision and batches of 512 or 1,024. {CLIENTS} clients on the same machine send scikit-learn's two "
        "JPEG photos of 640 x 427, on which the transform is also profiled. "
        f"After {WARM_UP_SECONDS:g} s, one run of {effort.seconds:g} s is measured. No GPU was used."
    )
    header = ["GPU speed", "photos/s of the GPUs", "the plan's bottleneck", "predicted photos/s", "measured", "error"]
    return Report(method, header, lines)


if __name__ == "__main__":
    main(benchmark, seconds=10, rounds=1)
