"""The PyTorch loop, as functions for `gpu_processes`. A process has all members on its GPU.

It is tuned as PyTorch's guide recommends: pinned memory, channels last, TF32 and cuDNN's autotuner.
"""

from __future__ import annotations

import functools
import os
import warnings
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray

from benchmarks.papers.experiment import Scale
from benchmarks.papers.gpu_processes import measure_call_latency, measure_call_rate
from benchmarks.papers.networks import build_classifier, make_images

_members: list[torch.nn.Module] = []


def write_members(folder: Path, architectures: Sequence[str], scale: Scale) -> None:
    """Write a request's images, and each member that is missing. An export uses one core, so several run at once."""
    np.save(folder / "images.npy", make_images(scale.request_rows, scale.image_size))
    missing = [architecture for architecture in architectures if not (folder / f"{architecture}.npy").exists()]
    cores = len(os.sched_getaffinity(0))
    workers = max(1, min(len(missing), cores // 2))
    with ProcessPoolExecutor(workers, get_context("spawn"), torch.set_num_threads, (cores // workers,)) as pool:
        list(pool.map(functools.partial(_write_member, folder, scale.image_size), missing))


def _write_member(folder: Path, image_size: int, architecture: str) -> None:
    """Write a member's module, its ONNX file, and finally its CPU outputs."""
    images = torch.from_numpy(np.load(folder / "images.npy"))
    classifier = build_classifier(architecture, image_size)
    torch.save(classifier, folder / f"{architecture}.pt")
    _export(classifier, images[:2], folder / f"{architecture}.onnx")
    with torch.inference_mode():
        np.save(folder / f"{architecture}.npy", classifier(images).numpy())


def _export(classifier: torch.nn.Module, example: torch.Tensor, file: Path) -> None:
    names = {"input_names": ["x"], "output_names": ["y"], "dynamic_axes": {"x": {0: "rows"}, "y": {0: "rows"}}}
    with warnings.catch_warnings(action="ignore"):  # the tracing exporter is deprecated, but many times faster
        torch.onnx.export(classifier, (example,), file, dynamo=False, **names)


def load_members(folder: Path, architectures: Sequence[str]) -> None:
    torch.backends.cudnn.benchmark = True
    torch.backends.cuda.matmul.allow_tf32 = True  # as for a member in FP32
    for architecture in architectures:
        member = torch.load(folder / f"{architecture}.pt", weights_only=False)
        _members.append(member.to("cuda", memory_format=torch.channels_last))


def _pin_batch(images: NDArray[np.uint8], batch_size: int) -> torch.Tensor:
    return torch.from_numpy(images[np.arange(batch_size) % len(images)]).pin_memory()


@torch.inference_mode()
def _run_batch(pinned: torch.Tensor) -> torch.Tensor:
    batch = pinned.cuda(non_blocking=True).contiguous(memory_format=torch.channels_last)
    return torch.stack([member(batch) for member in _members]).mean(0).cpu()


def predict(images: NDArray[np.uint8], batch_size: int) -> NDArray[np.float32]:
    """Return the mean of the members' probabilities, for those of the images that fit in one batch."""
    return _run_batch(_pin_batch(images, batch_size))[: len(images)].numpy()


def measure_rate(images: NDArray[np.uint8], batch_size: int, seconds: float) -> float:
    """Return the images per second at a batch size."""
    return batch_size * measure_call_rate(functools.partial(_run_batch, _pin_batch(images, batch_size)), seconds)


def measure_latency(images: NDArray[np.uint8], seconds: float) -> float:
    """Return the median seconds for one image."""
    return measure_call_latency(functools.partial(_run_batch, _pin_batch(images, 1)), seconds)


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
