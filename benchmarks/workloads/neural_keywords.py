"""A project of unseen_projects.py: a spectrogram for three convolutional networks with a GRU."""

from __future__ import annotations

import base64
from typing import Any

import numpy as np
import torch
from torch import nn

WORDS = ("yes", "no", "up", "down", "stop", "go")
SEEDS = 3
SAMPLES = 8000
FFT_SIZE = 128


class Spotter(nn.Module):
    """Two convolutions over time, and a recurrent layer."""

    def __init__(self) -> None:
        super().__init__()
        self.features = nn.Sequential(
            nn.Conv1d(FFT_SIZE // 2 + 1, 64, 5, stride=2),
            nn.BatchNorm1d(64),
            nn.ReLU(),
            nn.Conv1d(64, 64, 3, stride=2),
            nn.ReLU(),
        )
        self.recurrent = nn.GRU(64, 64, batch_first=True, bidirectional=True)
        self.head = nn.Linear(128, len(WORDS))

    def forward(self, spectrograms: torch.Tensor) -> Any:
        """Return logits with the shape (clips, words)."""
        states, _ = self.recurrent(self.features(spectrograms).transpose(1, 2))
        return self.head(states.mean(dim=1))


def write_models() -> list[dict[str, Any]]:
    """See projects.py. The records are noisy tones, as 16-bit samples."""
    for seed in range(SEEDS):
        torch.manual_seed(seed)
        torch.save(Spotter().state_dict(), f"seed-{seed}.pt")
    random = np.random.default_rng(6)
    records = []
    for pitch in random.uniform(0.05, 1, 532):
        wave = 8000 * np.sin(pitch * np.arange(SAMPLES)) + random.normal(0, 500, SAMPLES)
        records.append({"pcm": base64.b64encode(wave.astype("<i2").tobytes()).decode()})
    return records


class Service:
    """Recognizes a spoken command."""

    def __init__(self) -> None:
        self.models = [Spotter().eval() for _ in range(SEEDS)]
        for seed, model in enumerate(self.models):
            model.load_state_dict(torch.load(f"seed-{seed}.pt"))

    @torch.inference_mode()
    def predict(self, clip: dict[str, Any]) -> dict[str, float]:
        """Return the probability of each word."""
        wave = torch.from_numpy(np.frombuffer(base64.b64decode(clip["pcm"]), "<i2") / np.float32(2**15))
        spectrum = torch.stft(wave, FFT_SIZE, FFT_SIZE // 2, window=torch.hann_window(FFT_SIZE), return_complex=True)
        spectrograms = spectrum.abs().log1p()[None]
        probabilities = torch.cat([model(spectrograms).softmax(dim=1) for model in self.models]).mean(dim=0)
        return dict(zip(WORDS, probabilities.tolist(), strict=True))


def load_service() -> Service:
    """See projects.py."""
    return Service()
