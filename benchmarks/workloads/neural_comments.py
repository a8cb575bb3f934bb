"""A project of unseen_projects.py: a vocabulary, and texts of any length for a TextCNN and a BiLSTM."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

LABELS = ("toxic", "obscene", "threat", "insult")
WORDS = 20_000
WIDTH = 128
KERNELS = (3, 4, 5)


class TextCnn(nn.Module):
    """Convolutions of three widths, each with a maximum over time."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(WORDS + 1, WIDTH, padding_idx=0)
        self.convolutions = nn.ModuleList(nn.Conv1d(WIDTH, 100, kernel, padding=2) for kernel in KERNELS)
        self.head = nn.Sequential(nn.Dropout(0.5), nn.Linear(100 * len(KERNELS), len(LABELS)))

    def forward(self, tokens: torch.Tensor) -> Any:
        """Return logits with the shape (texts, labels)."""
        embedded = self.embedding(tokens).permute(0, 2, 1)
        return self.head(torch.cat([layer(embedded).relu().amax(dim=2) for layer in self.convolutions], dim=1))


class BiLstm(nn.Module):
    """A recurrent layer with attention pooling."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(WORDS + 1, WIDTH, padding_idx=0)
        self.recurrent = nn.LSTM(WIDTH, WIDTH // 2, batch_first=True, bidirectional=True)
        self.attention = nn.Linear(WIDTH, 1)
        self.head = nn.Linear(WIDTH, len(LABELS))

    def forward(self, tokens: torch.Tensor) -> Any:
        """Return logits with the shape (texts, labels)."""
        states, _ = self.recurrent(self.embedding(tokens))
        return self.head((states * self.attention(states).softmax(dim=1)).sum(dim=1))


def write_models() -> list[dict[str, Any]]:
    """See projects.py. The records are random words, some of which are unknown."""
    torch.manual_seed(0)
    torch.save({"cnn": TextCnn().state_dict(), "lstm": BiLstm().state_dict()}, "checkpoint.pt")
    Path("vocabulary.json").write_text(json.dumps({f"w{index}": index + 1 for index in range(WORDS)}))
    random = np.random.default_rng(7)
    records = []
    for length in random.integers(4, 120, 532):
        records.append({"comment": " ".join(f"W{index}" for index in random.integers(WORDS + 500, size=length))})
    return records


class Service:
    """Rates a comment."""

    def __init__(self) -> None:
        self.vocabulary = json.loads(Path("vocabulary.json").read_text())
        self.models = {"cnn": TextCnn().eval(), "lstm": BiLstm().eval()}
        for name, weights in torch.load("checkpoint.pt").items():
            self.models[name].load_state_dict(weights)

    def predict(self, record: dict[str, Any]) -> dict[str, float]:
        """Return the probability of each label."""
        words = re.findall(r"\w+", record["comment"].lower())
        tokens = torch.tensor([[self.vocabulary.get(word, 0) for word in words]])
        with torch.no_grad():
            probabilities = sum(model(tokens).sigmoid()[0].numpy() for model in self.models.values())
        return dict(zip(LABELS, (probabilities / len(self.models)).tolist(), strict=True))


def load_service() -> Service:
    """See projects.py."""
    return Service()
