"""EfficientNet folds find birds in the spectrograms of a recording, which has one to four windows."""

from __future__ import annotations

import base64

import numpy as np
import torch
import torchvision
from torch import nn

from .shared import DEVICE, IS_FULL_SIZE, Predict, Record, load_folds, write_folds

FOLDS = 4 if IS_FULL_SIZE else 2
WINDOW_SAMPLES = 2**15 if IS_FULL_SIZE else 2**12
SPECIES = 20


def build_network() -> nn.Module:
    """Return a classifier of spectrograms."""
    architecture = "efficientnet_b0" if IS_FULL_SIZE else "squeezenet1_1"
    network: nn.Module = torchvision.models.get_model(architecture, num_classes=SPECIES)
    return network


def draw_spectrograms(samples: torch.Tensor) -> torch.Tensor:
    """Return an image for each window."""
    spectra = torch.stft(samples.view(-1, WINDOW_SAMPLES), 256, 128, window=torch.hann_window(256), return_complex=True)
    return spectra.abs().log1p()[:, None].repeat(1, 3, 1, 1)


def write_models() -> None:
    """See the package."""
    write_folds(build_network, FOLDS, draw_spectrograms(torch.rand(8 * WINDOW_SAMPLES) * 2 - 1))


def make_record(random: np.random.Generator) -> Record:
    """Return noise with 8 bits for each sample."""
    samples = random.integers(-128, 128, random.integers(1, 5) * WINDOW_SAMPLES, np.int8)
    return {"sound": base64.b64encode(samples.tobytes()).decode()}


def load_predict() -> Predict:
    """See the package."""
    folds = load_folds(build_network)

    @torch.no_grad()
    def predict(record: Record) -> list[float]:
        samples = np.frombuffer(base64.b64decode(record["sound"]), np.int8) / np.float32(128)
        windows = draw_spectrograms(torch.from_numpy(samples)).to(DEVICE)
        scores = [fold(windows).sigmoid().amax(0).cpu() for fold in folds]
        means: list[float] = torch.stack(scores).mean(0).tolist()
        return means

    function: Predict = predict
    return function
