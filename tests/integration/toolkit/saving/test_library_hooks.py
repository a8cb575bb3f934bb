"""Transformers adds hooks in the first call for hidden states. They cost a model neither its member nor its pickle."""

from __future__ import annotations

import pytest
import torch
import transformers

import ensemblectl
from ensemble_runtime.programs.functions.project.fingerprints import compute_fingerprint
from support.saving import assert_serves

RECORDS = [{"ids": [3, 4, number]} for number in range(5, 9)]


@pytest.fixture
def encoder():
    torch.manual_seed(0)
    sizes = {"vocab_size": 10, "hidden_size": 12, "intermediate_size": 4, "num_hidden_layers": 1}
    return transformers.BertModel(transformers.BertConfig(output_hidden_states=True, **sizes)).eval()


def test_first_call_keeps_the_fingerprint(encoder):
    before = compute_fingerprint(encoder, "/project")
    assert encoder(torch.tensor([[3]])).hidden_states
    assert compute_fingerprint(encoder, "/project") == before is not None


@pytest.mark.slow
def test_live_model_is_saved_with_its_hooks(tmp_path, encoder):
    @torch.no_grad()
    def predict(record):
        return [layer.std(1)[0, 0].item() for layer in encoder(torch.tensor([record["ids"]])).hidden_states]

    report = ensemblectl.save(tmp_path / "saved", {"encoder": encoder}, predict=predict, data=RECORDS, verify=False)

    assert list(report.modules) == ["encoder"]
    assert_serves(report.manifest, RECORDS, predict)
