"""The published DistilBERT classifier, exported and served, returns the probabilities of transformers."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch
import transformers
from typer.testing import CliRunner

from ensemblectl.cli.main import app
from support.fixed_profiles import OPENVINO, pin_plan
from support.hub_models import provide_distilbert
from support.main_job import assert_engine_serves, read_json, serve

ENSEMBLECTL = Path(sys.executable).with_name("ensemblectl")
TEXTS = [
    "A wonderful film, I loved it!",
    "two hours wasted",
    "x",
    "a long film",
    "naïve café — “quotes” 🙂",
    "longer than most " * 20,
]


def predict_with_transformers(folder: Path) -> np.ndarray:
    tokens = transformers.AutoTokenizer.from_pretrained(folder)(TEXTS, padding=True, return_tensors="pt")
    model = transformers.AutoModelForSequenceClassification.from_pretrained(folder).eval()
    with torch.no_grad():
        return torch.softmax(model(**tokens).logits, -1).numpy()


@pytest.mark.extended
@pytest.mark.readme("docs/lifecycle/import/text.md")
@pytest.mark.timeout(900)
@pytest.mark.parametrize("engine", [OPENVINO, pytest.param("onnx.cpu.attention", marks=pytest.mark.slow)])
def test_served_probabilities_match_transformers(
    engine: str, export: Callable[..., str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    published = provide_distilbert()
    export(str(published))
    generated = CliRunner().invoke(app, ["init", "exported", "--name", "reviews", "--text"], catch_exceptions=False)
    assert generated.exit_code == 0, generated.stderr
    manifest = tmp_path / "ensemble.yaml"
    manifest.write_text(generated.stdout)

    expected = predict_with_transformers(published)
    # Probabilities near 0 and 1 would hide an error in the logits.
    assert np.any((expected > 0.05) & (expected < 0.95))
    request = {"inputs": [{"name": "text", "datatype": "BYTES", "shape": [len(TEXTS), 1], "data": TEXTS}]}

    with serve(ENSEMBLECTL, pin_plan(manifest, batch_size=8, engine=engine)) as url:
        (output,) = read_json(f"{url}/v2/models/reviews/infer", request)["outputs"]
        assert_engine_serves(url, "reviews", engine)
    np.testing.assert_allclose(np.reshape(output["data"], output["shape"]), expected, rtol=0, atol=1e-4)
