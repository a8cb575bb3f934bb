"""Compares an ensemble from `ensemblectl.save` with plain Python, which these helpers run without the product."""

from __future__ import annotations

import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import requests
import yaml
from PIL import Image
from prometheus_client.parser import text_string_to_metric_families

from ensemblectl import Ensemble
from ensemblectl.running.local.serving import find_free_port
from support.testbed.processes import wait_for


def softmax(logits: np.ndarray, axis: int = -1) -> np.ndarray:
    exponentials = np.exp(logits - logits.max(axis=axis, keepdims=True))
    return exponentials / exponentials.sum(axis=axis, keepdims=True)


def write_photos(folder: Path, sizes: Sequence[tuple[int, int]], seed: int = 0) -> list[Path]:
    """Write smooth random photos with these widths and heights."""
    random = np.random.default_rng(seed)
    folder.mkdir(parents=True, exist_ok=True)
    paths = []
    for index, size in enumerate(sizes):
        paths.append(folder / f"{index}.jpg")
        coarse = Image.fromarray(random.integers(0, 256, (6, 6, 3), np.uint8))
        coarse.resize(size, Image.Resampling.BICUBIC).save(paths[-1])
    return paths


def read_spec(manifest: Path) -> dict[str, Any]:
    return yaml.safe_load(manifest.read_text())["spec"]


def assert_same_results(served: Mapping[str, Any], expected: Sequence[Any], tolerance: float = 1e-4) -> None:
    """Compare the outputs of the server with the result of each record."""
    for row, result in enumerate(expected):
        named = result if isinstance(result, Mapping) else {"prediction": result}
        for name, value in named.items():
            wanted = np.asarray(value)
            found = np.asarray(served[name][row])
            if wanted.dtype.kind == "f" and wanted.size:
                np.testing.assert_allclose(found, wanted, rtol=tolerance, atol=tolerance / 10, err_msg=f"{name}[{row}]")
            else:
                assert found.tolist() == wanted.tolist(), f"{name}[{row}]"


def assert_serves(manifest: Path, records: Sequence[Mapping[str, Any]], plain: Callable[[Any], Any]) -> None:
    """Serve a saved ensemble, and compare its result for each record with that of a function."""
    with Ensemble.load(manifest) as ensemble:
        served = ensemble.predict(records)
    assert_same_results(served, [plain(record) for record in records])


def make_customers(count: int, seed: int = 0) -> tuple[pd.DataFrame, np.ndarray]:
    """Return a table with the usual dtypes and some missing values, and whether each customer has left."""
    random = np.random.default_rng(seed)
    customers = pd.DataFrame(
        {
            "tenure": random.integers(0, 72, count),
            "charges": random.gamma(2, 400, count).round(2),
            "plan": random.choice(np.array(["basic", "plus", "premium", None]), count),
            "region": random.choice(["north", "south", "110.0"], count),
            "is_paperless": random.random(count) < 0.5,
            "joined": pd.Timestamp("2020-01-01") + pd.to_timedelta(random.integers(0, 900, count), "D"),
        }
    )
    risk = customers.charges / 800 - customers.tenure / 30 + (customers.plan == "basic") + random.normal(size=count)
    customers.loc[random.random(count) < 0.1, "charges"] = np.nan
    return customers, (risk > 0).to_numpy(int)


def make_tokenizer():
    import tokenizers
    import transformers

    words = ["[PAD]", "[UNK]", "[CLS]", "the", "essay", "is", "long", "short", "café"]
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(dict(zip(words, range(9), strict=True)), "[UNK]"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer.post_processor = tokenizers.processors.TemplateProcessing("[CLS] $A", special_tokens=[("[CLS]", 2)])
    return transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, pad_token="[PAD]", unk_token="[UNK]")


@contextmanager
def serve(manifest, *options):
    """Run `up`, and yield its URL and the curl commands that it suggests."""
    port = find_free_port("127.0.0.1")
    log = manifest.with_suffix(".log")
    command = [sys.executable, "-m", "ensemblectl", "up", manifest, "--port", str(port), *options]
    with log.open("w") as file, subprocess.Popen(command, stdout=file, stderr=file) as server:
        try:
            while "ensemblectl predict" not in log.read_text():
                assert server.poll() is None, log.read_text()
                time.sleep(0.05)
            lines = log.read_text().splitlines()
            yield f"http://127.0.0.1:{port}", [shlex.split(line) for line in lines if line.startswith("  curl")]
        finally:
            server.terminate()


def post_record(url: str, record: Any) -> requests.Response:
    return requests.post(f"{url}/v1/models/saved:predict", json={"instances": [record]}, timeout=300)


def predict_concurrently(url: str, records: Sequence[Any]) -> list[Any]:
    """Send each record as its own request to the ensemble "saved", from 16 clients."""
    with ThreadPoolExecutor(16) as clients:
        responses = list(clients.map(lambda record: post_record(url, record), records))
    assert [response.text for response in responses if not response.ok] == []
    return [response.json()["predictions"][0] for response in responses]


def allow_rounding(value: Any) -> Any:
    """Return a JSON value that equals those whose floats are only rounded differently."""
    if isinstance(value, dict):
        return {key: allow_rounding(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return list(map(allow_rounding, value))
    return pytest.approx(value, rel=1e-4, abs=1e-5) if isinstance(value, float) else value


def sum_metric(url: str, name: str, **labels: str) -> float:
    total = 0.0
    for family in text_string_to_metric_families(requests.get(f"{url}/metrics", timeout=60).text):
        for sample in family.samples:
            if sample.name == name and labels.items() <= sample.labels.items():
                total += sample.value
    return total


def wait_for_engines(url: str) -> None:
    """Wait until a provisional start has loaded and tuned its engines."""

    def is_tuned() -> bool:
        (statistics,) = requests.get(f"{url}/v2/models/stats", timeout=60).json()["model_stats"]
        return not (statistics.get("update") or {}).get("tuning")

    wait_for(is_tuned, "the engines")
