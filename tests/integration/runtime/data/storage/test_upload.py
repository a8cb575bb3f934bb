"""The sidecar that moves a pod's prediction log to an S3-compatible store."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.testbed import store as stores
from support.testbed.processes import wait_for


def test_upload_retries_skips_links_and_finishes_at_shutdown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (spool := tmp_path / "spool").mkdir()
    (spool / "1.parquet").write_bytes(b"first")
    (spool / ".2.parquet.tmp").write_bytes(b"unfinished")
    (tmp_path / "private").write_bytes(b"private")
    (spool / "0.parquet").symlink_to(tmp_path / "private")
    environment = {"AWS_ACCESS_KEY_ID": stores.KEY, "AWS_SECRET_ACCESS_KEY": stores.SECRET, "HOME": str(tmp_path)}
    monkeypatch.setattr(stores, "KEY", "another key")
    with stores.Store({}) as store:
        environment |= {"AWS_ENDPOINT_URL": store.url, "AWS_EC2_METADATA_DISABLED": "true"}
        command = [
            sys.executable,
            "-m",
            "ensemble_runtime",
            "--log-level=WARNING",
            "upload",
            str(spool),
            "s3://models/log/",
        ]
        with subprocess.Popen(command, env=os.environ | environment, stderr=subprocess.PIPE, text=True) as process:
            try:
                assert process.stderr is not None
                error = process.stderr.readline()
                assert "cannot upload" in error and stores.SECRET not in error and not store.objects
                monkeypatch.undo()
                wait_for(lambda: store.objects, "the retry")
                (spool / "3.parquet").write_bytes(b"last")
                process.terminate()
                assert process.wait(30) == 0
            finally:
                process.kill()
    assert store.objects == {"log/1.parquet": b"first", "log/3.parquet": b"last"}
    assert {path.name for path in spool.iterdir()} == {"0.parquet", ".2.parquet.tmp"}
