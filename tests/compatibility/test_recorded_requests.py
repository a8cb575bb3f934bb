"""The folders that `save` wrote since release 0.7.0 give the responses that their servers gave.

Releases 0.7.0 and 0.9.0 have a folder for each form of `save`, and 0.8.0 has one for each way to run `predict`.
`train.py` and `record.py` beside them show how they were written.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import urllib3

from ensemblectl.checking.verify.stored.saved import read_saved_results
from ensemblectl.util.manifests.files import read_manifest
from support.fixed_profiles import pin_plan
from support.main_job import Workspace

STORED = Path(__file__).parents[1] / "unit" / "stored"
RELEASE_7 = ("postprocess", "json", "unbatched", "tensors", "fallbacks", "single-rows", "no-functions", "eager")
RELEASE_8 = ("planned", "loop", "original", "whole", "whole-files", "batched", "list-of-one")
RELEASE_9 = (
    "project",
    "project-secrets",
    "predict",
    "predict-frame",
    "rule",
    "combine",
    "postprocess",
    "batched",
    "files",
    "models",
)
FOLDERS = [
    *(pytest.param(STORED / "91e13555" / "saved" / name, id=f"0.7.0-{name}") for name in RELEASE_7),
    *(pytest.param(STORED / "72232c88" / "saved" / name, id=f"0.8.0-{name}") for name in RELEASE_8),
    *(pytest.param(STORED / "ce7b9f9c" / "saved" / name, id=f"0.9.0-{name}") for name in RELEASE_9),
]

pytestmark = [
    pytest.mark.parametrize("saved", FOLDERS),
    pytest.mark.timeout(900),
]


@pytest.fixture
def workspace(old_programs: Path, saved: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Workspace:
    monkeypatch.setenv("EXAMPLE_API_TOKEN", "fake-token-0000")  # `project-secrets` requires it
    folder = shutil.copytree(saved, tmp_path / saved.name)
    pin_plan(folder / "ensemble.yaml", batch_size=8)
    return Workspace(old_programs / "ensemblectl", folder)


def allow_rounding(value: Any) -> Any:
    """Return a JSON value whose floats equal those of another CPU, also within the JSON texts of a tensor."""
    if isinstance(value, dict):
        return {key: allow_rounding(item) for key, item in value.items()}
    if isinstance(value, list):
        return list(map(allow_rounding, value))
    if isinstance(value, str) and value.startswith(("[", "{")):
        return JsonText(json.loads(value))
    return pytest.approx(value, rel=1e-5) if isinstance(value, float) else value


class JsonText:
    def __init__(self, value: Any) -> None:
        self._value = allow_rounding(value)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, str) and json.loads(other) == self._value


def test_recorded_requests_get_the_recorded_responses(workspace: Workspace) -> None:
    exchanges = json.loads((workspace.folder / "exchanges.json").read_text())

    with workspace.serve("pinned.yaml") as url:
        for exchange in exchanges:
            headers = {"Content-Type": exchange["contentType"]}
            response = urllib3.request(
                "POST", url + exchange["path"], body=exchange["body"], headers=headers, timeout=60
            )
            assert response.status == 200, response.data
            assert response.json() == allow_rounding(exchange["response"]), exchange["body"]


def test_stored_results_still_apply(saved: Path) -> None:
    """A server ignores results whose digest has changed, so the folder would serve unverified."""
    results = read_saved_results(read_manifest(saved / "ensemble.yaml").ensemble.spec)
    assert results is not None and results.is_current


@pytest.mark.slow
def test_verify_passes(workspace: Workspace) -> None:
    comparisons = json.loads(workspace.run("verify", "pinned.yaml", "-o", "json").stdout)["saved"]

    assert comparisons
    assert not any(comparison["isMismatch"] for comparison in comparisons)
