"""The plain PyTorch loop, as functions for `gpu_processes`. A process has all members on its GPU."""

from __future__ import annotations

import functools
import warnings
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray

from benchmarks.papers.experiment import Scale
from benchmarks.papers.gpu_processes import measure_call_rate
from benchmarks.papers.networks import build_classifier, make_images

_members: list[torch.nn.Module] = []


def write_members(folder: Path, architectures: Sequence[str], scale: Scale) -> None:
    """Write a request's images, and each member that is missing: its module, its ONNX file and its CPU outputs."""
    images = make_images(scale.request_rows, scale.image_size)
    np.save(folder / "images.npy", images)
    for architecture in architectures:
        outputs = folder / f"{architecture}.npy"
        if outputs.exists():
            continue
        classifier = build_classifier(architecture, scale.image_size)
        torch.save(classifier, folder / f"{architecture}.pt")
        _export(classifier, torch.from_numpy(images[:2]), folder / f"{architecture}.onnx")
        with torch.inference_mode():
            np.save(outputs, classifier(torch.from_numpy(images)).numpy())


def _export(classifier: torch.nn.Module, example: torch.Tensor, file: Path) -> None:
    names = {"input_names": ["x"], "output_names": ["y"], "dynamic_axes": {"x": {0: "rows"}, "y": {0: "rows"}}}
    with warnings.catch_warnings(action="ignore"):  # the tracing exporter is deprecated, but many times faster
        torch.onnx.export(classifier, (example,), file, dynamo=False, **names)


def load_members(folder: Path, architectures: Sequence[str]) -> None:
    torch.backends.cudnn.benchmark = True
    for architecture in architectures:
        _members.append(torch.load(folder / f"{architecture}.pt", weights_only=False).cuda())


@torch.inference_mode()
def predict(images: NDArray[np.uint8]) -> NDArray[np.float32]:
    """Return the mean of the members' probabilities."""
    batch = torch.from_numpy(images).cuda()
    return torch.stack([member(batch) for member in _members]).mean(0).cpu().numpy()


def measure_rate(images: NDArray[np.uint8], batch_size: int, seconds: float) -> float:
    """Return the images per second at a batch size."""
    batch = images[np.arange(batch_size) % len(images)]
    return batch_size * measure_call_rate(functools.partial(predict, batch), seconds)


def find_best_batch_size(images: NDArray[np.uint8], scale: Scale) -> int:
    """Return the batch size with the highest throughput, among those that fit in memory."""
    rates = {}
    for batch_size in scale.batch_sizes:
        try:
            rates[batch_size] = measure_rate(images, batch_size, scale.seconds / 5)
        except torch.OutOfMemoryError:
            if not rates:
                raise
            break
    return max(rates, key=rates.__getitem__)
