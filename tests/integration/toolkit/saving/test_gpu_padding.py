"""Texts of different lengths share the batches of a cell on the stub GPU, and keep their results."""

import os
from pathlib import Path

import numpy as np
import pytest
import requests
import torch

import ensemblectl
from support.gpu import stub_libraries
from support.saving import serve

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

RECORDS = [{"text": "abc"[length % 3] * length} for length in range(4, 28)]


class Tagger(torch.nn.Module):
    """Scores each token against the text's mean. A list keeps it from being exported, so it can log its batches."""

    def __init__(self):
        super().__init__()
        self.embedding = torch.nn.Embedding(8, 4)

    def forward(self, ids, mask):
        if "BATCH_LOG" in os.environ and ids.is_cuda:
            with Path(os.environ["BATCH_LOG"]).open("a") as log:
                print(*ids.shape, file=log)
        weights = torch.from_numpy(np.array(mask.tolist(), np.float32)).to(ids.device)[..., None]
        tokens = self.embedding(ids)
        mean = (tokens * weights).sum(1, keepdim=True) / weights.sum(1, keepdim=True)
        return (tokens * mean).sum(2)


def tokenize(record):
    ids = torch.tensor([[1 + (ord(letter) + index) % 7 for index, letter in enumerate(record["text"][:64])]])
    return {"ids": ids, "mask": torch.ones_like(ids)}


@pytest.mark.parametrize("style", ["predict", "combine"])
def test_texts_share_batches_and_keep_their_lengths(tmp_path, monkeypatch, new_interpreters, style):
    torch.manual_seed(0)
    tagger = Tagger().eval()

    @torch.no_grad()
    def predict(record):
        return tagger(**tokenize(record))[0].tolist()

    settings = {
        "devices": {"kinds": ["GPU"]},
        "members": [{"name": "m", "batchSizes": [32]}],
        "serving": {"batchDelayMs": 1000, "timeoutMs": 300_000, "transformWorkers": 2},
    }
    options = {"data": RECORDS[::4], "verify": False, "manifest": {"spec": settings}}
    if style == "predict":
        report = ensemblectl.save(tmp_path / "saved", {"m": tagger}, predict=predict, **options)
    else:
        members = {"m": (tagger, tokenize)}
        report = ensemblectl.save(tmp_path / "saved", members, lambda outputs, _: outputs["m"][0], **options)

    log = tmp_path / "batches"
    for name, value in (stub_libraries.environment(tmp_path) | {"BATCH_LOG": str(log)}).items():
        monkeypatch.setenv(name, value)
    with serve(report.manifest) as (url, _):
        for _ in range(2):  # the first padded call of each worker also runs without padding
            log.write_text("")
            response = requests.post(f"{url}/v1/models/saved:predict", json={"instances": RECORDS}, timeout=300)
            for record, served in zip(RECORDS, response.json()["predictions"], strict=True):
                np.testing.assert_allclose(served, predict(record), atol=1e-5)

    batches = [tuple(map(int, line.split())) for line in log.read_text().splitlines()]
    # A module is not padded beyond the longest text that it has accepted, which may fill its table of positions.
    longest = len(RECORDS[-1]["text"]) if style == "predict" else 32
    padded = [rows for rows, length in batches if length in (16, longest)]
    assert sum(padded) >= len(RECORDS)  # a cell may round a batch up
    assert len(padded) <= len(RECORDS) / 2
