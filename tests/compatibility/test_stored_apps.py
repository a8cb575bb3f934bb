"""The web apps that release 0.10.0 has saved give the responses that its server gave. See `record.py` beside them."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
import urllib3

from ensemblectl.checking.verify.stored.saved import read_saved_results
from ensemblectl.running.local.serving import find_free_port
from ensemblectl.util.manifests.files import read_manifest
from support.main_job import Workspace
from support.saving import sum_metric

APPS = Path(__file__).parents[1] / "unit" / "stored" / "bc5b4e5c" / "apps"

pytestmark = [
    pytest.mark.parametrize("name", ["wsgi", "asgi"]),
    pytest.mark.timeout(900),
]


def test_recorded_requests_get_the_recorded_responses_from_engines(
    old_programs: Path, name: str, tmp_path: Path
) -> None:
    folder = shutil.copytree(APPS / name, tmp_path / name)
    exchanges = json.loads((folder / "exchanges.json").read_text())
    workspace = Workspace(old_programs / "ensemblectl", folder)
    metrics_port = find_free_port("127.0.0.1")
    with (folder / "ensemble.yaml").open("a") as manifest:
        manifest.write(f"  serving: {{metricsPort: {metrics_port}}}\n")

    with workspace.serve("ensemble.yaml") as url:
        for exchange in exchanges:
            response = urllib3.request("POST", url + exchange["path"], json=exchange["body"], timeout=60)
            assert response.status == exchange["status"], response.data
            expected = exchange["response"]
            has_float = isinstance(expected, dict) and "price" in expected
            assert response.json() == (pytest.approx(expected, rel=1e-6) if has_float else expected)
        metrics_url = f"http://127.0.0.1:{metrics_port}"
        compared_calls = sum_metric(metrics_url, "ensemble_model_calls_total", member="forest", reason="sample")

    assert compared_calls > 0, "the forest is recognized, and its engine has run"


def test_stored_results_still_apply(name: str) -> None:
    """A server ignores results whose digest has changed, so the folder would serve unverified."""
    results = read_saved_results(read_manifest(APPS / name / "ensemble.yaml").ensemble.spec)
    assert results is not None and results.is_current
