"""From a wheel, `init --data`, `verify --write`, `up` and `predict` give the libraries' own results.

tests/smoke runs this job in `make test`. These are its variants with pickled code and with published models.
"""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from support.fixed_profiles import OPENVINO
from support.fixed_timings import add_fixed_timings
from support.main_job import read_cells, run, serve
from support.messy_blend import MODEL_FILES, write_blend
from support.wheels import install_wheel

pytestmark = pytest.mark.timeout(1500)

REVIEW = "The first hour is a delight, warm and clever. " * 80 + "Then it collapses into a dull, insulting mess. " * 40
TEXTS = ["A wonderful film.", REVIEW, " ".join(reversed(REVIEW.split(". "))), "naïve café — “awful” 🙂 " * 300]


@pytest.fixture(scope="module")
def ensemblectl(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return install_wheel(tmp_path_factory.mktemp("wheel"))


@pytest.fixture(autouse=True)
def _own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HOME", os.environ.get("HF_HOME", str(Path.home() / ".cache" / "huggingface")))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def run_main_job(ensemblectl: Path, *init_arguments: str) -> tuple[np.ndarray, list[dict]]:
    """Return the served predictions for rows.csv, and the members of the report of `verify`."""
    generated = run(ensemblectl, "init", *init_arguments, "--name", "job", "--data", "rows.csv")
    assert "WRONG" not in generated.stderr and "nothing was verified" not in generated.stderr, generated.stderr
    Path("ensemble.yaml").write_text(generated.stdout)
    report = json.loads(
        run(ensemblectl, "verify", "ensemble.yaml", "--data", "rows.csv", "--write", "-o", "json").stdout
    )
    assert {member["result"] for member in report["members"]} == {"match"}, report
    with serve(ensemblectl, "ensemble.yaml") as url:
        run(ensemblectl, "predict", url, "--data", "rows.csv", "--save", "served.npz")
        assert {cell["verification"] for cell in read_cells(url, "job")} == {"Verified"}
    with np.load("served.npz") as served:
        return served[served.files[0]], report["members"]


@pytest.mark.slow
def test_blend_of_four_libraries_on_a_messy_table(ensemblectl: Path, tmp_path: Path) -> None:
    expected = write_blend(tmp_path)
    served, members = run_main_job(ensemblectl, *MODEL_FILES, "--allow-pickle", "--labels", "churn")
    assert [member["comparisons"][0]["rows"] for member in members] == [len(expected)] * 4
    np.testing.assert_allclose(served, expected, atol=1e-6)


@pytest.mark.hub
@pytest.mark.parametrize(
    ("name", "has_pairs"),
    [
        ("distilbert/distilbert-base-uncased-finetuned-sst-2-english", False),
        ("cross-encoder/ms-marco-MiniLM-L6-v2", True),
    ],
)
def test_published_classifier_on_long_texts(ensemblectl: Path, name: str, has_pairs: bool) -> None:
    import torch
    import transformers

    columns = {"query": ["is the film any good?"] * len(TEXTS), "text": TEXTS} if has_pairs else {"text": TEXTS}
    pd.DataFrame(columns).to_csv("rows.csv", index=False)
    run(ensemblectl, "export", name, "--to", "models")

    served, (member,) = run_main_job(ensemblectl, "models", "--text", *["--shape", "text=2"] * has_pairs)

    assert member["library"] == f"transformers {transformers.__version__}"
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    tokens = tokenizer(*columns.values(), truncation=True, padding=True, return_tensors="pt")
    assert tokens["input_ids"].shape[1] == 512
    with torch.no_grad():
        logits = transformers.AutoModelForSequenceClassification.from_pretrained(name).eval()(**tokens).logits
    np.testing.assert_allclose(served, logits if has_pairs else logits.softmax(-1), atol=1e-4)


@pytest.mark.hub
def test_published_resnets_on_photos_with_autotuned_engines(ensemblectl: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With fixed timings, autotuning selects OpenVINO on any CPU, provided that it builds and passes verification."""
    import timm
    import torch
    from PIL import Image
    from sklearn.datasets import load_sample_images

    monkeypatch.setenv("PYTHONPATH", add_fixed_timings({})["PYTHONPATH"])
    names = ["timm/resnet18.a1_in1k", "timm/resnet50.a1_in1k"]
    Path("photos").mkdir()
    photos = [Path(shutil.copy(file, "photos")) for file in load_sample_images().filenames]
    run(ensemblectl, "export", *names, "--to", "models")
    generated = run(ensemblectl, "init", "models", "--name", "job", "--image", "any", "--data", "photos")
    Path("ensemble.yaml").write_text(generated.stdout)
    verified = run(ensemblectl, "verify", "ensemble.yaml", "--data", "photos", "--strict", "--write", "-o", "json")
    assert [member["result"] for member in json.loads(verified.stdout)["members"]] == ["match", "match"]

    with serve(ensemblectl, "ensemble.yaml", "--wait-for-profiles") as url:
        run(ensemblectl, "predict", url, "--data", "photos", "--save", "served.npz")
        cells = read_cells(url, "job")
    assert len({cell["member"] for cell in cells}) == len(names)
    for cell in cells:
        assert cell["engines"] == [OPENVINO], cell
    assert {cell["verification"] for cell in cells} == {"Verified"}

    expected = []
    for name in names:
        model = timm.create_model(f"hf-hub:{name}", pretrained=True).eval()
        preprocess = timm.data.create_transform(**timm.data.resolve_model_data_config(model))
        with torch.no_grad():
            expected.append(model(torch.stack([preprocess(Image.open(photo)) for photo in sorted(photos)])).softmax(-1))
    with np.load("served.npz") as served:
        (output,) = (served[name] for name in served.files if served[name].shape[-1] == 1000)
    np.testing.assert_allclose(output, torch.stack(expected).mean(0), atol=1e-3)
