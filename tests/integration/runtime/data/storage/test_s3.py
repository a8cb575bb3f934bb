"""Fetching from an S3-compatible store, with the credentials and endpoint in the environment, as in a pod."""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.testbed.store import KEY, SECRET, Store

CONTENT = b"model bytes " * 100_000
DIGEST = hashlib.sha256(CONTENT).hexdigest()


@pytest.fixture
def store() -> Iterator[Store]:
    with Store({"m.onnx": CONTENT}) as listening:
        yield listening


def fetch(
    tmp_path: Path, store: Store, *, key: str = KEY, secret: str = SECRET, name: str = "m.onnx"
) -> subprocess.CompletedProcess[str]:
    """Run the fetch command of the init container."""
    model = {"uri": f"s3://models/{name}", "format": "ONNX", "sha256": DIGEST}
    request = tmp_path / "request.json"
    request.write_text(json.dumps({"members": [{"name": "m", "model": model}]}))
    given = {"AWS_ACCESS_KEY_ID": key, "AWS_SECRET_ACCESS_KEY": secret} if key else {}
    # Contact only the test's store, also for credentials.
    isolated = {"AWS_ENDPOINT_URL": store.url, "AWS_EC2_METADATA_DISABLED": "true", "AWS_MAX_ATTEMPTS": "1"}
    environment = os.environ | given | isolated | {"HOME": str(tmp_path)}
    command = [sys.executable, "-m", "ensemble_runtime", "fetch", "--cache", str(tmp_path / "cache"), str(request)]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100)


def test_fetch_uses_credentials_from_environment(tmp_path: Path, store: Store) -> None:
    run = fetch(tmp_path, store)
    assert run.returncode == 0, run.stderr
    found = json.loads(run.stdout)
    assert found["sha256"] == DIGEST and Path(found["path"]).read_bytes() == CONTENT


@pytest.mark.parametrize(
    ("wrong", "said"),
    [
        ({"key": "stranger"}, "access denied by the object store; check the credentials"),
        ({"secret": "hidden-value-of-another"}, "access denied by the object store; check the credentials"),
        ({"name": "none.onnx"}, "does not exist; check the URL"),
    ],
    ids=["key", "secret", "name"],
)
def test_store_errors_do_not_leak_secret(tmp_path: Path, store: Store, wrong: dict[str, str], said: str) -> None:
    run = fetch(tmp_path, store, **wrong)
    assert run.returncode == 66 and said in run.stderr
    assert f"s3://models/{wrong.get('name', 'm.onnx')}" in run.stderr
    assert "hidden-value" not in run.stderr + run.stdout and "Traceback" not in run.stderr
    assert store.asked[wrong.get("name", "m.onnx")] > 0


def test_a_public_bucket_needs_no_credentials(tmp_path: Path, store: Store) -> None:
    rejected = fetch(tmp_path, store, key="")
    assert rejected.returncode == 66
    assert "it is not public, and there are no credentials; set AWS_ACCESS_KEY_ID" in rejected.stderr
    store.public = True
    run = fetch(tmp_path, store, key="")
    assert run.returncode == 0, run.stderr
    assert json.loads(run.stdout)["sha256"] == DIGEST
