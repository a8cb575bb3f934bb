"""The published models and the data of real.py."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from benchmarks.harness.common import progress
from benchmarks.harness.load import Target, infer
from benchmarks.harness.servers import without_thread_variables
from benchmarks.workloads.real_engines import SIDE

CLI = ("-m", "ensemblectl")
IMAGE_MODELS = ("timm/resnet18.a1_in1k", "microsoft/resnet-50", "google/vit-base-patch16-224")
TEXT_CLASSIFIER = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
TEXT_ENCODERS = ("sentence-transformers/all-MiniLM-L6-v2", "intfloat/e5-small-v2")
"""Each gets a linear head that is fitted to the classifier's outputs."""
_UNLABELLED_ROWS, _FITTED_ROWS = 1000, 600


@dataclass(frozen=True)
class Workload:
    """An ensemble's members and the rows that it is measured on.

    Attributes:
        name: Also the folder of the exported members.
        init_options: The options of `ensemblectl init`.
        rows: Images (rows, height, width, 3) or texts, shuffled. `optimize` sees only the first half.
        labels: Each row's class, if known.
        request_rows: Rows per request under load.
        peer_batch: Requests per batch in the baselines.
    """

    name: str
    init_options: tuple[str, ...]
    rows: NDArray[Any]
    labels: NDArray[np.int64] | None
    request_rows: int
    peer_batch: int

    def request(self, base: str, rows: NDArray[Any]) -> Target:
        """Build our inference request, with a binary response."""
        if rows.dtype == np.uint8:
            return infer(base, self.name, rows, "UINT8", "image")
        tensor = {"name": "text", "datatype": "BYTES", "shape": [len(rows), 1], "data": rows.tolist()}
        body = json.dumps({"inputs": [tensor], "parameters": {"binary_data_output": True}}).encode()
        return Target(f"{base}/v2/models/{self.name}/infer", {"Content-Type": "application/json"}, body)

    def peer_request(self, base: str, rows: NDArray[Any]) -> Target:
        """Build a request for real_engines.py."""
        body = rows.tobytes() if rows.dtype == np.uint8 else json.dumps(rows.tolist()).encode()
        return Target(f"{base}/predict", {"Content-Type": "application/octet-stream"}, body)


def run_cli(*arguments: str, folder: Path, environment: dict[str, str] | None = None) -> str:
    """Run `ensemblectl` and return its output.

    Raises:
        RuntimeError: The command failed.
    """
    progress(f"ensemblectl {' '.join(arguments)}")
    command = [sys.executable, *CLI, *arguments]
    variables = without_thread_variables(environment or os.environ)
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"ensemblectl {arguments[0]}: {done.stderr.strip()[-1000:]}")
    return done.stdout


def prepare_images(models: Path, photos: str | None) -> Workload:
    """Export the image classifiers, unless they exist, and read the photos.

    Args:
        models: The folder that keeps the exported members.
        photos: A folder with one JPEG for each ImageNet class, whose names sort by class. Without it, the rows are
            unlabelled crops of scikit-learn's two sample photos.
    """
    from PIL import Image, ImageOps
    from sklearn.datasets import load_sample_images

    if not (models / "images").exists():
        run_cli("export", *IMAGE_MODELS, "--to", "images", folder=models)
    random = np.random.default_rng(0)
    if photos:
        files = sorted(Path(photos).iterdir())
        labels = random.permutation(len(files))
        fitted = (ImageOps.fit(Image.open(files[label]).convert("RGB"), (256, 256)) for label in labels)
        rows = np.stack([np.asarray(ImageOps.crop(image, (256 - SIDE) // 2)) for image in fitted])
    else:
        samples, labels = load_sample_images().images, None
        corners = random.integers(0, np.subtract(samples[0].shape[:2], SIDE), (_UNLABELLED_ROWS, 2))
        rows = np.stack([samples[i % 2][y : y + SIDE, x : x + SIDE] for i, (y, x) in enumerate(corners)])
    return Workload("images", ("--image", str(SIDE)), rows, labels, 1, 4)


def prepare_texts(models: Path, sentences: str | None) -> Workload:
    """Export the text classifiers, unless they exist, and read the texts.

    Args:
        models: The folder that keeps the exported members.
        sentences: A file whose lines are a text, a tab, and 0 (negative) or 1 (positive). Without it, the rows are the
            unlabelled sentences of our documentation.
    """
    if sentences:
        texts, classes = zip(*(line.rsplit("\t", 1) for line in Path(sentences).read_text().splitlines()), strict=True)
    else:
        texts, classes = read_own_sentences(2 * _UNLABELLED_ROWS), None
    order = np.random.default_rng(0).permutation(len(texts))
    rows, labels = np.array(texts)[order], np.array(classes, np.int64)[order] if classes else None
    training_rows = min(_FITTED_ROWS, len(rows) // 3)
    if not (models / "texts").exists():
        with tempfile.TemporaryDirectory() as folder:
            fitted = fit_heads(rows[:training_rows].tolist(), Path(folder))
            run_cli("export", TEXT_CLASSIFIER, *map(str, fitted), "--to", "texts", folder=models)
    # The members agree far more often on their training rows, which would mislead `optimize`.
    held_out = slice(training_rows, None)
    return Workload("texts", ("--text",), rows[held_out], None if labels is None else labels[held_out], 16, 1)


def read_own_sentences(count: int) -> list[str]:
    """Return sentences of the manual, and then of the pages in the repository's root. The manual alone has too few."""
    root = Path(__file__).parents[2]
    files = [*sorted((root / "docs").rglob("*.md")), *sorted(root.glob("*.md"))]
    pages = " ".join(file.read_text() for file in files)
    sentences = re.findall(r"[A-Z][\w ,'-]{10,300}\.", " ".join(pages.split()))
    if len(sentences) < count:
        raise SystemExit(f"the documentation has {len(sentences)} sentences, expected {count}; set TEXTS")
    return sentences[:count]


def fit_heads(texts: list[str], folder: Path) -> list[Path]:
    """Fit a head on each encoder to the classifier's logits by ridge regression, and return the saved models."""
    import torch
    from sklearn.linear_model import RidgeCV
    from transformers import AutoModelForSequenceClassification, AutoTokenizer

    def run(module: Any, name: str, field: str) -> NDArray[np.float32]:
        tokenizer = AutoTokenizer.from_pretrained(name)
        batches = (texts[start : start + 8] for start in range(0, len(texts), 8))
        with torch.inference_mode():
            parts = [module(**tokenizer(batch, padding=True, return_tensors="pt"))[field] for batch in batches]
        return torch.cat(parts).numpy()

    progress("fitting the heads of the text encoders")
    texts = sorted(texts, key=len)
    teacher = AutoModelForSequenceClassification.from_pretrained(TEXT_CLASSIFIER)
    logits, names = run(teacher, TEXT_CLASSIFIER, "logits"), teacher.config.id2label
    saved = [folder / name.split("/")[1] for name in TEXT_ENCODERS]
    for name, home in zip(TEXT_ENCODERS, saved, strict=True):
        model = AutoModelForSequenceClassification.from_pretrained(name, id2label=names)
        ridge = RidgeCV(np.logspace(-3, 2, 11)).fit(run(model.base_model, name, "pooler_output"), logits)
        model.classifier.load_state_dict({"weight": torch.tensor(ridge.coef_), "bias": torch.tensor(ridge.intercept_)})
        model.save_pretrained(home)
        AutoTokenizer.from_pretrained(name).save_pretrained(home)
    return saved
