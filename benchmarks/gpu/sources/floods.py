"""Segmentation folds measure the flooded share of a tile. The program scales and blurs the maps on the GPU itself."""

from __future__ import annotations

import base64

import numpy as np
import torch
import torchvision
from torch import nn

from .shared import DEVICE, IS_FULL_SIZE, Predict, Record, load_folds, write_folds

FOLDS = 4 if IS_FULL_SIZE else 2
TILE_SIDE = 128
SIDE = 512 if IS_FULL_SIZE else 64
MAP_SIDE = 2048 if IS_FULL_SIZE else 64


def build_network() -> nn.Module:
    """Return a network whose output is a dict."""
    network: nn.Module = torchvision.models.get_model("lraspp_mobilenet_v3_large", num_classes=1, weights_backbone=None)
    return network


def write_models() -> None:
    """See the package."""
    write_folds(build_network, FOLDS, torch.rand(8, 3, SIDE, SIDE))


def make_record(random: np.random.Generator) -> Record:
    """Return the bytes of a tile of noise."""
    return {"tile": base64.b64encode(random.bytes(3 * TILE_SIDE * TILE_SIDE)).decode()}


def load_predict() -> Predict:
    """See the package."""
    folds = load_folds(build_network)

    def predict(record: Record) -> list[float]:
        values = np.frombuffer(base64.b64decode(record["tile"]), np.uint8) / np.float32(255)
        tile = torch.from_numpy(values).view(1, 3, TILE_SIDE, TILE_SIDE).to(DEVICE)
        tile = nn.functional.interpolate(tile, SIDE, mode="bilinear")
        with torch.no_grad():
            water = torch.stack([fold(tile)["out"].sigmoid() for fold in folds]).mean(0)
        water = nn.functional.avg_pool2d(nn.functional.interpolate(water, MAP_SIDE, mode="bilinear"), 9, stride=1)
        shares: list[float] = nn.functional.adaptive_avg_pool2d(water, 2).flatten().tolist()
        return shares

    return predict
