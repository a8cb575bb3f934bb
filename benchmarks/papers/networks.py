"""Image classifiers with random weights, and synthetic images for them."""

from __future__ import annotations

import zlib

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

CLASSES = 1000
_CALIBRATION_IMAGES = 16
_BATCH_NORM_BIAS = 1.0
_LOGIT_SCALE = 0.025
"""It keeps the rounding errors of TF32 below the runtime's tolerance, and the differences between images above it."""


class Classifier(nn.Module):
    """Maps UINT8 images of shape (rows, 3, size, size) to class probabilities."""

    def __init__(self, architecture: str) -> None:
        """`architecture` is one of torchvision's, or `tiny` followed by a number of channels."""
        super().__init__()
        self.backbone = _build_backbone(architecture)
        # Random logits are almost the same for all images, so a comparison would pass for the wrong image too.
        self.standardize = nn.BatchNorm1d(CLASSES, eps=1e-12, affine=False)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        logits = self.backbone((images.float() / 255 - 0.45) / 0.225)
        return (_LOGIT_SCALE * self.standardize(logits)).softmax(-1)


def _build_backbone(architecture: str) -> nn.Module:
    if not architecture.startswith("tiny"):
        from torchvision.models import get_model

        return get_model(architecture, weights=None)
    channels = int(architecture.removeprefix("tiny"))
    layers = [nn.Conv2d(3, channels, 3), nn.BatchNorm2d(channels), nn.ReLU()]
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels, CLASSES))


def build_classifier(architecture: str, image_size: int, fold: int = 0) -> Classifier:
    """Return a classifier in evaluation mode, whose weights depend only on the arguments."""
    torch.manual_seed(zlib.crc32(architecture.encode()) + fold)
    classifier = Classifier(architecture).eval()
    for module in classifier.modules():
        if isinstance(module, nn.BatchNorm2d):
            # A deep random network amplifies rounding errors in each layer, unless most of its units are active.
            nn.init.constant_(module.bias, _BATCH_NORM_BIAS)
        if isinstance(module, nn.BatchNorm1d | nn.BatchNorm2d):
            module.momentum = None  # the calibration batch alone sets the statistics
            module.train()
    with torch.no_grad():
        classifier(torch.from_numpy(make_images(_CALIBRATION_IMAGES, image_size, seed=1)))
    return classifier.eval()


def make_images(count: int, size: int, seed: int = 0) -> NDArray[np.uint8]:
    """Return smooth images of shape (count, 3, size, size), each with colours of its own."""
    generator = torch.Generator().manual_seed(seed)
    tints = torch.rand(count, 3, 1, 1, generator=generator)
    patches = torch.rand(count, 3, 8, 8, generator=generator)
    images = nn.functional.interpolate((tints + patches) / 2, size=size, mode="bilinear")
    return (255 * images).to(torch.uint8).numpy()
