"""`--training-env` reaches a package index whose certificate authority is only in the system's store."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.private_store import HOST, PASSWORD, PrivateStore, serve_private_store

pytestmark = pytest.mark.extended

BUILD = """
from ensemblectl.running.local.training.environment import provide_training_environment
from ensemblectl.running.local.training.requirements import TrainingVersions

provide_training_environment(TrainingVersions(required={"python": "3.11", "scikit-learn": "1.3.2"}))
"""
REPLACE_STORE = 'mount --bind "$0" /etc/ssl/certs && exec "$@"'


@pytest.fixture
def index(tmp_path: Path) -> Iterator[PrivateStore]:
    """It has no packages, so every build fails: before the TLS handshake completes, or after it."""
    with serve_private_store(tmp_path) as store:
        yield store


def build_environment(index: PrivateStore, folder: Path, **variables: str) -> str:
    """Return the error of a build in a mount namespace, whose system store holds only the index's authority."""
    namespace = ["unshare", "--map-root-user", "--mount"]
    can_mount = shutil.which("unshare") and subprocess.run([*namespace, "true"]).returncode == 0
    if not can_mount and os.environ.get("CI") != "true":
        pytest.skip("needs mount namespaces")
    (folder / "certs").mkdir()
    (folder / "certs" / "ca-certificates.crt").write_text(index.authority)
    environment = {
        "PATH": os.environ["PATH"],
        "XDG_CACHE_HOME": str(folder / "cache"),
        "HTTPS_PROXY": index.proxy_url,
        "UV_DEFAULT_INDEX": f"https://user:{PASSWORD}@{HOST}/simple",
        "UV_HTTP_RETRIES": "0",
        "UV_NO_CONFIG": "true",
    }
    command = [*namespace, "sh", "-c", REPLACE_STORE, folder / "certs", sys.executable, "-c", BUILD]
    error = subprocess.run(command, env=environment | variables, capture_output=True, text=True).stderr
    assert "uv cannot build" in error and PASSWORD not in error
    return error


def test_authority_of_the_system_is_trusted(index: PrivateStore, tmp_path: Path) -> None:
    build_environment(index, tmp_path)
    assert any(path.startswith("/simple/") for path in index.paths)


def test_user_can_keep_the_authorities_of_uv(index: PrivateStore, tmp_path: Path) -> None:
    error = build_environment(index, tmp_path, UV_SYSTEM_CERTS="false")
    assert not index.paths
    assert "certificate" in error and "SSL_CERT_FILE" in error
