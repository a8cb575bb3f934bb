"""`ensemblectl verify` compares exported text models with the transformers models that they came from."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pandas as pd
import pytest
import transformers
from typer.testing import CliRunner

from ensemblectl.cli.main import app
from support.file_server import serve_folder

pytestmark = pytest.mark.extended

WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "a", "good", "bad", "film"]


def verify(manifest: str) -> dict:
    Path("ensemble.yaml").write_text(manifest)
    result = CliRunner().invoke(app, ["verify", "ensemble.yaml", "--data", "rows.csv", "-o", "json"])
    assert result.stdout, result.exception
    (member,) = json.loads(result.stdout)["members"]
    return member


@pytest.mark.timeout(900)
def test_declared_truncation_is_honored_and_leaves_the_member_unverified(export, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
    config = transformers.BertConfig(vocab_size=len(WORDS), max_position_embeddings=32, initializer_range=0.5, **sizes)
    transformers.BertForSequenceClassification(config).save_pretrained("bert")
    vocabulary = {word: i for i, word in enumerate(WORDS)}
    transformers.BertTokenizer(vocab=vocabulary, model_max_length=12, truncation_side="left").save_pretrained("bert")
    texts = ["a good film", "good " * 20 + "bad " * 20, "bad", "a film " * 30 + "good " * 9]
    pd.DataFrame({"text": texts}).to_csv("rows.csv", index=False)
    export("bert")
    manifest = CliRunner().invoke(app, ["init", "exported", "--text"], catch_exceptions=False).stdout

    right = verify(manifest)
    assert right["result"] == "match"
    assert right["library"] == f"transformers {transformers.__version__}"

    shutil.rmtree("bert")  # the exported tokenizer's settings must be enough
    edited = verify(manifest.replace("side: Left", "side: Right"))
    assert edited["result"] == "unverified"
    assert edited["comparisons"][0]["mismatchedRows"] == []
    assert edited["library"].endswith("(tokenizer only)")
    assert edited["deliberateDifferences"][0]["comparison"]["mismatchedRows"] == [1, 3]
    assert "truncates texts on the right to 12 tokens" in edited["cause"]

    with serve_folder(Path.cwd()) as url:
        assert "file://./" in manifest
        remote = verify(manifest.replace("side: Left", "side: Right").replace("file://./", url))
    assert (remote["result"], remote["cause"]) == (edited["result"], edited["cause"])
