"""ResNet folds grade the JPEG of a retina and its mirror image, under autocast and with `cudnn.benchmark`."""

from __future__ import annotations

import base64
import io

import numpy as np
import torch
import torchvision
from PIL import Image
from torch import nn

from .shared import DEVICE, IS_FULL_SIZE, Predict, Record, load_folds, write_folds

FOLDS = 5 if IS_FULL_SIZE else 2
SIDE = 320 if IS_FULL_SIZE else 32
GRADES = 5


def build_network() -> nn.Module:
    """Return a classifier whose residual branches start small, as trained ones are."""
    architecture = "resnet50" if IS_FULL_SIZE else "resnet18"
    network: nn.Module = torchvision.models.get_model(architecture, num_classes=GRADES)
    for name, weight in network.named_parameters():
        if name.endswith("bn3.weight"):
            nn.init.constant_(weight, 0.1)
    return network


def write_models() -> None:
    """See the package."""
    write_folds(build_network, FOLDS, torch.rand(8, 3, SIDE, SIDE))


def make_record(random: np.random.Generator) -> Record:
    """Return a photo of blurred noise."""
    photo = Image.fromarray(random.integers(0, 256, (48, 64, 3), np.uint8)).resize((640, 480))
    file = io.BytesIO()
    photo.save(file, "JPEG")
    return {"photo": base64.b64encode(file.getvalue()).decode()}


def load_predict() -> Predict:
    """See the package."""
    torch.backends.cudnn.benchmark = True
    folds = load_folds(build_network)

    def predict(record: Record) -> list[float]:
        photo = Image.open(io.BytesIO(base64.b64decode(record["photo"]))).resize((SIDE, SIDE))
        pixels = torchvision.transforms.functional.to_tensor(photo)[None].to(DEVICE)
        with torch.no_grad(), torch.autocast("cuda", enabled=DEVICE == "cuda"):
            logits = [fold(view) for fold in folds for view in (pixels, pixels.flip(-1))]
        probabilities: list[float] = torch.cat(logits).float().softmax(1).mean(0).tolist()
        return probabilities

    return predict
