"""BERT folds in half precision route a support ticket of 8 to 200 words."""

from __future__ import annotations

import zlib

import numpy as np
import torch
import transformers
from torch import nn

from .shared import DEVICE, IS_FULL_SIZE, Predict, Record, load_folds, write_folds

FOLDS = 4 if IS_FULL_SIZE else 2
QUEUES = 6
VOCABULARY = 8000


def build_network() -> nn.Module:
    """Return a classifier of the size of BERT base."""
    sizes = {} if IS_FULL_SIZE else {"num_hidden_layers": 1, "hidden_size": 48, "intermediate_size": 48}
    config = transformers.AutoConfig.for_model("bert", vocab_size=VOCABULARY, num_labels=QUEUES, **sizes)
    network: nn.Module = transformers.AutoModelForSequenceClassification.from_config(config)
    return network


def write_models() -> None:
    """See the package."""
    write_folds(build_network, FOLDS)


def make_record(random: np.random.Generator) -> Record:
    """Return a text. Short ones are the most common."""
    length = int(np.clip(random.lognormal(3.8, 0.7), 8, 200))
    return {"text": " ".join(f"w{number}" for number in random.integers(0, VOCABULARY, length))}


def load_predict() -> Predict:
    """See the package."""
    folds = [fold.half() if DEVICE == "cuda" else fold for fold in load_folds(build_network)]

    def predict(record: Record) -> list[float]:
        tokens = [1 + zlib.crc32(word.encode()) % (VOCABULARY - 1) for word in record["text"].split()]
        ids = torch.tensor([tokens], device=DEVICE)
        with torch.inference_mode():
            logits = [fold(input_ids=ids, attention_mask=torch.ones_like(ids)).logits for fold in folds]
        probabilities: list[float] = torch.cat(logits).float().softmax(1).mean(0).tolist()
        return probabilities

    return predict
