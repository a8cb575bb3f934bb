"""The splice sites of breadth.py: twelve small convolutional networks score DNA with and without a variant."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

BASES = "ACGT"
TISSUES = ("heart", "liver", "brain", "testis")
REPLICATES = 3
CHANNELS = 16
KERNEL = 11
DILATIONS = (1, 1, 4)
FLANK = 50
"""The bases at each end of a sequence, which only give context to the scored ones."""
LENGTH = 201
PROJECT_RECORDS = 532


def generate_variants(count: int) -> list[dict[str, Any]]:
    """Return sequences, each with a substitution of its central base."""
    random = np.random.default_rng(0)
    variants = []
    for _ in range(count):
        sequence = "".join(random.choice(list(BASES), LENGTH))
        alternatives = BASES.replace(sequence[LENGTH // 2], "")
        variants.append({"sequence": sequence, "offset": LENGTH // 2, "alt": str(random.choice(list(alternatives)))})
    return variants


def encode_sequence(sequence: str) -> torch.Tensor:
    """Return the one-hot encoding, with the shape (1, 4, length)."""
    indices = [BASES.index(base) for base in sequence.upper()]
    encoded = np.eye(len(BASES))[indices].T
    return torch.from_numpy(np.expand_dims(encoded, 0)).float()


class ResidualBlock(nn.Module):
    """Two dilated convolutions with a skip connection."""

    def __init__(self, dilation: int) -> None:
        super().__init__()
        self.layers = nn.Sequential()
        for _ in range(2):
            convolution = nn.Conv1d(CHANNELS, CHANNELS, KERNEL, dilation=dilation, padding=dilation * (KERNEL // 2))
            self.layers.extend([nn.BatchNorm1d(CHANNELS), nn.ReLU(), convolution])

    def forward(self, features: torch.Tensor) -> Any:
        """Return features of the same shape."""
        return features + self.layers(features)


class SpliceNetwork(nn.Module):
    """A residual network that classifies each position as no site, an acceptor or a donor."""

    def __init__(self) -> None:
        super().__init__()
        self.stem = nn.Conv1d(len(BASES), CHANNELS, 1)
        self.blocks = nn.Sequential(*map(ResidualBlock, DILATIONS))
        self.head = nn.Conv1d(CHANNELS, 3, 1)

    def forward(self, sequences: torch.Tensor) -> Any:
        """Return probabilities with the shape (sequences, 3, positions between the flanks)."""
        features = self.blocks(self.stem(sequences))
        return self.head(features[:, :, FLANK:-FLANK]).softmax(dim=1)


@dataclass(frozen=True)
class VariantScorer:
    """Three networks for each tissue."""

    members: dict[str, Any]

    def predict(self, variant: dict[str, Any]) -> dict[str, Any]:
        """Return each tissue's largest gain and loss in the probabilities of an acceptor and of a donor."""
        sequence = variant["sequence"]
        offset = variant["offset"]
        reference = encode_sequence(sequence)
        alternative = encode_sequence(sequence[:offset] + variant["alt"] + sequence[offset + 1 :])
        scores = []
        for tissue in TISSUES:
            changes = []
            for replicate in range(REPLICATES):
                network = self.members[f"{tissue}-{replicate}"]
                with torch.no_grad():
                    before = network(reference)[0, 1:].cpu().numpy()
                    after = network(alternative)[0, 1:].cpu().numpy()
                changes.append(after - before)
            change = np.mean(changes, axis=0)
            scores.append({"tissue": tissue, "gain": change.max(axis=1).tolist(), "loss": change.min(axis=1).tolist()})
        return {"variant": f"{sequence[offset]}>{variant['alt']}", "scores": scores}


def create_scorer() -> VariantScorer:
    """Create the networks with seeded random weights."""
    torch.manual_seed(0)
    members = {}
    for tissue in TISSUES:
        for replicate in range(REPLICATES):
            members[f"{tissue}-{replicate}"] = SpliceNetwork().eval()
    return VariantScorer(members)


def write_models() -> list[dict[str, Any]]:
    """See projects.py."""
    for name, network in create_scorer().members.items():
        torch.save(network.state_dict(), f"{name}.pt")
    return generate_variants(PROJECT_RECORDS)


def load_service() -> VariantScorer:
    """See projects.py."""
    members = {}
    for path in sorted(Path().glob("*.pt")):
        members[path.stem] = SpliceNetwork().eval()
        members[path.stem].load_state_dict(torch.load(path))
    return VariantScorer(members)
