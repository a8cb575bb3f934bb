"""The user's side of saved_optimized.py: the networks and the function that `save` and mosec both get."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import torch

from benchmarks.workloads import saved_functions

VIT = "google/vit-base-patch16-224"


class VisionTransformer(torch.nn.Module):
    """ViT-B/16 with the inputs and outputs of the ResNets. It was trained on pixels between -1 and 1."""

    def __init__(self) -> None:
        from transformers import AutoModelForImageClassification

        super().__init__()
        self.network = AutoModelForImageClassification.from_pretrained(VIT)
        self.register_buffer("scale", torch.tensor(2 * saved_functions.STD).reshape(3, 1, 1))
        self.register_buffer("shift", torch.tensor(2 * saved_functions.MEAN - 1).reshape(3, 1, 1))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Return the logits."""
        return self.network(x * self.scale + self.shift).logits


def load_networks() -> dict[str, Any]:
    """Return the pretrained ResNet-18, ResNet-50 and ViT-B/16."""
    return saved_functions.load_networks() | {"vit": VisionTransformer().eval()}


def choose_class(probabilities: np.ndarray, item: Mapping[str, Any]) -> int:
    """Return the most probable class, given the probabilities of a photo and of its mirror image."""
    return int(probabilities.mean(axis=0).argmax())


def classify_photos(networks: Iterable[Any], flips: list[np.ndarray]) -> list[int]:
    """Run the ensemble as plain Python, on the rows that `flip_photo` has returned for each photo."""
    rows = torch.from_numpy(np.concatenate(flips))
    with torch.inference_mode():
        probabilities = np.mean([network(rows).softmax(dim=1).numpy() for network in networks], axis=0)
    return [choose_class(pair, {}) for pair in np.split(probabilities, len(flips))]
