"""The brain segmentation of breadth.py: overlapping tiles of a scan pass through three folds of a small 3D U-Net."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

TISSUES = ("background", "fluid", "gray_matter", "white_matter")
FOLDS = 3
SCAN_SHAPE = (16, 24, 24)
TILE = 16
STRIDE = 8
CHANNELS = 4
PROJECT_RECORDS = 532


def generate_scans(count: int) -> list[dict[str, Any]]:
    """Return noisy scans of an ellipsoid that is brightest at its center, with integer intensities."""
    random = np.random.default_rng(0)
    axes = [np.linspace(-1, 1, size) for size in SCAN_SHAPE]
    points = np.stack(np.meshgrid(*axes, indexing="ij"), axis=-1)
    scans = []
    for _ in range(count):
        radii = np.linalg.norm(points / random.uniform(0.6, 1, 3), axis=-1)
        intensities = (220 - 120 * radii + random.normal(0, 15, SCAN_SHAPE)) * (radii < 1)
        spacing = random.uniform(0.9, 1.3, 3).round(2)
        scans.append({"voxels": intensities.clip(0, 255).astype(int).tolist(), "spacing_mm": spacing.tolist()})
    return scans


def list_tiles(shape: tuple[int, ...]) -> list[tuple[slice, ...]]:
    """Return the slices of overlapping tiles that cover a scan."""
    slices = []
    for size in shape:
        starts = [*range(0, size - TILE, STRIDE), size - TILE]
        slices.append([slice(start, start + TILE) for start in starts])
    return list(product(*slices))


def _build_block(inputs: int, outputs: int) -> nn.Module:
    layers = nn.Sequential()
    for channels in (inputs, outputs):
        convolution = nn.Conv3d(channels, outputs, 3, padding=1)
        layers.extend([convolution, nn.InstanceNorm3d(outputs, affine=True), nn.LeakyReLU()])
    return layers


class UNet(nn.Module):
    """A 3D U-Net with two resolutions."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder = _build_block(1, CHANNELS)
        self.bottleneck = nn.Sequential(nn.MaxPool3d(2), _build_block(CHANNELS, 2 * CHANNELS))
        self.upsample = nn.ConvTranspose3d(2 * CHANNELS, CHANNELS, 2, stride=2)
        self.decoder = _build_block(2 * CHANNELS, CHANNELS)
        self.head = nn.Conv3d(CHANNELS, len(TISSUES), 1)

    def forward(self, tiles: torch.Tensor) -> Any:
        """Return logits with the shape (tiles, tissues, depth, height, width)."""
        skipped = self.encoder(tiles)
        upsampled = self.upsample(self.bottleneck(skipped))
        return self.head(self.decoder(torch.cat([skipped, upsampled], dim=1)))


@dataclass(frozen=True)
class Segmenter:
    """The folds of a U-Net."""

    members: dict[str, Any]

    def predict(self, scan: dict[str, Any]) -> dict[str, Any]:
        """Return each tissue's volume, and its share of each slice.

        Both are sums of probabilities, because the labels of a mask would flip with rounding.
        """
        voxels = np.asarray(scan["voxels"], np.float32)
        brain = voxels[voxels > 0]
        image = torch.from_numpy((voxels - brain.mean()) / brain.std())
        sums = torch.zeros(len(TISSUES), *image.shape)
        counts = torch.zeros(image.shape)
        with torch.no_grad():
            for network in self.members.values():
                for tile in list_tiles(voxels.shape):
                    logits = network(image[tile][None, None])
                    sums[:, *tile] += logits.softmax(dim=1)[0]
                    counts[tile] += 1
        probabilities = (sums / counts).numpy()
        voxel_ml = np.prod(scan["spacing_mm"]) / 1000
        tissues = {}
        for tissue, probability in zip(TISSUES[1:], probabilities[1:], strict=True):
            volume = float(probability.sum() * voxel_ml)
            tissues[tissue] = {"volume_ml": volume, "slices": probability.mean(axis=(1, 2)).tolist()}
        return {"shape": list(voxels.shape), "tissues": tissues}


def create_segmenter() -> Segmenter:
    """Create the folds with seeded random weights."""
    torch.manual_seed(0)
    return Segmenter({f"fold-{fold}": UNet().eval() for fold in range(FOLDS)})


def write_models() -> list[dict[str, Any]]:
    """See projects.py."""
    for name, network in create_segmenter().members.items():
        torch.save(network.state_dict(), f"{name}.pt")
    return generate_scans(PROJECT_RECORDS)


def load_service() -> Segmenter:
    """See projects.py."""
    members = {}
    for path in sorted(Path().glob("*.pt")):
        members[path.stem] = UNet().eval()
        members[path.stem].load_state_dict(torch.load(path))
    return Segmenter(members)
